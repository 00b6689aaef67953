"""Reads many trees of a volume at the cost of their differences."""

from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)

import trio

from dfs.client import states
from dfs.client.connect import Cluster
from dfs.client.session.session import DEADLINE
from dfs.client.states import State
from dfs.errors import Corrupt, NotFound
from dfs.system.scratch import Scratch, ScratchSet
from dfs.volume import items
from dfs.volume.fsck.check import Range
from dfs.volume.items import IN_CHUNK
from dfs.volume.trees.node import TreeNode, decode
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.view import Txn

FETCH = 256  # tree nodes per request

ItemPage = list[tuple[bytes, bytes]]
LoadNodes = Callable[[Sequence[bytes]], Awaitable[Mapping[bytes, TreeNode]]]


def retained(txn: Txn, volume_id: bytes) -> list[State]:
    """Read a volume's history and snapshots from the system volume, oldest first."""
    found = (*states.history(txn, volume_id), *states.snapshots(txn, volume_id))
    return sorted(found, key=lambda state: (state.seq, state.time))


def chunk_uses(page: ItemPage) -> Iterator[tuple[bytes, Range]]:
    """Yield the chunk ID and the (inode, offset, length) of each extent that is in a chunk."""
    for key, value in page:
        ino, kind, _ = items.split_key(key)
        if ino != items.ADMIN_INO and kind == items.EXTENT:
            extent = items.decode_extent(value)
            if extent[IN_CHUNK] == 1:
                length, _, chunk_id, _, _ = extent
                yield chunk_id, (ino, items.suffix_u64(key), length)


class TreeWalk:
    """Visits each node once, however many trees share it, and keeps the IDs in scratch space.

    `lost` collects the nodes that no replica has. The walk continues around them.
    """

    def __init__(
        self,
        cluster: Cluster,
        cached: NodeCache | None = None,
        deadline: float = DEADLINE,
        *,
        load: LoadNodes | None = None,
    ) -> None:
        """Nodes that are in `cached` are not fetched.

        `load` replaces the fetching. It leaves out the missing nodes, and `lost` stays empty.
        """
        self._load = load
        self.lost: set[bytes] = set()
        self._cluster = cluster
        self._cached = NodeCache() if cached is None else cached
        self._deadline = deadline
        self._scratch = Scratch(
            "CREATE TABLE edges (child, parent, PRIMARY KEY (child, parent)) WITHOUT ROWID"
        )
        self._seen = ScratchSet[bytes](self._scratch)

    def skip(self, leaf: bytes) -> None:
        """Count a leaf as visited."""
        self._seen.add(leaf)

    def _unvisited(self, names: Iterable[bytes]) -> list[bytes]:
        new = [name for name in dict.fromkeys(names) if name and name not in self._seen]
        self._seen.update(new)
        return new

    async def leaves(self, roots: Iterable[bytes]) -> AsyncIterator[tuple[bytes, ItemPage]]:
        """Yield the ID and the items of each unvisited leaf. Raises `NoQuorum`."""
        load: LoadNodes = self._load or self._fetch
        pending = self._unvisited(roots)
        while pending:
            batch = pending[-FETCH:]
            pending[-FETCH:] = []
            for name, node in (await load(batch)).items():
                if not node.level:
                    yield name, list(zip(node.keys, node.values, strict=True))
                    continue
                pending += self._unvisited(node.values)
                edges = ((child, name) for child in node.values)
                self._scratch.execute_many("INSERT OR IGNORE INTO edges VALUES (?, ?)", edges)

    def containing(self, nodes: Collection[bytes], points: Iterable[State]) -> list[State]:
        """Return the restore points whose trees contain any of these visited nodes."""
        above = set(nodes)
        row = set(nodes)
        sql = "SELECT parent FROM edges WHERE child = ?"
        while row := {parent for node in row for (parent,) in self._scratch.rows(sql, node)}:
            above |= row
        return [state for state in points if state.root in above]

    async def _fetch(self, names: Sequence[bytes]) -> dict[bytes, TreeNode]:
        await trio.lowlevel.checkpoint()
        found = {name: self._cached.get(name) for name in names if name in self._cached}
        while wanted := [name for name in names if name not in found and name not in self.lost]:
            try:
                blobs = await self._cluster.blobs.get_many(wanted, timeout=self._deadline)
            except (NotFound, Corrupt) as e:
                if not (lost := [name for name in wanted if name in e.details]):
                    raise
                self.lost.update(lost)
            else:
                found.update({name: decode(blobs[name]) for name in wanted})
        return found
