"""The concurrency and the rate of background transfers between chunkservers.

Repair, catch-up and hand-over each keep several chunks in flight, so that the round-trip time does
not limit them. They share one rate limit.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from typing import TypeVar

import trio

from dfs.base.clock import Clock
from dfs.base.throttle import BandwidthLimit, Tranquility
from dfs.daemon.workers import Worker
from dfs.env import Env
from dfs.errors import DfsError

T = TypeVar("T")

IN_FLIGHT = 8  # chunks per worker, which bounds its buffers at 32 MiB
AUTO_RATE = 128 << 20  # bytes/s without a backlog, unless the operator has set a rate
SLOW_TRANSFER = 2.5  # seconds; a quarter of a request's timeout
RECHECK = 1.0  # seconds after which a waiting transfer notices a new rate
BURST = 0.25  # seconds of unused rate that can be saved up


async def for_each(
    items: Collection[T], handle: Callable[[T], Awaitable[object]], width: int = IN_FLIGHT
) -> None:
    """Handle the items, `width` at a time, and return when no call is in progress.

    After a `DfsError`, no further item is started, and the first error is raised in the end.
    """
    remaining = iter(items)
    errors: list[DfsError] = []

    async def lane() -> None:
        try:
            for item in remaining:
                if errors:
                    return
                await handle(item)
        except DfsError as e:
            errors.append(e)

    if len(items) <= 1:
        await lane()
    else:
        async with trio.open_nursery() as nursery:
            for _ in range(min(width, len(items))):
                nursery.start_soon(lane)
    if errors:
        raise errors[0]


class RepairRate:
    """A token bucket for all background transfers that one chunkserver starts.

    The debt is kept in bytes rather than seconds, so a new rate also applies to waiting transfers.
    """

    def __init__(self, clock: Clock, setting: Callable[[], float]) -> None:
        """`setting` returns bytes per second, or 0 for a rate that grows with the backlog."""
        self._clock = clock
        self._setting = setting
        self._auto = BandwidthLimit(AUTO_RATE)
        self._debt = 0.0
        self._updated = float("-inf")
        self._queue = trio.Lock()  # fair, so that no worker starves

    def charge(self, size: int) -> None:
        """Count bytes whose number was not known in advance."""
        self._debt += size

    async def admit(self, size: int, backlog: float) -> None:
        """Wait until earlier transfers are paid for, and count `size` bytes."""
        if self._queue.locked() or self._delay(backlog):
            async with self._queue:
                while delay := self._delay(backlog):  # noqa: ASYNC110  # it waits for time to pass
                    await trio.sleep(min(delay, RECHECK))
        self.charge(size)

    def _delay(self, backlog: float) -> float:
        rate = self._setting() or self._auto.current(backlog)
        now = self._clock.monotonic()
        self._debt = max(self._debt - (now - self._updated) * rate, -BURST * rate)
        self._updated = now
        delay = self._debt / rate
        return delay if delay > 0.001 else 0.0  # timers are no more precise


class TransferWorker(Worker):
    """A worker that moves chunks between servers, each inside a `transfer` block."""

    def __init__(self, env: Env, rate: RepairRate, interval: float, *, first: float) -> None:
        super().__init__(env, interval, first=first)
        self.tranquility = Tranquility(0)  # the rate is the only throttle
        self._rate = rate
        self._window = trio.CapacityLimiter(IN_FLIGHT)

    @asynccontextmanager
    async def transfer(self, size: int, backlog: float = 0) -> AsyncIterator[None]:
        """Wait until the window, the rate and the operator allow a transfer of `size` bytes.

        A slow transfer halves the window. On a slow link, chunks that share the bandwidth would
        otherwise all time out, although each of them could arrive alone.
        """
        window = self._window
        clock = self._env.clock
        async with window:
            await self._rate.admit(size, backlog)
            await self.rest()
            began = clock.monotonic()
            try:
                yield
            finally:
                if slow := clock.monotonic() - began > SLOW_TRANSFER:
                    window.total_tokens = max(1, window.total_tokens // 2)
            if not slow:  # and only after a success, because failures can be quick
                window.total_tokens = min(IN_FLIGHT, window.total_tokens + 1)
