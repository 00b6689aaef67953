"""Dropping the pages of a write(2) while its WRITE is still unanswered.

If the last of those pages was not valid and is written only in part, the kernel keeps it locked
until the reply. Its invalidation then cannot complete, but need not either: the page stays invalid.
The request does not say which case it is. The mount therefore invalidates in a thread, and waits
until that thread has either finished or blocked in the kernel on the last page.
"""

import logging
import mmap
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path

import trio

from dfs.fuse import notifications

log = logging.getLogger(__name__)

POLL = 0.0005  # seconds between the looks at the thread
TIMEOUT = 1.0  # seconds; a page can be locked by a READ that waits for a worker or the cluster
BLIND_WAIT = 0.01  # seconds after which the thread counts as blocked if /proc does not show it


class PageDrop:
    """One invalidation of a file's pages from the start of a pending write."""

    def __init__(
        self, device: int, ino: int, start: int, end: int, *, keeps_rest: bool = False
    ) -> None:
        """`keeps_rest` spares the pages behind the write."""
        self._device = device
        self._ino = ino
        self._start = start
        self._last_page = (end - 1) // mmap.PAGESIZE * mmap.PAGESIZE
        self._last_length = mmap.PAGESIZE if keeps_rest else 0  # 0 means no limit.
        self._status: Path | None = None  # the thread's file in /proc, once it is at the last page
        self._done = trio.Event()

    async def run(self, context: AbstractContextManager[None] | None = None) -> bool:
        """Return True when none of the pages is valid, or False after `TIMEOUT`.

        The thread works within `context`.
        """
        token = trio.lowlevel.current_trio_token()

        def invalidate() -> None:
            with context or nullcontext():
                self._invalidate()

        def finished(_outcome: object) -> None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(self._done.set)

        began = trio.current_time()
        trio.lowlevel.start_thread_soon(invalidate, finished, "drop pages")
        while (waited := trio.current_time() - began) < TIMEOUT:
            with trio.move_on_after(max(POLL, waited / 8)):
                await self._done.wait()
            if self._done.is_set() or self._is_blocked(waited):
                return True
        return False

    def _invalidate(self) -> None:
        status = Path("/proc/thread-self")
        with suppress(OSError):
            status = Path("/proc") / status.readlink()
        try:
            if self._start < self._last_page:
                length = self._last_page - self._start
                notifications.invalidate_pages(self._device, self._ino, self._start, length)
            self._status = status / "stat"
            notifications.invalidate_pages(
                self._device, self._ino, self._last_page, self._last_length
            )
        except OSError as e:  # ENOENT: the kernel does not know it; ENODEV: unmounted
            log.debug("pages of inode %x: %s", self._ino, e)

    def _is_blocked(self, waited: float) -> bool:
        if self._status is None:
            return False
        try:
            state = self._status.read_bytes().rpartition(b")")[2].split()[0]
        except OSError:
            return waited >= BLIND_WAIT
        return state == b"D"  # an uninterruptible sleep, as in the wait for a page's lock
