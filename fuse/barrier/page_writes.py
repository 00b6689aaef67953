"""The wait for the dirty pages of mappings and of the writeback cache.

syncfs(2) starts their write-back, but most kernels do not wait for a FUSE file system's replies. So
these WRITE requests can still be queued when the barrier's block arrives. The kernel sends them in
order, and only a few at a time: each reply releases the next one.
"""

import os
from collections.abc import Awaitable, Callable
from mmap import PAGESIZE
from pathlib import Path

import trio

POLL = 0.005  # seconds
_COUNTER_ERROR = 256  # pages by which each CPU's share of the kernel's counters can lag


def _pages_under_writeback() -> int:
    """Return an upper bound for the pages that the machine is writing now."""
    counters = dict(map(str.split, Path("/proc/vmstat").read_text().splitlines()))
    pages = int(counters["nr_writeback"]) + int(counters.get("nr_writeback_temp", 0))
    return pages + _COUNTER_ERROR * (os.cpu_count() or 1)


class PageWrites:
    """The WRITE requests with which the kernel writes dirty pages back."""

    def __init__(self, in_kernel: Callable[[], int] = _pages_under_writeback) -> None:
        self._in_kernel = in_kernel
        self._received = 0  # pages
        self._running: set[int] = set()  # the value of `_received` before each running request

    async def serve[T](self, size: int, handler: Awaitable[T]) -> T:
        """Await the handler of a request with `size` bytes."""
        first = self._received
        self._received += size // PAGESIZE + (size % PAGESIZE > 0 or not size)
        self._running.add(first)
        try:
            return await handler
        finally:
            self._running.remove(first)

    async def wait(self, wait_taken: Callable[[], Awaitable[None]]) -> None:
        """Wait for the pages that the kernel is writing now, even if more keep following.

        `wait_taken` returns when the mount has read the requests that the kernel has released.
        """
        last = None
        while True:
            before = self._received
            while self._running and min(self._running) < before:  # noqa: ASYNC110 - it is rare
                await trio.sleep(POLL)
            await wait_taken()
            if self._received == before or (last is not None and before >= last):
                return
            if last is None:
                last = self._received + self._in_kernel()
