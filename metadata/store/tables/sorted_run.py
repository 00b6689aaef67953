"""A sorted run, the unit that reads search and compaction merges."""

from collections.abc import Iterator, Sequence

from dfs.metadata.store.losses import Loss
from dfs.metadata.store.manifest import RunMeta
from dfs.metadata.store.policy import KeyShare
from dfs.metadata.store.tables.table import SSTable, TableMeta


class SortedRun:
    """Open tables with disjoint key ranges in ascending order, and the ranges that are lost."""

    __slots__ = ("first_keys", "level", "lost", "tables")

    def __init__(self, level: int, tables: Sequence[SSTable], lost: tuple[Loss, ...]) -> None:
        self.level = level
        self.tables = tuple(tables)
        self.lost = lost
        self.first_keys = [t.meta.first for t in tables]

    def meta(self) -> RunMeta:
        """For the manifest."""
        return RunMeta(self.level, tuple(t.meta for t in self.tables), self.lost)

    def is_lost(self, start: bytes, end: bytes) -> bool:
        """Whether a lost range touches [start, end); an empty end is the end of the key space."""
        return any(a < end or not end for a, b, _ in self.lost if b > start)


def shares_of(meta: TableMeta, expired: int) -> Iterator[KeyShare]:
    """Return a table's statistics by kind of key, or as a single kind if it has none."""
    kind = meta.first[0] if meta.first[:1] == meta.last[:1] != b"" else -1
    whole = (kind, meta.entries - meta.tombstones, meta.plain, meta.tombstones)
    yield from (KeyShare(*s) for s in meta.shares or (whole,))
    if meta.expiring and meta.expires <= expired:
        yield KeyShare(kind, 0, 0, meta.expiring)
