"""How many copies the data of a volume has, where that is not what the cluster keeps.

The number is an item of the volume, so every mount hears of a change (`dfs.client.settings`).
A chunk that is written asks for so many copies by its id (`dfs.base.ids`), and who
has or wants it finds its homes by that alone: there is nothing to agree about.

What was written before is given the new number by `dfs.client.data.recopy`.

Names, attributes and files of a few KiB are metadata, of which there are always as many copies as
the cluster keeps.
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

TIMEOUT = 5.0  # seconds that a server has to say what it can do
STATUS = "copies"  # field of `node.status` of a chunkserver that knows such ids


class ReplicationFactor:
    """The number of copies that what is written now asks for; follows the volume."""

    def __init__(self, session: Session) -> None:
        """Know nothing yet, see `read`."""
        self._session = session
        self._now = 0
        self._known = False
        session.on_change(self._on_change)

    def _on_change(self, keys: Sequence[bytes] | None) -> None:
        if keys is None or items.COPIES_KEY in keys:
            self._known = False

    async def read(self) -> None:
        """Find out, for the first time."""
        self._now, self._known = await read_copies(self._session), True

    def __call__(self) -> int:
        """0: as many as the cluster keeps.  While a part of the tree is missing, the last one."""
        if not self._known:
            try:
                self._now = _number(self._session.view.get(items.COPIES_KEY))
            except Missing:
                return self._now
            self._known = True
        return self._now


def _number(value: bytes | None) -> int:
    return 0 if value is None else items.decode_copies(value)


async def read_copies(session: Session) -> int:
    """How many copies the volume of a session asks for, 0: as many as the cluster keeps."""
    return await session.read(lambda txn: _number(txn.get(items.COPIES_KEY)))


async def set_copies(session: Session, copies: int) -> None:
    """Have what is written from now on ask for so many copies (of `validate_copies`)."""
    value = items.encode_copies(copies)
    await session.transact(lambda txn: txn.put(items.COPIES_KEY, value))


async def validate_copies(cluster: Cluster, copies: int) -> int:
    """What a volume keeps for a number that somebody asks for: 0 where the cluster keeps as many.

    Raises `InvalidArgument` if there are too few servers, `ConfigError` naming one that is too old.
    """
    current = cluster.get_map()
    if not 0 < copies <= MAX_COPIES:
        raise InvalidArgument(f"the replication factor must be 1 to {MAX_COPIES}, not {copies}")
    if copies > usable_servers(current):
        raise InvalidArgument(
            f"{copies} replicas need {copies} chunkservers, but the cluster has {usable_servers(current)}:"
            " add nodes or lower the replication factor"
        )
    if copies == current.n:
        return 0
    for name, status in (await chunkservers(cluster)).items():
        if STATUS not in status:
            raise ConfigError(
                f"{name} runs version {status['version']}, which supports only the cluster's"
                f" replication factor of {current.n}: upgrade it first"
            )
    return copies
