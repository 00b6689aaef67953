"""Group commit: one fdatasync serves all waiting callers (DeWitt et al., SIGMOD 1984).

The first caller runs the sync. The running sync may not cover the writes of later callers, so they
wait, and the first of them runs the next sync for all. There is no task and no timer: a single
caller never waits, and under load a batch is whatever arrived during one sync.

A failed sync fails all waiters and all later calls, because the kernel no longer knows what reached
the disk (see `dfs.disk.real`).
"""

from collections.abc import Callable
from typing import Protocol

import outcome
import trio

from dfs.env import Disk
from dfs.errors import DfsError, StoreFailed

# A sync of more bytes than this never runs inline, because it would block the event loop for
# milliseconds. Its duration is also not used to predict small syncs.
BULK = 128 << 10


class Syncable(Protocol):
    """A `dfs.env.DiskFile`, or an object that syncs several files with one call."""

    def fdatasync(self) -> None:
        """Make all writes so far survive power loss."""
        ...


class GroupSync:
    """Syncs one file for many concurrent callers.

    `file` can be a function, which is called at the start of each sync. Code that switches to a new
    file must then sync the old one itself, because callers that wrote to it may still be waiting.
    """

    __slots__ = (
        "_calls", "_disk", "_file", "_running", "_syncs", "_unsynced", "_waiting", "failed",
    )  # fmt: skip

    def __init__(
        self,
        disk: Disk,
        file: Syncable | Callable[[], Syncable],
        unsynced: Callable[[], int] | None = None,
    ) -> None:
        """Sync `file` through `disk.sync`; `unsynced` tells how many bytes that would cover now."""
        self._unsynced = unsynced
        self._disk = disk
        self._file = file
        self._running = False
        self._waiting: dict[trio.lowlevel.Task, None] = {}
        self._calls = 0
        self._syncs = 0
        self.failed: StoreFailed | None = None

    async def sync(self, *, turn: bool = True) -> None:
        """Return when everything written before the call is durable; raises `StoreFailed`.

        `turn` is as for `dfs.env.Disk.sync`. Only the wait for another caller's sync can be
        cancelled, and the durability of the cancelled caller's writes is then unknown.
        """
        if self.failed is not None:
            raise self._earlier_failure()
        self._calls += 1
        if self._running:
            task = trio.lowlevel.current_task()
            waiting = self._waiting  # stays the same object when a leader takes it
            waiting[task] = None

            def abort(_raise_cancel: object) -> trio.lowlevel.Abort:
                del waiting[task]
                return trio.lowlevel.Abort.SUCCEEDED

            if not await trio.lowlevel.wait_task_rescheduled(abort):
                return
        self._running = True
        followers = self._waiting
        self._waiting = {}
        try:
            file = self._file() if callable(self._file) else self._file
            self._syncs += 1
            if self._unsynced is not None and self._unsynced() > BULK:
                await self._disk.run(file.fdatasync)
            else:
                await self._disk.sync(file.fdatasync, turn=turn)
        except BaseException as e:
            self._fail(e, followers)
            if isinstance(e, DfsError) or not isinstance(e, Exception):
                raise
            raise self._earlier_failure() from e
        for follower in followers:
            trio.lowlevel.reschedule(follower, outcome.Value(False))
        if self._waiting:
            leader = next(iter(self._waiting))
            del self._waiting[leader]
            trio.lowlevel.reschedule(leader, outcome.Value(True))
        else:
            self._running = False

    def _fail(self, error: BaseException, followers: dict[trio.lowlevel.Task, None]) -> None:
        text = f"{error}" if isinstance(error, DfsError) else f"{type(error).__name__}: {error}"
        self.failed = StoreFailed(text)
        self._running = False
        waiters = [*followers, *self._waiting]
        self._waiting = {}
        for task in waiters:
            trio.lowlevel.reschedule(task, outcome.Error(self._earlier_failure()))

    def _earlier_failure(self) -> StoreFailed:
        # Each caller gets a new instance, because a shared one would accumulate all tracebacks.
        return StoreFailed(f"an earlier sync failed: {self.failed}")

    def statistics(self) -> dict[str, int]:
        """Calls, syncs they took, callers that wait for the next one."""
        return {"calls": self._calls, "syncs": self._syncs, "waiting": len(self._waiting)}
