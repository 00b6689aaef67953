"""A sorted run, the unit that reads search and compaction merges."""

from collections.abc import Sequence

from dfs.metadata.store.losses import Loss
from dfs.metadata.store.manifest import RunMeta
from dfs.metadata.store.table import SSTable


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
