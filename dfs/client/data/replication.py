"""The redundancy of a volume's data: a replication factor or an erasure coding scheme.

Both are one setting, a redundancy class (`dfs.base.ids`), which stored data and the API call
`copies`. It is an item of the volume, so every mount learns of a change
(`dfs.client.volumes.settings`). A new chunk has its class in its ID, so clients and servers find
its replicas or fragments without further agreement. `dfs.client.data.rewriting.recopy` converts
older data. Names, attributes and inline data are metadata, which always has the cluster's
replication factor.
"""

from collections.abc import Sequence
from typing import Final

from dfs.base.ids import MAX_COPIES, Redundancy, Scheme, is_paged, redundancy_of, scheme_in
from dfs.client.capacity import chunkservers
from dfs.client.cluster.format_check import require_format_6
from dfs.client.connect import Cluster
from dfs.client.session.session import Session
from dfs.cluster.chunk_replicas import usable_servers
from dfs.errors import ConfigError, InvalidArgument
from dfs.volume import items
from dfs.volume.trees.tree import Missing

STATUS: Final = "copies"  # field in the `node.status` of chunkservers that support such IDs


class ReplicationFactor:
    """A callable that returns the volume's redundancy class, or 0 for the cluster's default."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._copies = 0
        self._known = False
        session.on_change(self._on_change)

    def _on_change(self, keys: Sequence[bytes] | None) -> None:
        if keys is None or items.COPIES_KEY in keys:
            self._known = False

    async def read(self) -> None:
        """Read the initial value."""
        self._copies = await read_copies(self._session)
        self._known = True

    def __call__(self) -> int:
        """Return the class. While a tree node is missing, return the last known one."""
        if not self._known:
            try:
                self._copies = _decode(self._session.view.get(items.COPIES_KEY))
            except Missing:
                return self._copies
            self._known = True
        return self._copies


def _decode(value: bytes | None) -> int:
    return 0 if value is None else items.decode_copies(value)


async def read_copies(session: Session) -> int:
    """Return the volume's redundancy class, or 0 for the cluster's default."""
    return await session.read(lambda txn: _decode(txn.get(items.COPIES_KEY)))


async def set_copies(session: Session, copies: int) -> None:
    """Set the class of future data; it comes from `validate_copies` or `prepare_erasure`."""
    value = items.encode_copies(copies)
    await session.transact(lambda txn: txn.put(items.COPIES_KEY, value))


async def prepare_erasure(cluster: Cluster, scheme: Scheme) -> Redundancy:
    """Enable a scheme in the cluster unless it is in use, and return the value to store.

    The first scheme locks older releases out, so call this after all other checks. Raises
    `ConfigError` if the cluster cannot carry the scheme; see `enable_scheme`.
    """
    from dfs.client.cluster.schemes import enable_scheme  # slow to import, and rarely needed

    await enable_scheme(cluster, scheme)  # Our map may still have a scheme that was disabled.
    return scheme.redundancy()


async def admit_chunk(cluster: Cluster, chunk_id: bytes) -> None:
    """`admit_class` for one chunk. Raises `ConfigError` if the cluster's format is too old."""
    if is_paged(chunk_id):
        await require_format_6(cluster)
    await admit_class(cluster, redundancy_of(chunk_id))


async def admit_class(cluster: Cluster, redundancy: Redundancy) -> None:
    """Let the cluster store a class of chunks that arrive from a backup or another cluster.

    Such chunks keep their IDs, because the tree that names them is verified by its hash. Their
    scheme is therefore enabled even if several fragments must then share a server. A health check
    reports that.
    """
    scheme = scheme_in(redundancy)
    if scheme is not None and scheme not in cluster.get_map().schemes:
        from dfs.client.cluster.schemes import enable_scheme  # slow to import, and rarely needed

        await enable_scheme(cluster, scheme, force=True)


async def validate_copies(cluster: Cluster, copies: int) -> int:
    """Check a requested factor, and return the value to store: 0 if it is the cluster's default.

    Raises `InvalidArgument` if there are too few servers, and `ConfigError` if a server is too old.
    """
    current = cluster.get_map()
    if not 0 < copies <= MAX_COPIES:
        raise InvalidArgument(f"the replication factor must be 1 to {MAX_COPIES}, not {copies}")
    if copies == current.n:
        return 0
    if copies > (servers := usable_servers(current)):
        raise InvalidArgument(
            f"{copies} replicas need {copies} chunkservers, but the cluster has {servers}:"
            " add nodes or lower the replication factor"
        )
    for name, status in (await chunkservers(cluster)).items():
        if STATUS not in status:
            raise ConfigError(
                f"{name} runs version {status['version']}, which supports only the cluster's"
                f" replication factor of {current.n}: upgrade it first"
            )
    return copies
