"""The wait behind sync(2), syncfs(2) and an unmount.

The kernel announces these calls by a WRITE to the barrier's device (`dfs.fuse.barrier.device`), and
some also by SYNCFS. sync(2) cannot report an error, so a hard mount waits out an outage.

An unmount must end, though, and no signal interrupts it. It begins with DESTROY, in which the mount
commits its changes or saves them on the local disk. Its WRITE follows, so the wait of a detached
mount fails after `TIMEOUT`, as does that of a soft mount.
"""

import errno
import logging
from collections.abc import Awaitable, Callable
from math import inf

import trio

from dfs.client.filesystem import FileSystem
from dfs.errors import DfsError, FsError
from dfs.fuse.upload_waits import move_on_unless_uploading

log = logging.getLogger(__name__)

TIMEOUT = 30.0  # seconds without progress
SHORT_TIMEOUT = 1.0  # the same, if an earlier wait has just met the outage
RETRY_PAUSE = 1.0  # seconds between attempts that fail at once, as they can on a soft mount


async def nothing() -> None:
    """Do nothing, in place of a step that a mount does not need."""


class SyncBarrier:
    """Makes all changes durable that the mount has acknowledged."""

    def __init__(
        self,
        fs: FileSystem,
        collect: Callable[[], Awaitable[None]] = nothing,
        is_attached: Callable[[], bool] = lambda: False,
        last_commit: Callable[[], Awaitable[object]] = nothing,
    ) -> None:
        """`collect` returns when the mount has received the pages that the kernel is writing.

        `is_attached` says whether the mount is still in the mount table, if only as a bind mount.
        """
        self._fs = fs
        self._collect = collect
        self._is_attached = is_attached
        self._last_commit = last_commit
        self._failed_at = -inf
        self._failure = trio.Event()  # set from a failed wait until its changes are durable

    def has_changes(self) -> bool:
        """Return whether the mount has changes that are not durable."""
        session = self._fs.session
        in_session = session.has_pending or session.volatile_operations
        return bool(in_session or self._fs.files.errors.uncommitted())

    async def wait(self) -> None:
        """Wait until all earlier changes are durable. Raises `DfsError`."""
        try:
            while True:
                with move_on_unless_uploading(self._timeout(), self._fs.files.uploads) as limit:
                    await self._collect()
                    await self._sync()
                if not limit.cancelled_caught:
                    return
                if not (self._fs.session.hard and self._is_attached()):
                    raise FsError("the cluster does not accept the changes in time", errno.EIO)
        except DfsError as e:
            if not self._failure.is_set():
                log.warning("a sync ends before the changes are durable: %s", e)
            self._failed_at = trio.current_time()
            self._failure.set()
            raise

    async def wait_for_unmount(self) -> None:
        """Wait until all changes are durable, in the cluster or else on the local disk."""
        await self._collect()
        await self._last_commit()

    def _timeout(self) -> float:
        """One system call makes several waits in a row, and a shutdown makes several calls."""
        session = self._fs.session
        is_same_call = trio.current_time() < self._failed_at + SHORT_TIMEOUT
        is_same_outage = self._failure.is_set() and not session.in_touch
        return SHORT_TIMEOUT if is_same_call or is_same_outage else min(TIMEOUT, session.deadline)

    async def _sync(self) -> None:
        session = self._fs.session
        while True:
            try:
                await self._fs.sync()
            except FsError as e:
                is_final = e.errno != errno.EIO or session.has_ended or session.fence_reason
                if is_final or not self.has_changes():
                    raise
                await trio.sleep(RETRY_PAUSE)
            else:
                return

    async def run(self, on_recovery: Callable[[], Awaitable[None]] = nothing) -> None:
        """Call `on_recovery` whenever the changes of a failed wait have become durable."""
        while True:
            await self._failure.wait()
            await trio.sleep(RETRY_PAUSE)
            try:
                await self._sync()
            except DfsError as e:
                log.debug("the changes are still not durable: %s", e)
                await trio.sleep(TIMEOUT)
            else:
                self._failure = trio.Event()
                await on_recovery()
