"""The background work of a store: flush, merge, salvage and verify.

The jobs run in a worker process (`compaction.py`). This module orders their results: the new table
becomes durable, the manifest lists it, and then the replaced files are removed. A failed job
changes nothing, leaves no file and is retried after a pause. `StoreFailed` stops the store.

A merge commits after each output table, and the inputs then keep only the remaining keys. It thus
needs disk space for only a few tables, and an interruption loses little work. Between two tables,
it merges the runs that were flushed meanwhile, so that writers never wait for a large merge to end.

A *run* is a sequence of tables with disjoint keys. The runs and the *frozen* memtables, which await
their flush, are listed newest first. `drop` means that no older run exists, so a job may leave out
the deletions. The *reserve* is a file whose removal lets a merge work on a full disk. *Own rows*
have no replica, and stay in the log (`local_rows.py`).
"""

import contextlib
import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise

import trio

from dfs.base.disk_limits import DiskLevel, DiskLimits
from dfs.errors import Corrupt, DfsError, DiskFull, StoreFailed
from dfs.metadata.store import compaction, policy, wal
from dfs.metadata.store.compaction import TableSpec
from dfs.metadata.store.losses import clip, union, without
from dfs.metadata.store.memtable import Memtable
from dfs.metadata.store.recovery import table_number
from dfs.metadata.store.state import StoreState
from dfs.metadata.store.tables import filters
from dfs.metadata.store.tables.sorted_run import SortedRun, shares_of
from dfs.metadata.store.tables.table import MetaFields, SSTable, TableMeta, open_table
from dfs.system.scheduling.deferral import deferring_jobs

JOBS = "dfs.metadata.store.compaction:"
MAX_PAUSE = 60.0  # seconds between attempts of a job that fails
POLL_INTERVAL = 600.0  # seconds after which to look whether time alone has made work
STALL = 0.02  # seconds between the checks of a writer that waits for merges
MIN_TABLE = 1 << 20  # bytes: smaller tables save no disk space worth having
LIMITS = DiskLimits()  # Above `DiskLevel.OK`, a smaller share of dead data causes a merge.
ESTIMATE_ERROR = 8  # the factor by which deleted values may be larger than the average
FILTER_SHARE = 4  # filters may have one part in so many of `index_bytes`, twice that in memory


class _Size:
    """A run as the policy sees it."""

    def __init__(self, run: SortedRun, expired: int) -> None:
        self.level = run.level
        shares = [s for t in run.tables for s in shares_of(t.meta, expired)]
        self.shares = policy.add_up(shares)
        self.deletions = sum(s.deletions for s in shares)


class Maintenance:
    """Flushes and merges the tables of one store, one flush and one merge at a time."""

    def __init__(self, state: StoreState) -> None:
        self._s = state
        self._flushing = trio.Lock()
        self._merging = trio.Lock()
        self._working: set[str] = set()  # the loops that run, and whose last step did not fail
        self._older = 0  # runs from the newest input of the current merge on; 0 without a merge
        self.wanted_bytes = 0  # see `Store.reclaim`
        self.flushes = 0
        self.merges = 0
        self.verify_cursor = ""  # name of the table that `verify_step` checked last

    async def run(self) -> None:
        """Work until cancelled; raises `StoreFailed` when the disk cannot be trusted."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._loop, "flush", self.flush_oldest)
                nursery.start_soon(self._loop, "compaction", self.step)
        finally:
            self._working.clear()

    async def _loop(self, name: str, step: Callable[[], Awaitable[bool]]) -> None:
        """Repeat `step`, which returns whether it found work, and back off after failures."""
        pause = 0.0
        while True:
            # Keep only the error's text. Its frames may hold removed tables open, and with them the
            # space that a full disk needs.
            failure = ""
            full = False
            did_work = False
            self._working.add(name)
            try:
                with deferring_jobs(unless=self._is_behind):
                    did_work = await step()
            except StoreFailed as e:
                self._s.log.fail(e)
                raise
            except DfsError as e:
                failure, full = f"{name}: {e}", isinstance(e, DiskFull)
            if failure:
                self._working.discard(name)
                if full and await self._s.reserve.release():
                    self._s.note(f"{failure}; the reserve is released")
                    continue
                self._s.note(failure)
                pause = min(MAX_PAUSE, 2 * pause or 1.0)
                await trio.sleep(pause)
                continue
            pause = 0.0
            if not did_work:
                with trio.move_on_after(POLL_INTERVAL if self._time_matters() else math.inf):
                    await self._s.wait_work()

    def _is_behind(self) -> bool:
        """Whether writers are halfway to a stall, or a repair or a caller awaits the loops."""
        s = self._s
        if 2 * len(s.frozen) >= s.options.max_frozen or 2 * len(s.runs) >= s.options.max_runs:
            return True
        if s.damaged or s.reserve.missing or self.wanted_bytes:
            return True
        return any(lock.statistics().tasks_waiting for lock in (self._flushing, self._merging))

    def _time_matters(self) -> bool:
        """Whether work can arise without a write: values expire, or the reserve fits again."""
        s = self._s
        return s.reserve.missing or any(t.meta.expiring for r in s.runs for t in r.tables)

    def _expired(self) -> int:
        """Return the latest expiry time, in seconds, at which a value may be destroyed."""
        return max(0, self._s.now() - self._s.options.expiry_grace)

    def _target(
        self, merged: Sequence[SortedRun], entries: int, *, drop: bool, expired: int
    ) -> TableSpec:
        """Return the spec for a table of `entries` that replaces some runs (none for a flush)."""
        s = self._s
        others = [sum(t.meta.entries for t in r.tables) for r in s.runs if r not in merged]
        budget_bits = s.options.index_bytes * 8 / FILTER_SHARE
        bits_per_key = filters.allocate([entries, *others], budget_bits)[0]
        o = s.options
        return TableSpec(s.table_name(), o.block_bytes, o.compression, bits_per_key, expired, drop)

    # -- flush

    async def flush_oldest(self) -> bool:
        """Make a table of the oldest frozen memtable; False if there is none."""
        s = self._s
        async with self._flushing:
            if not s.frozen:
                return False
            memtable = s.frozen[-1]
            meta = await self._write(memtable, drop=not s.runs)
            segments = [wal.file_name(n) for n in memtable.segments]
            new = [] if meta is None else [SortedRun(0, [self._open(meta)], ())]
            await self.rule_own_durable()
            with self._or_remove(meta):
                await s.commit(lambda runs: [*new, *runs], flushed=memtable)
            self.flushes += 1
            await s.remove(segments)
            return True

    async def rule_own_durable(self) -> None:
        """Sync the next segment, which has all own rows, before older segments are removed."""
        if self._s.own:
            await self._s.log.sync()

    async def _write(self, memtable: Memtable, *, drop: bool) -> TableMeta | None:
        s = self._s
        target = self._target((), len(memtable.data), drop=drop, expired=self._expired())
        try:
            result, _ = await s.env.processes.run(
                f"{JOBS}flush_segments",
                s.env.disk.path(),
                s.prefix,
                tuple(memtable.segments),
                tuple(target),
            )
        except DiskFull:
            self._remove_output(target.output)
            raise
        except StoreFailed:
            raise
        except DfsError as e:
            # The segments are damaged or crash the worker process, so flush from memory instead.
            s.note(f"flush from the log failed, flushing from memory: {e}")
            try:
                result, _ = await s.env.disk.run(
                    compaction.flush_memtable, s.env.disk, s.prefix, memtable, target
                )
            except DiskFull:
                self._remove_output(target.output)
                raise
        return self._count(result)

    def _remove_output(self, name: str) -> None:
        """Remove the partial table of a failed job, before its error propagates.

        This must not await. An await while an error is handled can keep the error alive, as the
        context of other exceptions, until Python collects it. The error keeps tables open.
        """
        disk = self._s.env.disk
        with contextlib.suppress(DfsError):  # report the first error instead
            disk.unlink(f"{self._s.prefix}/{name}")

    @contextlib.contextmanager
    def _or_remove(self, meta: TableMeta | None) -> Iterator[None]:
        """Remove a new table if the disk is too full for the manifest that lists it.

        After any other error the manifest may list it, so it stays. Recovery removes it otherwise.
        """
        try:
            yield
        except DiskFull:
            if meta is not None:
                self._remove_output(meta.name)
            raise

    def _count(self, result: MetaFields | None) -> TableMeta | None:
        """Decode and account for the table that a job wrote. None means that it wrote none."""
        if result is None:
            return None
        meta = TableMeta(*result)
        self._s.table_bytes_written += meta.size
        return meta

    def _open(self, meta: TableMeta) -> SSTable:
        s = self._s
        return open_table(s.env.disk, s.prefix, meta, table_number(meta.name))

    # -- merge and salvage

    async def step(self) -> bool:
        """One salvage or one merge; False if nothing is to be done."""
        s = self._s
        async with self._merging:
            for name in s.damaged:
                await self._salvage(name)
                return True
            await s.reserve.restore()
            plan = self.pending()
            if plan is None or not s.options.background:
                self.wanted_bytes = 0
                return False
            merges_all = plan.end - plan.start == len(s.runs)
            await self._merge(plan)
            if merges_all:
                self.wanted_bytes = 0
            return True

    async def catch_up(self) -> bool:
        """Hold a writer back for a moment; False if no merge could reduce the runs soon.

        The writer merges by itself, and gets the errors, only if the background loop does not work.
        """
        if "compaction" not in self._working and not self._merging.locked():
            return await self.step()
        if self._newer_merge() is None:
            return False
        self._s.wake()
        await trio.sleep(STALL)
        return True

    def _newer_merge(self) -> policy.MergePlan | None:
        """The merge that is due among the runs that are newer than the current merge."""
        s = self._s
        newer = s.runs[: max(0, len(s.runs) - self._older)]
        return policy.full_level([run.level for run in newer], s.options.fanout)

    def pending(self) -> policy.MergePlan | None:
        """The merge that is due, if any."""
        s = self._s
        sizes = [_Size(r, self._expired()) for r in s.runs]
        if s.reserve.missing and any(r.deletions for r in sizes):
            return policy.everything(sizes)  # the disk is full: whatever gives space back
        dead = policy.dead_bytes(share for run in sizes for share in run.shares)
        if 0 < self.wanted_bytes <= ESTIMATE_ERROR * dead:
            return policy.everything(sizes)
        return policy.pick(sizes, s.options.fanout, need=self._needs_space())

    def is_worth_compacting(self, dead: int) -> bool:
        """See `Store.is_worth_compacting`."""
        s = self._s
        held = sum(t.meta.plain for r in s.runs for t in r.tables)
        if s.reserve.missing or LIMITS.level(*s.env.disk.usage()) == DiskLevel.FULL:
            return dead > policy.DEAD_WHEN_FULL * held
        return policy.is_wasteful(dead, held, need=self._needs_space())

    def _needs_space(self) -> bool:
        return LIMITS.level(*self._s.env.disk.usage()) > DiskLevel.OK

    async def merge_all(self) -> None:
        """Salvage what is damaged and merge everything into one run."""
        s = self._s
        async with self._merging:
            while s.runs:
                for name in list(s.damaged):
                    await self._salvage(name)
                try:
                    await self._merge(policy.everything([_Size(r, 0) for r in s.runs]))
                    break
                except Corrupt:
                    if not s.damaged:
                        raise

    async def _merge(self, plan: policy.MergePlan) -> None:
        outer = self._older
        self._older = len(self._s.runs) - plan.start
        try:
            await self._merge_runs(plan, nested=bool(outer))
        finally:
            self._older = outer

    async def _merge_runs(self, plan: policy.MergePlan, *, nested: bool) -> None:
        s = self._s
        inputs = s.runs[plan.start : plan.end]
        drop = plan.end == len(s.runs)
        done: SortedRun | None = None  # what is merged so far: the keys below `start`
        start: bytes | None = b""  # the key at which the next step begins; None after the last step
        while start is not None:
            merged = [*inputs, done] if done else inputs
            meta, rest = await self._merge_step(inputs, merged, start, drop=drop)
            tables = [*(done.tables if done else ()), *([self._open(meta)] if meta else ())]
            # No await up to `change`: a read may find more damage meanwhile.
            left = [] if rest is None else [_from(r, rest) for r in inputs]
            left = [r for r in left if r.tables or r.lost]
            lost = clip(union(x for r in merged for x in r.lost), b"", rest)
            done = SortedRun(plan.level, tables, lost)
            join = rest is None and not nested  # the next run may be an input of the outer merge
            with self._or_remove(meta):
                await s.commit(partial(_replace, merged, left, done, join=join))
            await self._drop(inputs, left)
            inputs = left
            start = rest
            if inputs:
                del merged  # It keeps the replaced tables open, and so their disk space.
                self._older = len(s.runs) - s.runs.index(inputs[0])
                newer = self._newer_merge()
                # Only a much smaller merge goes first, which bounds the nesting and the runs.
                if newer and 2 * _bytes(s.runs[newer.start : newer.end]) < _bytes(inputs):
                    await self._merge(newer)
        self.merges += 1

    async def _merge_step(
        self, inputs: list[SortedRun], merged: list[SortedRun], start: bytes, *, drop: bool
    ) -> tuple[TableMeta | None, bytes | None]:
        """Write one table of a merge from key `start` on. Also return where to resume."""
        s = self._s
        metas = [t.meta for r in inputs for t in r.tables]
        expired = self._expired() if any(m.expiring for m in metas) else 0
        entries = sum(t.meta.entries for r in merged for t in r.tables)
        target = self._target(merged, entries, drop=drop, expired=expired)
        # Tables get smaller when little disk space is free.
        affordable = s.env.disk.usage()[1] // (2 * len(inputs) + 2)
        try:
            result, rest = await s.env.processes.run(
                f"{JOBS}merge_tables",
                s.env.disk.path(),
                s.prefix,
                tuple((tuple(tuple(t.meta) for t in r.tables), r.lost) for r in inputs),
                start,
                min(s.options.table_bytes, max(MIN_TABLE, affordable)),
                tuple(target),
            )
        except DfsError as e:
            if isinstance(e, Corrupt) and e.details:
                self._found_damaged(e.details[0], str(e))
            self._remove_output(target.output)
            raise
        return self._count(result), rest

    async def _drop(self, inputs: list[SortedRun], left: list[SortedRun]) -> None:
        """Release the tables of `inputs` that a merge step has used up or cut."""
        kept = {t.meta.name: t for r in left for t in r.tables}
        replaced = [t for r in inputs for t in r.tables if kept.get(t.meta.name) is not t]
        for table in replaced:
            self._s.indexes.forget(table)
        used_up = [t for t in replaced if t.meta.name not in kept]
        self._s.retired.update(used_up)
        await self._s.remove([t.meta.name for t in used_up])

    def _found_damaged(self, name: str, why: str) -> None:
        self._s.quarantine(name, why)
        self._s.damaged.setdefault(name, [])

    async def _salvage(self, name: str) -> None:
        """Replace a damaged table by a copy of its intact blocks; keep the original as `.bad`."""
        s = self._s
        found = [(r, t) for r in s.runs for t in r.tables if t.meta.name == name]
        if not found:
            s.damaged.pop(name, None)
            return
        run, table = found[0]
        output = s.table_name()
        spec = self._target([run], sum(t.meta.entries for t in run.tables), drop=False, expired=0)
        try:
            result, lost = await s.env.processes.run(
                f"{JOBS}salvage_table",
                s.env.disk.path(),
                s.prefix,
                tuple(table.meta),
                output,
                s.options.block_bytes,
                s.options.compression,
                spec.bits_per_key,
            )
        except DfsError:
            self._remove_output(output)
            raise
        meta = self._count(result)
        copy = [] if meta is None else [self._open(meta)]
        i = run.tables.index(table)
        tables = [*run.tables[:i], *copy, *run.tables[i + 1 :]]
        new_losses = [x for x in lost if x not in run.lost]

        def change(runs: list[SortedRun]) -> list[SortedRun]:
            # Ranges that the salvage could read had a transient error, and are not lost.
            known = [x for x in run.lost if x not in s.damaged[name]]
            new = SortedRun(run.level, tables, union((*known, *lost)))
            return [new if r is run else r for r in runs]

        with self._or_remove(meta):
            await s.commit(change)
        s.damaged.pop(name, None)
        s.indexes.forget(table)
        s.notify_losses(new_losses)
        path = f"{s.prefix}/{name}"
        disk = s.env.disk
        if disk.exists(path):
            await disk.run(disk.rename, path, f"{path}.bad")

    async def accept_losses(self, first: bytes, last: bytes | None) -> int:
        """Forget losses in a range; see `Store.accept_losses`."""
        s = self._s
        async with self._merging:
            for name in list(s.damaged):  # else the next read would find the same bad block
                await self._salvage(name)
            count = 0
            for run in s.runs:
                count += len(clip(run.lost, first, last))
                run.lost = without(run.lost, first, last)
            if count:
                await s.commit(lambda runs: runs)
        return count

    async def verify(self) -> list[str]:
        """Read every block of every table; returns what is wrong, and quarantines it."""
        s = self._s
        wrong = []
        for table in [t for r in s.runs for t in r.tables]:
            wrong += await self._check(table)
        return wrong

    async def verify_step(self) -> bool:
        """Check the table after `verify_cursor`, by name; True when that was the last one."""
        tables = {t.meta.name: t for r in self._s.runs for t in r.tables}
        names = sorted(n for n in tables if n > self.verify_cursor)
        if names:
            self.verify_cursor = names[0]
            await self._check(tables[names[0]])
        if len(names) > 1:
            return False
        self.verify_cursor = ""
        return True

    async def _check(self, table: SSTable) -> list[str]:
        """Read a whole table, and mark its bad blocks as lost, as a failed read would."""
        s = self._s
        bad = await s.env.processes.run(
            f"{JOBS}check_table", s.env.disk.path(), s.prefix, tuple(table.meta)
        )
        name = table.meta.name
        for run in s.runs:  # the table may have been merged away meanwhile, or in part
            for live in run.tables:
                if live.meta.name == name:
                    return [why for i, why in bad if self._mark(run, live, i, why)]
        return []

    def _mark(self, run: SortedRun, table: SSTable, block: int, why: str) -> bool:
        """Mark the keys of a bad block as lost, and return whether this run uses any of them.

        Block -1 stands for the whole table.
        """
        try:
            if block >= 0 and table.range_of(block)[1] <= table.meta.first:
                return False
        except Corrupt:  # neither can its index be read any more
            block = -1
        self._s.on_damage(run, table, None if block < 0 else block, Corrupt(why, table.meta.name))
        return True


def _bytes(runs: Sequence[SortedRun]) -> int:
    return sum(t.meta.size for r in runs for t in r.tables)


def _from(run: SortedRun, start: bytes) -> SortedRun:
    """The part of a run with the keys from `start` on."""
    tables = [
        t if t.meta.first >= start else t.cut(start) for t in run.tables if t.meta.last >= start
    ]
    return SortedRun(run.level, tables, clip(run.lost, start, None))


def _replace(
    merged: list[SortedRun],
    left: list[SortedRun],
    done: SortedRun,
    runs: list[SortedRun],
    *,
    join: bool,
) -> list[SortedRun]:
    """Replace a merge's inputs by their unmerged remainders, followed by its output.

    Their keys are disjoint, so any order is correct, but this one keeps the levels ascending.
    Flushes may have added newer runs meanwhile. A finished output joins the next run if that has
    the same level and disjoint keys. That happens after an interrupted merge, and for data that was
    written in key order.
    """
    i = runs.index(merged[0])
    older = runs[i + len(merged) :]
    new = [done] if done.tables or done.lost else []
    if join and new and older and older[0].level == done.level:
        joined = sorted((*done.tables, *older[0].tables), key=_first)
        apart = all(a.meta.last < b.meta.first for a, b in pairwise(joined))
        if apart and not done.lost and not older[0].lost:
            new = [SortedRun(done.level, joined, ())]
            older = older[1:]
    return [*runs[:i], *left, *new, *older]


def _first(table: SSTable) -> bytes:
    return table.meta.first
