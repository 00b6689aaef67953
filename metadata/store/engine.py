"""The store: a durable, checksummed, ordered map from bytes to bytes on one disk.

It is a log-structured merge tree (O'Neil et al. 1996). `batch` is the only mutation: it appends a
log record, updates the memtable and waits for the group commit. Reads are synchronous and see a
batch as soon as it is logged. A caller that needs what it read to be durable awaits `sync`.

Everything runs on one loop. `batch` must not await between the log append and the memtable update,
because both must have the same order.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Self

import trio

from dfs.disk.reserve import reserve_name
from dfs.env import Env
from dfs.errors import Corrupt, DiskFull
from dfs.metadata.store import expiry, recovery, report
from dfs.metadata.store.losses import Loss, clip, union
from dfs.metadata.store.maintenance import Maintenance
from dfs.metadata.store.manifest import note_made
from dfs.metadata.store.ops import Op, measure
from dfs.metadata.store.options import LsmOptions
from dfs.metadata.store.snapshot import SCAN_LIMIT, Item, StoreSnapshot, bounds
from dfs.metadata.store.state import OnLoss, StoreState
from dfs.metadata.store.wal import pack_batch
from dfs.wire.methods.lsm_rpc import LsmReport

DEFAULTS = LsmOptions()
FREED = 4  # times that deletes wait for a merge to give space back


class Store:
    """An open store. `Store.open` creates it."""

    def __init__(self, state: StoreState, tail_cut: int) -> None:
        self._state = state
        self._maintenance = Maintenance(state)
        self._rotating = trio.Lock()
        self._counts = report.StoreCounters(tail_cut)

    @classmethod
    async def open(cls, env: Env, prefix: str = "lsm", options: LsmOptions = DEFAULTS) -> Self:
        """Open or create the store in directory `prefix` of the disk.

        Raises `Corrupt` when acknowledged data is damaged beyond what can be named key by key.
        """
        try:
            loaded = await env.disk.run(recovery.load, env.disk, prefix, options)
        except DiskFull:  # of what is set aside for that
            env.disk.unlink(reserve_name(prefix))
            loaded = await env.disk.run(recovery.load, env.disk, prefix, options)
        state = StoreState(env, prefix, options, loaded)
        state.memtable.segments.append(await state.log.rotate())
        await env.disk.run(note_made, env.disk, prefix)
        await state.reserve.restore()
        state.reserve.adopt()
        if options.own:
            try:
                state.keep_own()
            except DiskFull:
                if not await state.reserve.release():
                    raise
                state.keep_own()
            await state.log.sync()
        return cls(state, loaded.cut)

    async def run(self) -> None:
        """Flush and merge in the background until cancelled.

        Raises `StoreFailed` as soon as the store accepts no more writes. The process must then
        exit, and the next start recovers from the disk.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._maintenance.run)
            raise await self._state.log.wait_failed()

    @property
    def failed(self) -> str:
        """The reason why the store refuses writes, or "" if it accepts them."""
        return str(self._state.log.failed or "")

    def close(self) -> None:
        """Refuse further writes; nothing is lost, what is in memory is also in the log."""
        self._state.log.close()

    # -- writes

    async def batch(
        self,
        ops: Sequence[Op],
        *,
        sync: bool = True,
        shrinks: bool = False,
        essential: bool = False,
        turn: bool = True,
    ) -> None:
        """Apply puts and deletes atomically; with `sync` they are durable on return.

        An operation is (key, value), (key, None) to delete, or (key, value, expires): such a key is
        absent from that second since the epoch on.  Later operations of a batch win over earlier
        ones.  Raises `InvalidArgument`, `DiskFull` (nothing was applied), or `StoreFailed` (whether
        it is durable is unknown; the store takes no more writes).  A cancelled batch may have been
        applied.

        After a full disk, batches with puts raise `DiskFull` until the reserve is restored.
        Deletes are accepted, and may use the reserve. So is a batch that `shrinks`: the caller
        knows that it replaces values by smaller ones. An `essential` batch, without which the node
        could not start or collect garbage, is accepted whenever it fits.

        `turn` is as for `dfs.env.Disk.sync`.
        """
        pairs, size, puts = measure(ops)
        puts = puts and not shrinks
        state = self._state
        if puts and state.reserve.missing and not essential:
            raise DiskFull(
                f"{state.env.disk.path(state.prefix)}: the disk is nearly full, so only deletes"
                " are accepted; delete data or add capacity"
            )
        if state.is_full():
            await self._retried(self._make_room)
        if pairs:
            payload = pack_batch(pairs)
            if puts:
                state.log.append(payload)
            else:
                await self._append_deletes(payload)
            state.memtable.apply(pairs)
            self._counts.user_bytes += size
            self._counts.ops += len(pairs)
        if sync:
            await state.log.sync(turn=turn)

    async def put(self, key: bytes, value: bytes, *, ttl: float) -> None:
        """Write one value durably that is absent `ttl` seconds from now, by this node's clock."""
        await self.batch([(key, value, expiry.after(self._state.env.clock, ttl))])

    async def sync(self) -> None:
        """Wait until everything that reads can see is durable. This is free if it already is."""
        await self._state.log.sync()

    async def _append_deletes(self, payload: bytes) -> None:
        """Append deletes to the log, and release the reserve if the disk is full.

        If the reserve is already in use, merge or flush to free space.
        """
        state = self._state
        for _ in range(FREED):
            with suppress(DiskFull):
                state.log.append(payload)
                return
            if not await state.reserve.release():
                try:
                    freed = await self._maintenance.step() or await self._maintenance.flush_oldest()
                except DiskFull:
                    break
                if not freed:
                    break
        state.log.append(payload)

    async def _retried(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work`. If the disk is full, release the reserve and run it once more."""
        try:
            await work()
        except DiskFull:
            if not self._state.reserve.held:
                raise
        else:
            return
        # Retry outside `except`, because the error's frames keep removed tables open.
        await self._state.reserve.release()
        await work()

    async def _make_room(self) -> None:
        s = self._state
        async with self._rotating:
            while s.is_full():
                if len(s.frozen) >= s.options.max_frozen:
                    await self._maintenance.flush_oldest()
                elif not await self._merged():
                    await s.freeze()

    async def _merged(self) -> bool:
        """Let merges catch up if there are too many runs, and return whether to check again.

        Damage is reported and salvaged by the next step, so it does not fail the batch. Many runs
        of different levels may leave nothing to merge.
        """
        s = self._state
        if not s.options.background or len(s.runs) < s.options.max_runs:
            return False
        try:
            return await self._maintenance.catch_up()
        except Corrupt:
            if not s.damaged:
                raise
            return True

    async def flush(self) -> None:
        """Write all memtables to tables."""
        await self._retried(self._flush)

    async def _flush(self) -> None:
        s = self._state
        async with self._rotating:
            if s.memtable.data and s.log.written != s.begun:
                await s.freeze()
        while await self._maintenance.flush_oldest():
            pass

    async def compact(self) -> None:
        """Flush, salvage what is damaged, and merge everything into one run."""
        await self.flush()
        await self._retried(self._maintenance.merge_all)

    async def reclaim(self, size: int) -> None:
        """Begin to merge everything, if deletions hide about `size` bytes or more."""
        await self.flush()
        self._maintenance.wanted_bytes = size
        self._state.wake()

    @property
    def is_reclaiming(self) -> bool:
        """Whether a request of `reclaim` is unfinished."""
        return self._maintenance.wanted_bytes > 0

    def is_worth_compacting(self, dead: int) -> bool:
        """Whether `compact` pays, if the caller knows that smaller values hide `dead` bytes."""
        return self._maintenance.is_worth_compacting(dead)

    async def verify(self) -> list[str]:
        """Read every table completely; returns what is wrong, which is then quarantined."""
        return await self._maintenance.verify()

    async def verify_step(self) -> bool:
        """Like `verify`, for the table after `verify_cursor`. Return True at the end of a pass."""
        return await self._maintenance.verify_step()

    @property
    def verify_cursor(self) -> str:
        """The position of `verify_step`. Set it to resume a pass after a restart."""
        return self._maintenance.verify_cursor

    @verify_cursor.setter
    def verify_cursor(self, cursor: str) -> None:
        self._maintenance.verify_cursor = cursor

    # -- reads

    def get(self, key: bytes) -> bytes | None:
        """The value, None if absent; raises `Corrupt` when damage hides it."""
        return self._state.reader.get(key)

    def get_many(self, keys: Iterable[bytes]) -> list[bytes | None]:
        """The values in the order of the keys; see `get`."""
        get = self._state.reader.get
        return [get(key) for key in keys]

    def scan(
        self,
        prefix: bytes,
        after: bytes = b"",
        limit: int = SCAN_LIMIT,
        *,
        end: bytes = b"",
        skip_lost: bool = False,
        max_bytes: int = 0,
    ) -> list[Item]:
        """Return up to `limit` items with the `prefix`, above key `after` and below key `end`.

        Raises `Corrupt` if damage hides part of the scanned range. `skip_lost` skips such parts,
        which `lost` lists. With `max_bytes`, the page ends when its values reach that size.
        """
        start, stop = bounds(prefix, after, end)
        return self._state.reader.scan(start, stop, limit, skip_lost=skip_lost, max_bytes=max_bytes)

    def between(
        self, start: bytes, end: bytes, limit: int, *, reverse: bool = False, max_bytes: int = 0
    ) -> list[Item]:
        """Like `scan` for the keys in [start, end). With `reverse`, the last ones, descending."""
        return self._state.reader.scan(start, end, limit, max_bytes=max_bytes, reverse=reverse)

    def iterate(
        self,
        prefix: bytes = b"",
        after: bytes = b"",
        end: bytes = b"",
        *,
        skip_lost: bool = False,
    ) -> Iterator[Item]:
        """Like `scan` without a limit, on a snapshot that later writes do not change.

        The iterator holds the snapshot, and one block per run, until it is exhausted or dropped.
        """
        return self.snapshot().iterate(prefix, after, end, skip_lost=skip_lost)

    def snapshot(self) -> StoreSnapshot:
        """Return a consistent view of the store. This copies the memtable's dict if it changed.

        Raises `Busy` when open snapshots hold more memory than `snapshot_bytes`.
        """
        return StoreSnapshot(self._state.snapshot())

    # -- damage

    @property
    def quarantined(self) -> list[str]:
        """Names of damaged tables; their intact part stays in use, the original is `NAME.bad`."""
        return list(self._state.quarantined)

    @property
    def errors(self) -> list[str]:
        """The errors since the store was opened."""
        return list(self._state.errors)

    def lost(self, first: bytes = b"", last: bytes | None = None) -> list[Loss]:
        """Return the lost ranges in [first, last) as ascending (first key, end, table).

        The ranges may include keys that were rewritten since and are readable. None means the end
        of the key space. The table name is empty if the loss predates the recording of names.
        """
        return sorted(union(clip((x for r in self._state.runs for x in r.lost), first, last)))

    async def accept_losses(self, first: bytes = b"", last: bytes | None = None) -> int:
        """Durably let lost keys in [first, last) read as absent or older; return the range count.

        Call it when the data will be restored from replicas or is abandoned. It salvages damaged
        tables first.
        """
        return await self._maintenance.accept_losses(first, last)

    def on_damage(self, listener: OnLoss) -> None:
        """Call `listener(first key, end, table)` for every loss found from now on.

        It runs in the middle of a read, so it may only record the loss. `lost` has earlier ones.
        """
        self._state.listeners.append(listener)

    # -- what operators see

    def statistics(self) -> report.StoreStatistics:
        """Sizes in bytes and counts since the store was opened."""
        return report.statistics(self._state, self._maintenance, self._counts)

    def lsm(self) -> LsmReport:
        """The tree as `dfs kv lsm` shows it, in values of `dfs.base.codec`; see `report.lsm`."""
        return report.lsm(self._state, self._maintenance, self._counts)
