"""The state of an open store that reads, writes and maintenance share.

It changes only on the event loop, between awaits. `commit` is the only writer of the manifest.
"""

from collections.abc import Callable, Sequence
from weakref import WeakSet, ref

import trio

from dfs.disk.reserve import Reserve
from dfs.env import Env
from dfs.errors import Busy, Corrupt, DiskFull, StoreFailed
from dfs.metadata.store import expiry, policy
from dfs.metadata.store import local_rows as own_rows
from dfs.metadata.store import manifest as manifests
from dfs.metadata.store.losses import Loss
from dfs.metadata.store.manifest import Manifest
from dfs.metadata.store.memtable import Memtable
from dfs.metadata.store.options import LsmOptions
from dfs.metadata.store.reader import IndexBudget, StoreReader
from dfs.metadata.store.recovery import Loaded
from dfs.metadata.store.tables.cache import BlockCache
from dfs.metadata.store.tables.sorted_run import SortedRun, shares_of
from dfs.metadata.store.tables.table import FilterReads, SSTable
from dfs.metadata.store.wal import WriteAheadLog, pack_batch

MAX_ERRORS = 100  # texts kept
LOG_SHARE = 4  # bytes of log for each that a memtable may have
HIDDEN_SHARE = 4  # the same for the bytes in tables that its deletions hide

OnLoss = Callable[[bytes, bytes, str], None]  # first key, end of the range, table


class StoreState:
    """Memtables, runs, log and manifest of one open store."""

    def __init__(self, env: Env, prefix: str, options: LsmOptions, loaded: Loaded) -> None:
        self.env = env
        self.prefix = prefix
        self.options = options
        self.cache = BlockCache(options.cache_bytes)
        self.indexes = IndexBudget(options.index_bytes)
        self.log = WriteAheadLog(env.disk, prefix, loaded.segment, loaded.position)
        self.memtable, *frozen = loaded.memtables
        self.frozen: list[Memtable] = frozen  # newest first
        self.runs: list[SortedRun] = loaded.runs  # newest first
        self.own = b""  # first bytes of the keys whose rows are all in `memtable`; `keep_own`
        self.limit = options.memtable_bytes  # bytes at which the memtable is frozen
        self.begun = -1  # log position at which the memtable had nothing but own rows
        self.since = frozen[0].end if frozen else loaded.manifest.first_base  # where its log begins
        self.next_table = loaded.manifest.next_table
        self.first_segment = loaded.manifest.first_segment
        self.first_base = loaded.manifest.first_base
        self.quarantined: list[str] = list(loaded.manifest.quarantined)
        self.errors: list[str] = []
        self.damaged: dict[str, list[Loss]] = {}  # tables to salvage, ranges suspected lost
        self.listeners: list[OnLoss] = []
        self.table_bytes_written = 0
        self.reserve = Reserve(env.disk, prefix, options.reserve_bytes)
        self.reads: dict[int, FilterReads] = {}  # by level
        self.retired: WeakSet[SSTable] = WeakSet()  # removed, but readers still hold them
        self._held: WeakSet[Memtable] = WeakSet()  # copies, and flushed ones; readers hold them
        self._copy: tuple[ref[Memtable], ref[Memtable], int] | None = None  # the last copy, of what
        self._lock = trio.Lock()
        self._work = trio.Event()
        self._count()
        self.reader = self._reader()
        for name, why in loaded.missing:
            self.quarantine(name, why)

    def now(self) -> int:
        """Return this node's wall-clock time in seconds."""
        return expiry.seconds(self.env.clock)

    def _reader(self) -> StoreReader:
        memtables = (self.memtable, *self.frozen)
        return StoreReader(memtables, self.runs, self.cache, self.on_damage, self.now, self.own)

    def _count(self) -> None:
        """Measure the tables' values, and connect the tables to read counters and index budget."""
        shares = (s for r in self.runs for t in r.tables for s in shares_of(t.meta, 0))
        self._mean_sizes = {
            bytes((s.kind,)): s.bytes // s.values
            for s in policy.add_up(shares)
            if s.values and s.kind >= 0
        }
        for run in self.runs:
            reads = self.reads.setdefault(run.level, FilterReads())
            for table in run.tables:
                table.reads = reads
                self.indexes.watch(table)

    def refresh(self) -> None:
        """Switch reads to the current memtables and runs, and wake the background tasks."""
        self.reader = self._reader()
        self.wake()

    def snapshot(self) -> StoreReader:
        """Return a reader of the current state that writes, merges and expiry do not change.

        Raises `Busy` when snapshots hold more than `snapshot_bytes` of memory.
        """
        held = self.snapshot_bytes()
        if held > self.options.snapshot_bytes:
            raise Busy(
                f"open snapshots hold {held} bytes of memory, over the limit of "
                f"{self.options.snapshot_bytes}; close some"
            )
        memtables = (self._copied(), *self.frozen)
        now = self.now()
        return StoreReader(memtables, self.runs, self.cache, self.on_damage, lambda: now, self.own)

    # -- own rows and the memtable

    def is_full(self) -> bool:
        """Whether the memtable or its log has grown large enough for a freeze.

        Repeated writes of one key take no more memory, but the log keeps all of them. Deletions
        take little of either, but merges free the deleted values only after the flush.
        """
        if deleted := self.memtable.deleted:
            hidden = sum([n * self._mean_sizes.get(kind, 0) for kind, n in deleted.items()])
            if hidden >= HIDDEN_SHARE * self.limit:
                return True
        logged = self.log.written - self.since
        return self.memtable.bytes >= self.limit or logged >= LOG_SHARE * self.limit

    def keep_own(self) -> None:
        """Keep all own rows in the memtable. An older store has them in tables, which are read.

        Raises `Corrupt` if those tables are damaged, and the errors of appending to the log.
        """
        own = self.options.own
        found = own_rows.gather((self.memtable, *self.frozen), own)
        if found is None:
            found = [own_rows.mark(own)]
            for first in own:
                found += self.reader.scan(bytes((first,)), bytes((first + 1,)), 1 << 62)
        missing = [item for item in found if item[0] not in self.memtable.data]
        empty = not self.memtable.data
        if missing:
            self._restate(missing)
        if empty:
            self.begun = self.log.written
        self.own = own
        self.limit = self.options.memtable_bytes + own_rows.size(found)
        self.refresh()

    def _restate(self, rows: Sequence[own_rows.Pair]) -> None:
        self.log.append(pack_batch(rows))
        self.memtable.apply(rows)

    async def freeze(self) -> None:
        """Freeze the memtable for a flush, and start a new one with the own rows.

        Raises `DiskFull`, and changes nothing, if the own rows do not fit on the disk.
        """
        number = await self.log.rotate()  # switches segments just before it returns: no await here
        memtable = self.memtable
        end = self.log.written
        kept = own_rows.rows_of(memtable, self.own) if self.own else []
        if kept:
            try:
                self.log.append(pack_batch(kept))
            except DiskFull:
                memtable.segments.append(number)
                raise
        memtable.end = self.since = end
        self.frozen.insert(0, memtable)
        self.memtable = Memtable([number])
        self.memtable.apply(kept)
        self.memtable.deleted.clear()  # restated deletions hide nothing new
        self.limit = self.options.memtable_bytes + self.memtable.bytes
        self.begun = self.log.written
        self.refresh()

    def _copied(self) -> Memtable:
        """Return a copy of the memtable. The last copy is reused if nothing was written since."""
        at = self.log.written
        if self._copy is not None and self._copy[1]() is self.memtable and self._copy[2] == at:
            last = self._copy[0]()
            if last is not None:
                return last
        copy = self.memtable.copy()
        self._held.add(copy)
        self._copy = ref(copy), ref(self.memtable), at
        return copy

    def snapshot_bytes(self) -> int:
        """Memory that only snapshots hold."""
        return sum([m.bytes for m in self._held])

    # -- work for the background

    def wake(self) -> None:
        """Wake the background tasks."""
        self._work.set()
        self._work = trio.Event()

    async def wait_work(self) -> None:
        """Wait for the next `wake`."""
        await self._work.wait()

    # -- trouble

    def note(self, text: str) -> None:
        """Keep an error for the operator."""
        if text not in self.errors:
            self.errors.append(text)
            del self.errors[:-MAX_ERRORS]

    def quarantine(self, name: str, why: str) -> None:
        """List a table as damaged."""
        if name not in self.quarantined:
            self.quarantined.append(name)
        self.note(why)

    def on_damage(self, run: SortedRun, table: SSTable, block: int | None, error: Corrupt) -> None:
        """Mark the keys of a bad block as lost. A block of None means the whole table."""
        meta = table.meta
        first = meta.first
        last = meta.last + b"\0"
        if block is not None:
            try:
                first, last = table.range_of(block)
            except Corrupt as e:  # without its index, the whole table is lost
                self.note(str(e))
        lost = first, last, meta.name
        suspected = self.damaged.setdefault(meta.name, [])
        if first < last and lost not in run.lost:  # a merge may have passed the block already
            run.lost = (*run.lost, lost)
            suspected.append(lost)
            self.notify_losses([lost])
        self.quarantine(meta.name, str(error))
        self.wake()

    def notify_losses(self, losses: Sequence[Loss]) -> None:
        """Report new losses to the listeners."""
        for loss in losses:
            for listener in self.listeners:
                listener(*loss)

    # -- changes of the manifest

    def table_name(self) -> str:
        """Return a table name that is unique, even among the leftovers of interrupted jobs."""
        number = self.next_table
        self.next_table += 1
        return f"{number:08d}-{self.env.random.getrandbits(32):08x}.sst"

    async def commit(
        self,
        change: Callable[[list[SortedRun]], Sequence[SortedRun]],
        *,
        flushed: Memtable | None = None,
    ) -> None:
        """Durably replace the runs by `change(runs)`; `flushed` is the memtable now in a table.

        Raises `StoreFailed` when the manifest cannot be written safely, `DiskFull` when there is
        no room; then nothing has changed.
        """
        async with self._lock:
            runs = list(change(self.runs))
            first = self.first_segment
            base = self.first_base
            if flushed is not None:
                first, base = max(flushed.segments) + 1, flushed.end
            manifest = Manifest(
                self.next_table,
                first,
                base,
                tuple(r.meta() for r in runs),
                tuple(self.quarantined),
            )
            try:
                await self.env.disk.run(manifests.write, self.env.disk, self.prefix, manifest)
            except StoreFailed as e:
                self.log.fail(e)
                raise
            # No await from here on: readers see all of the change or nothing.
            self.runs = runs
            self._count()
            self.first_segment = first
            self.first_base = base
            if flushed is not None:
                self.frozen.remove(flushed)
                self._held.add(flushed)
            self.refresh()

    async def remove(self, names: Sequence[str]) -> None:
        """Unlink files that the manifest no longer names; open readers keep their content."""
        disk = self.env.disk

        def unlink() -> None:
            for name in names:
                disk.unlink(f"{self.prefix}/{name}")

        await disk.run(unlink)
