"""Drops the pages of many files, although requests may keep some of those pages locked.

A *sweep* is one invalidation from an offset to the end of a file. The kernel drops the pages in
order, and waits at a locked one. Each sweep therefore has a thread, and holds up no other sweep.
"""

import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

import trio

from dfs.fuse import notifications

log = logging.getLogger(__name__)

HEAD_START = 0.02  # seconds after which the next sweep begins beside an unfinished one


class SweepStart(NamedTuple):
    """The place where a sweep begins."""

    ino: int
    offset: int = 0


class PageSweeps:
    """The unfinished sweeps of a mount. Their threads keep the FUSE device open."""

    def __init__(self) -> None:
        self._running: dict[SweepStart, trio.Event] = {}

    async def begin(self, device: int, starts: Iterable[SweepStart]) -> None:
        """Begin a sweep at each place, unless an earlier one from there is unfinished."""
        for start in starts:
            if start not in self._running:
                with trio.move_on_after(HEAD_START):
                    await self._start_thread(device, start).wait()

    async def wait(self) -> None:
        """Wait until all sweeps have finished."""
        while self._running:
            await next(iter(self._running.values())).wait()

    def _start_thread(self, device: int, start: SweepStart) -> trio.Event:
        token = trio.lowlevel.current_trio_token()

        def sweep() -> None:
            try:
                notifications.invalidate_pages(device, start.ino, start.offset)
            except OSError as e:  # ENOENT: the kernel does not know it; ENODEV: unmounted
                log.debug("pages of inode %x: %s", start.ino, e)

        def finished(_outcome: object) -> None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(lambda: self._running.pop(start).set())

        trio.lowlevel.start_thread_soon(sweep, finished, "sweep pages")
        self._running[start] = trio.Event()
        return self._running[start]
