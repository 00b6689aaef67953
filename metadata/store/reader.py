"""Point reads and scans over one consistent set of memtables and runs.

A `StoreReader` answers from the newest source that has the key. The engine creates a new reader
whenever the sources change. A snapshot is a reader with a copy of the newest memtable. A reader
keeps its tables open, so compaction may remove their files at any time.

A block with a wrong checksum makes its key range *lost* in that run. Newer sources still answer. A
read that would depend on the lost block raises `Corrupt`, because an older value or "absent" could
be wrong. A later write of a key ends the loss for that key.

A stored value is bytes, None for a deletion, or (bytes, expiry time). A *stretch* is a list of
consecutive items of a scan (`iterate.py`).
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING
from weakref import ref

from dfs.errors import Corrupt
from dfs.metadata.store import backward, iterate
from dfs.metadata.store.iterate import CHUNK, Item
from dfs.metadata.store.local_rows import is_own
from dfs.metadata.store.memtable import Memtable
from dfs.metadata.store.tables.cache import BlockCache
from dfs.metadata.store.tables.sorted_run import SortedRun
from dfs.metadata.store.tables.table import MISSING, Part, SSTable

if TYPE_CHECKING:
    from dfs.metadata.store.tables.bloom import KeyHash

# The third argument is the index of the damaged block, or None for the whole table.
OnDamage = Callable[[SortedRun, SSTable, int | None, Corrupt], None]


class IndexBudget:
    """Bounds the memory of loaded indexes and filters, evicting the oldest first.

    Filters go last: a lookup tests one in every run, but needs only one index. Tables are
    referenced weakly, so the parts of an unused table are freed with the table.
    """

    __slots__ = ("_budget", "_loaded", "bytes", "evictions")

    def __init__(self, budget: int) -> None:
        """Keep at most `budget` bytes, but never evict from the table that is in use."""
        self._budget = budget
        self._loaded: dict[Part, dict[ref[SSTable], int]] = {"index": {}, "filter": {}}
        self.bytes = 0
        self.evictions = 0

    def watch(self, table: SSTable) -> None:
        """Account for the parts that a table loads from now on."""
        table.on_load, table.on_filter_load = self.loaded, partial(self.loaded, part="filter")

    def loaded(self, table: SSTable, size: int, part: Part = "index") -> None:
        """Account for a part, and evict others if needed."""
        self._loaded[part][ref(table, partial(self._drop, part))] = size
        self.bytes += size
        for kind, sizes in self._loaded.items():
            # The dict is in the order of loading. At most one of its two oldest tables is in use.
            while self.bytes > self._budget and (
                others := [other for other in list(islice(sizes, 2)) if other() is not table]
            ):
                self._drop(kind, others[0])
                self.evictions += 1

    def _drop(self, part: Part, table: ref[SSTable]) -> None:
        self.bytes -= self._loaded[part].pop(table, 0)
        if (alive := table()) is not None:
            setattr(alive, part, None)

    def forget(self, table: SSTable) -> None:
        """Drop a table's index and filter."""
        for part in self._loaded:
            self._drop(part, ref(table))


class StoreReader:
    """Point reads and scans over sources, newest first."""

    __slots__ = ("_cache", "_damaged", "_now", "_own", "memtables", "runs")

    def __init__(
        self,
        memtables: Sequence[Memtable],
        runs: Sequence[SortedRun],
        cache: BlockCache,
        damaged: OnDamage,
        now: Callable[[], int],
        own: bytes = b"",
    ) -> None:
        """`damaged` is called for every bad block before the read raises.

        `now` returns seconds since the epoch, and is called only for values that expire. Rows whose
        keys begin with a byte of `own` are all in the memtables.
        """
        self.memtables = tuple(memtables)
        self.runs = tuple(runs)
        self._cache = cache
        self._damaged = damaged
        self._now = now
        self._own = own

    def get(self, key: bytes) -> bytes | None:
        """The value, None if absent or deleted; raises `Corrupt` when it is lost."""
        for memtable in self.memtables:
            data = memtable.data
            if key in data:
                value = data[key]
                return self._alive(value) if isinstance(value, tuple) else value
        if self._own and key[:1] in self._own:
            return None
        hashed: list[KeyHash] = []  # `find` keeps the key's hash here for the next tables' filters.
        for run in self.runs:
            i = bisect_right(run.first_keys, key) - 1
            if i >= 0:
                table = run.tables[i]
                if key <= table.last:
                    try:
                        found = table.find(key, hashed, self._cache)
                    except Corrupt as e:
                        raise self._report(run, table, e) from e
                    if found is not MISSING:
                        return self._alive(found) if isinstance(found, tuple) else found
            if run.lost and run.is_lost(key, key + b"\0"):
                raise Corrupt(f"the newest value of key {key[:40]!r} was in a damaged table")
        return None

    def _report(self, run: SortedRun, table: SSTable, error: Corrupt) -> Corrupt:
        block_index = error.details[0] if error.details else None
        self._damaged(run, table, block_index, error)
        return Corrupt(f"{error}; the table is quarantined")

    def _alive(self, value: tuple[bytes, int]) -> bytes | None:
        """Return the bytes of a value with an expiry time, or None if it has expired."""
        data, expires = value
        return data if expires > self._now() else None

    def scan(
        self,
        start: bytes,
        end: bytes,
        limit: int,
        *,
        skip_lost: bool = False,
        max_bytes: int = 0,
        reverse: bool = False,
    ) -> list[tuple[bytes, bytes]]:
        """Up to `limit` items in [start, end), without deleted ones; descending if `reverse`.

        An empty `end` is the end of the key space.  Raises `Corrupt` when any item of the part
        that was looked at may be lost; with `skip_lost` those are left out. With `max_bytes`,
        the result ends with the item at which the values reach that size.
        """
        result: list[tuple[bytes, bytes]] = []
        size = 0
        if limit > 0:
            read = self._descending if reverse else partial(self.stretches, keep=True)
            for stretch in read(start, end, limit, skip_lost=skip_lost):
                if max_bytes:
                    for taken, (_, value) in enumerate(stretch, len(result) + 1):
                        size += len(value)
                        if size >= max_bytes:
                            limit = min(limit, taken)
                            break
                result += stretch
                if len(result) >= limit:
                    break
        del result[max(0, limit) :]
        return result

    def _descending(
        self, start: bytes, end: bytes, want: int, *, skip_lost: bool
    ) -> Iterator[list[Item]]:
        """Yield stretches from the end of the range. Each window is read forwards and reversed."""
        runs = () if is_own(self._own, start, end) else self.runs
        fetch = iterate.caching(self._cache)
        want = min(want, CHUNK)
        while not end or start < end:
            low = backward.window_start(self.memtables, runs, start, end, fetch=fetch, want=want)
            window = self.stretches(low, end, want, skip_lost=skip_lost, keep=True)
            yield [item for stretch in window for item in stretch][::-1]
            if low == start:
                return
            end = low
            want = min(2 * want, CHUNK)

    def stretches(
        self,
        start: bytes,
        end: bytes,
        want: int = CHUNK,
        *,
        skip_lost: bool = False,
        keep: bool = False,
    ) -> Iterator[list[Item]]:
        """Like `scan` without a limit, in stretches. With `keep`, the blocks are cached."""
        return iterate.stretches(
            self.memtables,
            () if is_own(self._own, start, end) else self.runs,
            start,
            end,
            fetch=(iterate.caching if keep else iterate.passing)(self._cache),
            report=self._report,
            now=self._now(),
            want=want,
            skip_lost=skip_lost,
        )
