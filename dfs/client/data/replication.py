"""The replication factor of a volume whose data differs from the cluster's default.

The factor is an item of the volume, so every mount learns of a change (`dfs.client.settings`). A
new chunk has the factor in its ID (`dfs.base.ids`), so clients and servers find its replicas
without further agreement. `dfs.client.data.recopy` converts older data. Names, attributes and
inline data are metadata, which always has the cluster's factor.
"""

from collections.abc import Sequence

from dfs.base.ids import MAX_COPIES
from dfs.client.capacity import chunkservers
from dfs.client.connect import Cluster
from dfs.client.session.session import Session
from dfs.cluster.chunk_replicas import usable_servers
from dfs.errors import ConfigError, InvalidArgument
from dfs.volume import items
from dfs.volume.tree import Missing

STATUS = "copies"  # field in the `node.status` of chunkservers that support such IDs


class ReplicationFactor:
    """A callable that returns the volume's current factor, or 0 for the cluster's default."""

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
        self._copies, self._known = await read_copies(self._session), True

    def __call__(self) -> int:
        """Return the factor. While a tree node is missing, return the last known one."""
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
    """Return the volume's replication factor, or 0 for the cluster's default."""
    return await session.read(lambda txn: _decode(txn.get(items.COPIES_KEY)))


async def set_copies(session: Session, copies: int) -> None:
    """Set the factor for data written from now on. `copies` comes from `validate_copies`."""
    value = items.encode_copies(copies)
    await session.transact(lambda txn: txn.put(items.COPIES_KEY, value))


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
