"""Schedules a volume's checkpoints, and throttles commits while they fall behind.

The leader applies the oldest entries after the last checkpoint to the tree (`checkpoint.py`) and
records the new root in the journal. Entries are *uncovered* until a checkpoint includes them.

A MARK entry asks for a tree of the state at that entry, for a restore point or a GC cycle, so it
makes a checkpoint due at once. The other triggers bound the journal's length and the memory that
uncovered entries take.
"""

import logging
from contextlib import nullcontext
from math import inf

import trio

from dfs.base.clock import Clock
from dfs.errors import DfsError
from dfs.metadata.leader.checkpoints.checkpoint import TreeBuilder
from dfs.metadata.leader.checkpoints.throttle import CommitThrottle
from dfs.metadata.leader.commit.requests import Checkpoint
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.replica import READ_BYTES, VolumeReplica
from dfs.metadata.leader.term import LeaderTerm
from dfs.metadata.leader.view.tail import kind_of
from dfs.system.scheduling.deferral import REQUEST_GRACE, deferring_jobs
from dfs.volume import entries
from dfs.volume.records.entry_types import MarkEntry, unpack_entry

log = logging.getLogger(__name__)

CHECKPOINT_BYTES = 16 << 20  # of journal, or a hundredth of the tree if that is more
CHECKPOINT_AGE = 300.0  # seconds, if any entry is not covered
REST_AFTER = 5.0  # seconds without a session, so that the next client finds a short journal
REST_BYTES = 256 << 10  # bytes of journal that justify a checkpoint of an idle volume
MAX_CHECKPOINT_BYTES = 32 << 20  # bytes of entries; a build needs about 8 times as much memory
WINDOW_NAMES = 500_000  # keys and groups in the conflict window that trigger a checkpoint
# A part is one commit in an entry. A session that gets thin entries (`dfs.volume.thin`) remembers
# what they omit, which takes up to 800 bytes for each part that changes a hot file.
THIN_PARTS = 16_000  # parts sent to such sessions that trigger a checkpoint
LARGE_BYTES = 256 << 10  # of entries; larger checkpoints take turns, because they hold all of them
TURNS = 2  # large checkpoints that a node builds at once: one for each worker process
BEHIND = 1.25  # times the backlog that triggers a checkpoint; its build is then no longer deferred
MAX_DELAY = 1.0  # seconds that a commit waits for checkpoints, at most
POLL = (0.001, 0.05)  # shortest and longest polling interval of a throttled commit, in seconds


class Checkpointer:
    """The checkpoint schedule of one volume replica. It is idle unless the replica leads."""

    def __init__(
        self,
        replica: VolumeReplica,
        clock: Clock,
        nursery: trio.Nursery,
        builder: TreeBuilder,
        turns: trio.Semaphore | None = None,
    ) -> None:
        """`turns` is shared by the volumes of a node, and limits their large checkpoints."""
        self._turns = turns
        self._replica = replica
        self._clock = clock
        self._nursery = nursery
        self._builder = builder
        self._throttle = CommitThrottle()
        self._building = False
        self._in_use_at = 0.0  # when a tick last found an open session

    def tick(self, now: float) -> None:
        """Begin a checkpoint if one is due."""
        term = self._replica.term
        if term is None or not self._replica.journal.is_leader:
            return
        if term.core.deletion is None and term.core.sessions:
            self._in_use_at = now
        if not self._building and now >= self.next_tick():
            self._building = True
            self._nursery.start_soon(self._take_turn, term)

    def next_tick(self) -> float:
        """The monotonic time at which a checkpoint is due, or `inf`.

        Only a chosen entry or a new term can bring that time forward.
        """
        replica = self._replica
        tail = self._replica.tail
        if replica.term is None or not tail.uncovered:
            return inf
        core = replica.term.core
        has_uncovered_mark = core.marked > core.covered
        if (
            has_uncovered_mark
            or tail.uncovered_bytes >= checkpoint_bytes(core)
            or core.window_names > WINDOW_NAMES
            or replica.thin_parts > THIN_PARTS
        ):
            return self._throttle.retry_at
        at = replica.checkpoint_at + CHECKPOINT_AGE
        if tail.uncovered_bytes >= REST_BYTES:
            at = min(at, max(self._in_use_at, replica.control_entry_at) + REST_AFTER)
        return max(at, self._throttle.retry_at)

    async def _next_entries(self, core: LeaderCore) -> tuple[int, int, list[bytes]]:
        """Read the entries for the next checkpoint: (last seq, total bytes, DATA entries).

        They end at the first MARK, because the state at a MARK must get a tree of its own.
        MARK shares its kind with CLOSE, and only a MARK carries a GC cycle.
        """
        upto = core.covered
        size = 0
        data = []
        most = checkpoint_bytes(core)
        while upto < core.seq and size < most:
            for seq, entry in self._replica.journal.entries(upto, READ_BYTES):
                upto = seq
                size += len(entry)
                kind = kind_of(entry)
                if kind == entries.DATA:
                    data.append(entry)
                elif kind == entries.CLOSE and isinstance(unpack_entry(entry), MarkEntry):
                    return upto, size, data
            await trio.lowlevel.checkpoint()  # reading may touch the disk
        return upto, size, data

    async def _take_turn(self, term: LeaderTerm) -> None:
        large = self._replica.tail.uncovered_bytes > LARGE_BYTES
        try:
            async with self._turns if large and self._turns else nullcontext():
                if not term.ended:
                    await self._checkpoint(term)
        finally:
            self._building = False
        self.tick(self._clock.monotonic())  # the next may be due already

    async def _checkpoint(self, term: LeaderTerm) -> None:
        """Build a tree and record it. A concurrent checkpoint by another leader is harmless."""
        core = term.core
        throttle = self._throttle
        name = self._replica.volume.hex()
        began = self._clock.monotonic()
        gc_cycle = core.gc_cycle
        try:
            covered = core.covered
            upto, size, data = await self._next_entries(core)
            if core.covered != covered:
                return  # a rollback replaced the tree to which these entries belong
            root = core.root
            tree_bytes = core.tree_bytes
            salt = core.params.get("salt", b"")
            with deferring_jobs(unless=lambda: self._is_build_due(core, began)) as deferral:
                if data:
                    root, tree_bytes = await self._builder(root, salt, data)
            if not term.ended:
                await term.execute(Checkpoint(upto, root, tree_bytes, gc_cycle))
            took = self._clock.monotonic() - began
            throttle.checkpoint_done(size, took - deferral.paused)
            left = self._replica.tail.uncovered_bytes
            log.info(
                "volume %s: %d bytes checkpointed in %.2f s, %d remaining", name, size, took, left
            )
        except DfsError as e:
            pause = throttle.checkpoint_failed(self._clock.monotonic())
            log.warning("volume %s: no checkpoint, next try in %.0f s: %s", name, pause, e)

    def _is_build_due(self, core: LeaderCore, began: float) -> bool:
        """Whether the running build is falling behind, or another volume or a MARK awaits it."""
        uncovered, limit = self._backlog(core)
        if uncovered > BEHIND * limit or self._replica.thin_parts > BEHIND * THIN_PARTS:
            return True
        if self._turns and self._turns.statistics().tasks_waiting:
            return True
        return core.marked > core.covered and self._clock.monotonic() >= began + REQUEST_GRACE

    def unthrottled(self, core: LeaderCore) -> bool:
        """Whether commits may proceed without a delay."""
        return self._throttle.unthrottled(*self._backlog(core))

    def _backlog(self, core: LeaderCore) -> tuple[int, int]:
        """Return (uncovered bytes, the bytes of such entries that trigger a checkpoint).

        Deletions take little journal but much memory, so for them `WINDOW_NAMES` is the trigger.
        """
        uncovered = self._replica.tail.uncovered_bytes
        limit = checkpoint_bytes(core)
        if self._building and (names := core.window_names) > WINDOW_NAMES:
            limit = min(limit, 1 + uncovered * WINDOW_NAMES // names)
        return uncovered, limit

    async def throttle(self, size: int) -> None:
        """Delay a commit of `size` bytes for a bounded time, so that checkpoints can catch up.

        The leader and every session keep the uncovered entries in memory. Builds run at a low
        priority, so on a busy machine commits could outrun them indefinitely.
        """
        began = self._clock.monotonic()
        throttle = self._throttle
        while (term := self._replica.term) is not None:
            uncovered, limit = self._backlog(term.core)
            waited = self._clock.monotonic() - began
            wanted = (
                MAX_DELAY
                if throttle.stalled(uncovered, limit)
                else throttle.delay(size, uncovered, limit)
            )
            if waited >= min(wanted, MAX_DELAY):
                return
            await trio.sleep(min(max(POLL[0], wanted - waited), POLL[1]))


def checkpoint_bytes(core: LeaderCore) -> int:
    """The number of journal bytes that triggers a checkpoint, and that one checkpoint covers."""
    return min(max(CHECKPOINT_BYTES, core.tree_bytes // 100), MAX_CHECKPOINT_BYTES)
