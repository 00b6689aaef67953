"""Committing at once when the mount falls idle, if it has no sync barrier.

The kernel then returns from `sync` and `syncfs` without a request. All that the mount can notice is
that the requests have stopped. It then stops waiting for further changes to join the commit.

A busy program also pauses, and a commit in each pause would multiply the commits. So a commit that
is followed by more changes doubles the silence that the next one needs, and that *penalty* wears
off slowly. The extra commits of any workload are thereby limited to one per `_IdleTimer.recovery`.
"""

import logging
from collections.abc import Awaitable, Callable
from math import inf

import trio

from dfs.base.clock import current_clock
from dfs.client.data.writing.writeback import MAX_AGE
from dfs.client.filesystem import FileSystem
from dfs.client.session.commit.write_lease import LINGER
from dfs.errors import DfsError

log = logging.getLogger(__name__)

SILENCE = 0.002  # seconds without a request after which closed files and names are made durable
DATA_SILENCE = 0.01  # the same for the writes of open files, whose early commit can split a chunk
RECOVERY = 10  # the time in which one doubling wears off, as a multiple of the usual delay


class _IdleTimer:
    """The wait for silence before one kind of change is committed."""

    def __init__(self, silence: float, usual_delay: float, under_way: Callable[[], bool]) -> None:
        """`usual_delay` is the time after which the change would be committed anyway.

        `under_way` returns whether the commit has already begun, as in each `fsync`.
        """
        self._under_way = under_way
        self.recovery = RECOVERY * usual_delay
        self.restart_at = -inf  # Earlier requests leave the deadline alone, which saves CPU time.
        self._silence = silence
        self._usual_delay = usual_delay
        self._penalty_until = -inf
        self._committed_at = -inf
        self._scope = trio.CancelScope()

    def restart(self, now: float) -> None:
        """Begin the wait anew after a request."""
        if self._under_way():
            return
        if now < self._committed_at + self._usual_delay:  # One commit could have served both.
            self._penalty_until = max(self._penalty_until, now) + self.recovery
        self._committed_at = -inf
        doublings = max(0.0, self._penalty_until - now) / self.recovery
        silence = self._silence * 2**doublings
        self._scope.deadline = now + silence
        self.restart_at = now + silence / 2

    async def run(self, commit: Callable[[], Awaitable[bool]]) -> None:
        """Call `commit` after each silence. It returns whether it had anything to do."""
        while True:
            with self._scope:
                await trio.sleep_forever()
            self._scope = trio.CancelScope()
            self._committed_at = trio.current_time()
            try:
                if not await commit():
                    self._committed_at = -inf
            except DfsError as e:  # The changes stay pending, and their files report the error.
                log.debug("the commit of an idle mount failed: %s", e)


class IdleCommits:
    """Makes the changes of a mount durable when no requests arrive."""

    def __init__(self, fs: FileSystem) -> None:
        self._fs = fs
        self._session = fs.session
        self._dirty = fs.files.dirty
        self._operations = _IdleTimer(SILENCE, LINGER, fs.session.is_syncing)
        self._data = _IdleTimer(DATA_SILENCE, MAX_AGE, lambda: False)
        self._needed = not fs.read_only
        self._now = current_clock()

    def disable(self) -> None:
        """Note that sync(2) and syncfs(2) wait for the mount."""
        self._needed = False

    def after_reply(self) -> None:
        """Note that a request was answered."""
        if not self._needed:
            return
        now = self._now()
        if now >= self._operations.restart_at and self._session.volatile_operations:
            self._operations.restart(now)
        if now >= self._data.restart_at and self._dirty.files:
            self._data.restart(now)

    async def run(self) -> None:
        """Commit whenever the mount falls idle, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._operations.run, self._sync_operations)
            nursery.start_soon(self._data.run, self._commit_data)

    async def _sync_operations(self) -> bool:
        if not self._session.volatile_operations:
            return False
        if self._session.oplocks.waiting:
            return False  # A program waits for the leader. The reply to it restarts the timer.
        await self._session.sync()
        return True

    async def _commit_data(self) -> bool:
        # A removed file does not outlive a crash, and a failed commit has its own schedule.
        files = [f for f in self._dirty.files.values() if not f.orphan and f.failures.error is None]
        if not files:
            return False
        await self._fs.files.writeback.commit_each(files)
        await self._sync_operations()
        return True
