"""Point reads and scans over one consistent set of memtables and runs.

A `StoreReader` answers from the newest source that has the key. The engine creates a new reader
whenever the sources change. A snapshot is a reader with a copy of the newest memtable. A reader
keeps its tables open, so compaction may remove their files at any time.

A block with a wrong checksum makes its key range *lost* in that run. Newer sources still answer. A
read that would depend on the lost block raises `Corrupt`, because an older value or "absent" could
be wrong. A later write of a key ends the loss for that key.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any
from weakref import ref

from dfs.errors import Corrupt
from dfs.metadata.store import iterate
from dfs.metadata.store.cache import BlockCache
from dfs.metadata.store.iterate import CHUNK, Item
from dfs.metadata.store.local_rows import is_own
from dfs.metadata.store.memtable import Memtable
from dfs.metadata.store.sorted_run import SortedRun
from dfs.metadata.store.table import MISSING, SSTable

if TYPE_CHECKING:
    from dfs.metadata.store.bloom import KeyHash

OnDamage = Callable[
    [SortedRun, SSTable, int | None, Corrupt], None
]  # block index, None: the whole table


class IndexBudget:
    """Bounds the memory of loaded indexes and filters, evicting the oldest first.

    It references tables weakly, so the index of an unused table is freed with the table.
    """

    __slots__ = ("_budget", "_loaded", "bytes")

    def __init__(self, budget: int) -> None:
        """Keep at most `budget` bytes, but never evict the index that is in use."""
        self._budget = budget
        self._loaded: dict[ref[SSTable], int] = {}
        self.bytes = 0

    def loaded(self, table: SSTable, size: int) -> None:
        """Account for a table's index, and evict others if needed. It is the table's `on_load`."""
        self._loaded[ref(table, self._gone)] = size
        self.bytes += size
        while self.bytes > self._budget and len(self._loaded) > 1:
            oldest = next(iter(self._loaded))
            other = oldest()
            self._gone(oldest)
            if other is not None:
                other.index = None

    def _gone(self, table: "ref[SSTable]") -> None:
        self.bytes -= self._loaded.pop(table, 0)

    def forget(self, table: SSTable) -> None:
        """Drop a table's index."""
        self._gone(ref(table))
        table.index = None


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
        hashed: list[KeyHash] = []
        for run in self.runs:
            i = bisect_right(run.first_keys, key) - 1
            if i >= 0:
                table = run.tables[i]
                if key <= table.last:
                    try:
                        value = table.find(key, hashed, self._cache)
                    except Corrupt as e:
                        raise self._report(run, table, e) from e
                    if value is not MISSING:
                        return self._alive(value) if isinstance(value, tuple) else value
            if run.lost and run.is_lost(key, key + b"\0"):
                raise Corrupt(f"the newest value of key {key[:40]!r} was in a damaged table")
        return None

    def _report(self, run: SortedRun, table: SSTable, error: Corrupt) -> Corrupt:
        number = error.details[0] if error.details else None
        self._damaged(run, table, number, error)
        return Corrupt(f"{error}; the table is quarantined")

    def _alive(self, value: Any) -> bytes | None:
        """Return the bytes of a value with an expiry time, or None if it has expired."""
        data: bytes
        data, expires = value
        return data if expires > self._now() else None

    def scan(
        self, start: bytes, end: bytes, limit: int, *, skip_lost: bool = False
    ) -> list[tuple[bytes, bytes]]:
        """Up to `limit` items in [start, end), ascending, without deleted ones.

        An empty `end` is the end of the key space.  Raises `Corrupt` when any item of the part
        that was looked at may be lost; with `skip_lost` those are left out.
        """
        result: list[tuple[bytes, bytes]] = []
        if limit > 0:
            for stretch in self.stretches(start, end, limit, skip_lost=skip_lost, keep=True):
                result += stretch
                if len(result) >= limit:
                    break
        del result[max(0, limit) :]
        return result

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
