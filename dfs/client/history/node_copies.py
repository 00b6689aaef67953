"""Local copies of the nodes of damaged trees, in scratch space.

A salvage reads a tree several times, and cannot pin it. With copies, every pass sees the same nodes
and the same gaps, whatever GC or the replicas do meanwhile.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache

import trio

from dfs.client.connect import Cluster
from dfs.errors import Corrupt, NotFound
from dfs.system.scratch import Scratch
from dfs.volume.trees.node import Missing, TreeNode, decode

DECODED = 1024  # nodes in memory, of some 20 KB each
FETCH = 256  # tree nodes per request
TIMEOUT = 60.0  # seconds for them


class NodeCopies:
    """Nodes that were fetched or computed. `lost` and `recovered` are those that no replica has."""

    def __init__(self, cluster: Cluster, scratch: Scratch) -> None:
        self.lost: set[bytes] = set()
        self.recovered: dict[bytes, bytes] = {}
        self.fetched = 0
        self.get = lru_cache(DECODED)(self._decode)  # raises `Missing`
        self._blobs = cluster.blobs
        self._scratch = scratch
        self._table = scratch.table("(name PRIMARY KEY, fetched, data)")

    async def fetch(self, names: Iterable[bytes]) -> None:
        """Copy nodes, or note that no replica has them; raises `NoQuorum`."""
        await trio.lowlevel.checkpoint()
        unknown = [name for name in names if not self._is_settled(name)]
        for start in range(0, len(unknown), FETCH):
            wanted = unknown[start : start + FETCH]
            while wanted:
                try:
                    found = await self._blobs.get_many(wanted, timeout=TIMEOUT)
                except (NotFound, Corrupt) as e:
                    if not (lost := {*wanted}.intersection(e.details)):
                        raise
                    self._note_absent(lost)
                    wanted = [name for name in wanted if name not in lost]
                else:
                    self._insert(found, fetched=True)
                    self.fetched += len(found)
                    break

    async def load(self, names: Sequence[bytes]) -> dict[bytes, TreeNode]:
        """Return those of the nodes that are not lost."""
        await self.fetch(names)
        return {name: self.get(name) for name in names if name not in self.lost}

    def add_computed(self, nodes: Mapping[bytes, bytes]) -> None:
        """Keep nodes that take the place of lost ones with the same IDs."""
        self._insert(nodes, fetched=False)
        self._note_absent(self.lost & nodes.keys())

    def _note_absent(self, names: set[bytes]) -> None:
        for name in sorted(names):
            if (data := self._read(name)) is None:
                self.lost.add(name)
            else:
                self.lost.discard(name)
                self.recovered[name] = data

    def _is_settled(self, name: bytes) -> bool:
        sql = f"SELECT 1 FROM {self._table} WHERE name = ? AND fetched"  # noqa: S608 - our own name
        return name in self.lost or name in self.recovered or bool(self._scratch.row(sql, name))

    def _insert(self, nodes: Mapping[bytes, bytes], *, fetched: bool) -> None:
        verb = "REPLACE" if fetched else "INSERT OR IGNORE"
        self._scratch.execute_many(
            f"{verb} INTO {self._table} VALUES (?, ?, ?)",
            ((name, fetched, self._scratch.seal(bytes(data))) for name, data in nodes.items()),
        )

    def _read(self, name: bytes) -> bytes | None:
        sql = f"SELECT data FROM {self._table} WHERE name = ?"  # noqa: S608 - our own name
        row = self._scratch.row(sql, name)
        return self._scratch.unseal(row[0]) if row else None

    def _decode(self, name: bytes) -> TreeNode:
        if (data := self._read(name)) is None:
            raise Missing(name)
        return decode(data)
