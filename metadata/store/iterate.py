"""The merge of memtables and runs behind scans and iterators, in bounded memory.

Each source has a cursor that buffers one block or a few memtable keys. All keys up to the smallest
buffered last key are known. That *stretch* is merged in a dict, oldest source first, and is sorted
and returned. Memory use is one block per run, however long the range is.

A damaged block becomes a lost range of its run. The merge raises `Corrupt` when it reaches the
range, or skips it on request. Skipping also omits older values in the range, which may be outdated.

A *run* is a sequence of tables with ascending, disjoint keys. A cursor's buffer is `keys` and
`values`, and `at` is the index of the next item in it. `fill` reloads an exhausted buffer, and
returns False at the end of the source.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence

from dfs.errors import Corrupt
from dfs.metadata.store.losses import in_ranges
from dfs.metadata.store.memtable import Memtable, Value
from dfs.metadata.store.tables.cache import Block, BlockCache
from dfs.metadata.store.tables.sorted_run import SortedRun
from dfs.metadata.store.tables.table import SSTable

CHUNK = 256  # keys of a memtable at hand

Item = tuple[bytes, bytes]
# A `Report` records damage as a lost range of the run, and returns the error to raise.
Report = Callable[[SortedRun, SSTable, Corrupt], Corrupt]
Fetch = Callable[[SSTable, int], Block]  # reads the table's block with that index


class _MemtableCursor:
    """A position in a memtable that does not change meanwhile."""

    __slots__ = ("_all", "_chunk", "_data", "_from", "_to", "at", "keys", "newer", "values")

    def __init__(self, memtable: Memtable, start: bytes, end: bytes, want: int) -> None:
        self._all = memtable.sorted_keys()
        self._data = memtable.data
        self._from = bisect_left(self._all, start)
        self._to = bisect_left(self._all, end, self._from) if end else len(self._all)
        self._chunk = min(want, CHUNK)
        self.keys: Sequence[bytes] = ()
        self.values: Sequence[Value] = ()
        self.at = 0
        self.newer: list[SortedRun] = []  # No run is newer than a memtable.

    def fill(self) -> bool:
        if self.at < len(self.keys):
            return True
        if self._from >= self._to:
            return False
        data = self._data
        self.keys = self._all[self._from : min(self._to, self._from + self._chunk)]
        self.values = [data[k] for k in self.keys]
        self._from += len(self.keys)
        self._chunk = CHUNK
        self.at = 0
        return True


class _RunCursor:
    """A position in a run, with its current block; `newer` are the runs that precede it."""

    __slots__ = ("_blocks", "at", "keys", "newer", "values")

    def __init__(self, blocks: Iterator[Block], newer: list[SortedRun]) -> None:
        self._blocks = blocks
        self.keys: Sequence[bytes] = ()
        self.values: Sequence[Value] = ()
        self.at = 0
        self.newer = newer

    def fill(self) -> bool:
        while self.at >= len(self.keys):
            block = next(self._blocks, None)
            if block is None:
                return False
            self.keys, self.values = block
            self.at = 0
        return True


def _blocks(
    run: SortedRun, start: bytes, end: bytes, fetch: Fetch, report: Report
) -> Iterator[Block]:
    """Yield a run's blocks, trimmed to [start, end), and report the damaged ones."""
    for table in run.tables[max(0, bisect_right(run.first_keys, start) - 1) :]:
        if end and table.meta.first >= end:
            return
        if table.meta.last < start:
            continue
        try:
            index = table.load()
        except Corrupt as e:
            report(run, table, e)
            continue
        begin = max(start, table.meta.first)
        for i in index.blocks(begin, end):
            try:
                block = fetch(table, i)
            except Corrupt as e:
                report(run, table, e)
                continue
            keys, values = block
            if keys[0] < begin or (end and keys[-1] >= end):
                low = bisect_left(keys, begin)
                high = bisect_left(keys, end) if end else len(keys)
                keys = keys[low:high]
                values = values[low:high]
            if keys:
                yield keys, values


def caching(cache: BlockCache) -> Fetch:
    """Return a block reader that fills the cache, for short scans."""
    return lambda table, i: cache.get(table.base + i) or table.cached_block(i, cache)


def passing(cache: BlockCache) -> Fetch:
    """Return a block reader that uses the cache but does not fill it, for long scans."""

    def fetch(table: SSTable, i: int) -> Block:
        block: Block | None = cache.peek(table.base + i)
        return table.block(i) if block is None else block

    return fetch


def stretches(
    memtables: Sequence[Memtable],
    runs: Sequence[SortedRun],
    start: bytes,
    end: bytes,
    *,
    fetch: Fetch,
    report: Report,
    now: int,
    want: int = CHUNK,
    skip_lost: bool = False,
) -> Iterator[list[Item]]:
    """Yield the items in [start, end) in key order, in stretches. An empty `end` means no limit.

    Sources are newest first. `want` is the least number of items that the caller will take, and
    `now` is the time for expiry, in seconds. The first lost range raises `Corrupt` after all
    earlier items, unless `skip_lost` is set.
    """
    errors: list[Corrupt] = []

    def on_damage(run: SortedRun, table: SSTable, error: Corrupt) -> Corrupt:
        errors.append(report(run, table, error))
        return errors[-1]

    cursors: list[_MemtableCursor | _RunCursor] = [
        _RunCursor(_blocks(run, start, end, fetch, on_damage), list(runs[:i]))
        for i, run in enumerate(runs)
    ]
    cursors.reverse()  # oldest first: later updates of a dict win
    cursors += [_MemtableCursor(m, start, end, want) for m in reversed(memtables)]
    at = start
    while True:
        cursors = [c for c in cursors if c.fill()]
        bound = min([c.keys[-1] for c in cursors]) if cursors else None
        # The end is exclusive, and a zero byte makes the smallest key after `bound`.
        stretch_end = end if bound is None else bound + b"\0"
        damaged = any(run.lost and run.is_lost(at, stretch_end) for run in runs)
        merged: dict[bytes, Value] = {}
        for c in cursors:
            to = bisect_right(c.keys, bound, c.at)  # type: ignore[type-var]  # None: no cursors
            if to > c.at:
                part = zip(c.keys[c.at : to], c.values[c.at : to], strict=True)
                if damaged and skip_lost:
                    hidden = [x for run in c.newer for x in run.lost]
                    merged.update((k, v) for k, v in part if not in_ranges(k, hidden))
                else:
                    merged.update(part)
                c.at = to
        if damaged and not skip_lost:
            # A lost range is (start, end, table). The items before the first one are still valid.
            first = min([a for run in runs for a, b, _ in run.lost if b > at])
            if merged and first > at:
                yield _alive({k: v for k, v in merged.items() if k < first}, now)
            raise (
                errors[-1]
                if errors
                else Corrupt(f"items from {max(first, at)[:40]!r} on were in a damaged table")
            )
        if merged:
            yield _alive(merged, now)
        if bound is None:
            return
        at = stretch_end


def _alive(merged: dict[bytes, Value], now: int) -> list[Item]:
    """The sorted items that are neither deleted nor expired.

    A value is bytes, None for a deletion, or (bytes, expiry time).
    """
    items = [(k, v) for k in sorted(merged) if (v := merged[k]).__class__ is bytes]
    if len(items) < len(merged) and any(v.__class__ is tuple for v in merged.values()):
        for key, value in merged.items():
            if value.__class__ is tuple and value[1] > now:
                items.append((key, value[0]))
        items.sort()
    return items
