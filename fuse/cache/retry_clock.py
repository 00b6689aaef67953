"""The clock by which the mount stops expecting the kernel's retry after an ESTALE.

The kernel retries at once, but the retry consists of several requests. Each of them can wait for
the cluster, or for a paused mount process, without any limit. If the mount had forgotten the retry
by then, it could answer with a second ESTALE, which reaches the program.
"""

from collections.abc import Callable
from math import inf

import trio

TICK = 1.0  # seconds


class RetryClock:
    """Trio's clock, without the time in which requests are held up while `run` is active."""

    def __init__(self) -> None:
        self._skipped = 0.0
        self._stops_at = inf  # on trio's clock; each tick moves it, so a pause stops this clock
        self._last_deadline = -inf
        self._has_deadline = trio.Event()

    def now(self) -> float:
        """Return the time in seconds."""
        return min(trio.current_time(), self._stops_at) - self._skipped

    def deadline(self, seconds: float) -> float:
        """Return the time that is so many seconds from now."""
        deadline = self.now() + seconds
        self._last_deadline = max(self._last_deadline, deadline)
        self._has_deadline.set()
        return deadline

    async def run(self, is_held_up: Callable[[], bool]) -> None:
        """Tick whenever a deadline lies ahead, until cancelled."""
        while True:
            await self._has_deadline.wait()
            while self.now() < self._last_deadline:
                self._stops_at = trio.current_time() + (0.0 if is_held_up() else 2 * TICK)
                await trio.sleep(TICK)
                self._skipped += max(0.0, trio.current_time() - self._stops_at)
                self._stops_at = inf
            self._has_deadline = trio.Event()
