"""The flush, merge and salvage jobs, which run on immutable files in a worker process.

A job receives a directory, file names and numbers, and returns `TableMeta` tuples, so no data
crosses the process boundary. It writes only files that the manifest does not list yet. A job that
dies therefore leaves garbage but no damage.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from dfs.disk.real import disk_at
from dfs.env import Disk
from dfs.errors import Corrupt
from dfs.metadata.store.losses import Loss, in_ranges
from dfs.metadata.store.memtable import Memtable, Value
from dfs.metadata.store.tables.cache import Block
from dfs.metadata.store.tables.table import MetaFields, SSTable, TableMeta, open_table
from dfs.metadata.store.tables.tablewriter import write_table
from dfs.metadata.store.wal import read_batches

SpecFields = tuple[str, int, int, float, int, bool]  # of a `TableSpec`
Result = tuple[MetaFields | None, bytes | None]  # a table's Meta; the first key that is left


class TableSpec(NamedTuple):
    """The name and options of the table that a job writes."""

    output: str  # name of the new file
    block_bytes: int
    compression: int
    bits_per_key: float  # of the filter
    expired: int  # what expires at this second or before is as good as deleted; 0: nothing
    drop: bool  # nothing older exists: deletions hide nothing and are left out


def flush_segments(root: str, prefix: str, segments: Sequence[int], target: SpecFields) -> Result:
    """Make a table of the batches in complete log segments; raises `Corrupt` for a bad record."""
    disk = disk_at(root)
    memtable = Memtable([])
    for batch in read_batches(disk, prefix, list(segments)):
        memtable.apply(batch)
    return flush_memtable(disk, prefix, memtable, target)


def flush_memtable(disk: Disk, prefix: str, memtable: Memtable, target: SpecFields) -> Result:
    """Write a frozen memtable as a table."""
    data = memtable.data
    items = ((k, data[k]) for k in memtable.sorted_keys())
    wanted = TableSpec(*target)
    if not memtable.expiring:
        wanted = wanted._replace(expired=0)
    return _write(disk, prefix, items, wanted)


def _write(
    disk: Disk,
    prefix: str,
    items: Iterator[tuple[bytes, Value]],
    target: TableSpec,
    table_bytes: int = 1 << 62,
) -> Result:
    if target.expired:
        items = bury(items, target.expired)
    if target.drop:
        items = ((k, v) for k, v in items if v is not None)
    meta, rest = write_table(
        disk,
        f"{prefix}/{target.output}",
        items,
        block_bytes=target.block_bytes,
        compression=target.compression,
        table_bytes=table_bytes,
        bits_per_key=target.bits_per_key,
    )
    return meta, rest


def bury(items: Iterator[tuple[bytes, Value]], expired: int) -> Iterator[tuple[bytes, Value]]:
    """Turn expired values into deletions, which must still hide older values of their keys."""
    for key, value in items:
        if value.__class__ is tuple and value[1] <= expired:
            yield key, None
        else:
            yield key, value


def merge_tables(
    root: str,
    prefix: str,
    runs: Sequence[tuple[Sequence[MetaFields], Sequence[Loss]]],
    start: bytes,
    table_bytes: int,
    target: SpecFields,
) -> Result:
    """Merge runs (tables, losses), newest first, from key `start` on, into one table.

    The merge stops when the table is full, and returns the key at which to resume. It omits keys in
    a lost range of a newer run, because an older value could be wrong. A damaged input raises
    `Corrupt` with the table's name as its detail.
    """
    disk = disk_at(root)
    cursors = []
    for rank, (tables, _) in enumerate(runs):
        metas = [TableMeta(*m) for m in tables]
        cursors.append(_Cursor(disk, prefix, [m for m in metas if m.last >= start], start))
        cursors[-1].skip = [x for _, losses in runs[:rank] for x in losses]
    items = _merge(list(reversed(cursors)))
    return _write(disk, prefix, items, TableSpec(*target), table_bytes)


class _Cursor:
    """A position in one run, with its current block."""

    def __init__(self, disk: Disk, prefix: str, metas: list[TableMeta], start: bytes) -> None:
        self.skip: list[Loss] = []
        self.keys: Sequence[bytes] = ()
        self.values: Sequence[Value] = ()
        self.at = 0
        self._blocks = self._read(disk, prefix, metas, start)

    @staticmethod
    def _read(disk: Disk, prefix: str, metas: list[TableMeta], start: bytes) -> Iterator[Block]:
        for meta in metas:
            try:
                yield from open_table(disk, prefix, meta, 0).scan(start)
            except Corrupt as e:
                raise Corrupt(str(e), meta.name) from e

    def fill(self) -> bool:
        """Buffer at least one item. Return False at the end of the run."""
        while self.at >= len(self.keys):
            block = next(self._blocks, None)
            if block is None:
                return False
            self.keys, self.values = block
            self.at = 0
            if self.skip:
                kept = [
                    (k, v)
                    for k, v in zip(self.keys, self.values, strict=True)
                    if not in_ranges(k, self.skip)
                ]
                self.keys = [k for k, _ in kept]
                self.values = [v for _, v in kept]
        return True


def _merge(cursors: list[_Cursor]) -> Iterator[tuple[bytes, Value]]:
    """Merge the cursors' items in key order. For equal keys, the last (newest) cursor wins.

    All keys up to the smallest buffered last key are known. Each such stretch is put in one dict,
    oldest first, and sorted. A heap would cost three times as much per key.
    """
    while True:
        cursors = [c for c in cursors if c.fill()]
        if not cursors:
            return
        bound = min([c.keys[-1] for c in cursors])
        merged: dict[bytes, Value] = {}
        for c in cursors:
            end = bisect_right(c.keys, bound, c.at)
            merged.update(zip(c.keys[c.at : end], c.values[c.at : end], strict=True))
            c.at = end
        for key in sorted(merged):
            yield key, merged[key]


def salvage_table(
    root: str,
    prefix: str,
    table: MetaFields,
    output: str,
    block_bytes: int,
    compression: int,
    bits_per_key: float,
) -> tuple[MetaFields | None, tuple[Loss, ...]]:
    """Copy the intact blocks of a damaged table; returns the copy and the ranges that are lost."""
    disk = disk_at(root)
    meta = TableMeta(*table)
    whole = ((meta.first, meta.last + b"\0", meta.name),)
    try:
        source = open_table(disk, prefix, meta, 0)
        blocks = source.used_blocks()
    except Corrupt:
        return None, whole
    lost: list[Loss] = []

    def intact() -> Iterator[tuple[bytes, Value]]:
        for i in blocks:
            try:
                block = source.block(i)
            except Corrupt:
                lost.append((*source.range_of(i), meta.name))
                continue
            for key, value in zip(*block, strict=True):
                if key >= meta.first:
                    yield key, value

    copy, _ = write_table(
        disk,
        f"{prefix}/{output}",
        intact(),
        block_bytes=block_bytes,
        compression=compression,
        bits_per_key=bits_per_key,
    )
    return copy, tuple(lost)


def check_table(root: str, prefix: str, table: MetaFields) -> tuple[tuple[int, str], ...]:
    """Read every block of a table; returns (block, what is wrong) of the bad ones.

    Block -1 is the whole table: it cannot be opened.
    """
    meta = TableMeta(*table)
    try:
        source: SSTable = open_table(disk_at(root), prefix, meta, 0)
        source.load_filter()
        blocks = source.used_blocks()
    except Corrupt as e:
        return ((-1, str(e)),)
    bad: list[tuple[int, str]] = []
    for i in blocks:
        try:
            source.block(i)
        except Corrupt as e:
            bad.append((i, str(e)))
    return tuple(bad)
