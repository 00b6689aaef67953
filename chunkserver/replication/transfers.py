"""The concurrency and the rate of background transfers between chunkservers.

Repair, catch-up and hand-over each keep several chunks in flight, so that the round-trip time does
not limit them. They share one rate limit.

While programs use the server, a worker yields in two ways. It keeps only one large chunk in flight,
so that queues stay short. If a transfer is slow even so, the link or a disk is the bottleneck, and
the worker leaves it to the programs for almost as long as the transfer took. It thus never starves.
Chunks are spread over all servers, so the programs of this server stand for those of its peers.

The rate counts the transfers that the server starts, including all fragments that a rebuild reads.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager

import trio

from dfs.base.clock import Clock
from dfs.base.throttle import BandwidthLimit, Tranquility
from dfs.daemon.workers import Worker
from dfs.env import Env
from dfs.errors import DfsError

IN_FLIGHT = 8  # chunks per worker, which bounds its buffers at 32 MiB
AUTO_RATE = 128 << 20  # bytes/s without a backlog, unless the operator has set a rate
SLOW_TRANSFER = 2.5  # seconds; a quarter of a request's timeout
CONTENDED_BYTES = 4 << 20  # in flight per worker while programs are active
QUICK_TRANSFER = 0.1  # seconds; programs get a turn for the time that a transfer takes beyond it
MAX_TURN = 20.0  # seconds; a paused process must not yield for as long as it was paused
RECHECK = 1.0  # seconds after which a waiting transfer notices a new rate
BURST = 0.25  # seconds of unused rate that can be saved up


async def for_each[T](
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

    def __init__(
        self, clock: Clock, setting: Callable[[], float], contended: Callable[[], bool] = bool
    ) -> None:
        """`setting` returns bytes per second, or 0 for a rate that grows with the backlog.

        `contended` says whether programs use the server.
        """
        self._contended = contended
        self._clock = clock
        self._setting = setting
        self._auto = BandwidthLimit(AUTO_RATE)
        self._debt = 0.0
        self._updated = float("-inf")
        self._queue = trio.Lock()  # fair, so that no worker starves

    def must_yield(self) -> bool:
        """Whether programs go first now. An operator who raises the rate puts repairs first."""
        return self._contended() and self._setting() <= AUTO_RATE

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


class _YieldingGate:
    """Holds back the transfers of one worker while programs are active."""

    def __init__(self, clock: Clock, contended: Callable[[], bool]) -> None:
        self._clock = clock
        self._contended = contended
        self._in_flight = 0  # bytes
        self._closed_until = float("-inf")
        self._queue = trio.Lock()  # fair, so that small chunks do not keep a large one out
        self._left = trio.Event()

    async def enter(self, size: int) -> None:
        if self._contended():
            async with self._queue:
                while self._contended() and (delay := self._delay(size)) > 0:
                    self._left = trio.Event()
                    with trio.move_on_after(min(delay, RECHECK)):
                        await self._left.wait()
        self._in_flight += size

    def leave(self, size: int) -> None:
        self._in_flight -= size
        self._left.set()

    def close_for(self, seconds: float) -> None:
        until = self._clock.monotonic() + min(seconds, MAX_TURN)
        self._closed_until = max(self._closed_until, until)

    def _delay(self, size: int) -> float:
        if self._in_flight and self._in_flight + size > CONTENDED_BYTES:
            return RECHECK
        return round(self._closed_until - self._clock.monotonic(), 3)  # timers are no more precise


class TransferWorker(Worker):
    """A worker that moves chunks between servers, each inside a `transfer` block."""

    def __init__(self, env: Env, rate: RepairRate, interval: float, *, first: float) -> None:
        super().__init__(env, interval, first=first)
        self.tranquility = Tranquility(0)  # the rate is the only throttle
        self._rate = rate
        self._window = trio.CapacityLimiter(IN_FLIGHT)
        self._gate = _YieldingGate(env.clock, rate.must_yield)

    @asynccontextmanager
    async def transfer(self, size: int, backlog: float = 0) -> AsyncIterator[None]:
        """Wait until programs, the rate and the operator allow a transfer of `size` bytes.

        A size of 0 is unknown. A slow transfer halves the window. Requests that wait for the same
        slow disk would otherwise all time out, although each of them could succeed alone.
        """
        window = self._window
        clock = self._env.clock
        expected = size or CONTENDED_BYTES // 2
        async with window:
            await self._rate.admit(size, backlog)
            await self._gate.enter(expected)
            try:
                await self.rest()
                began = clock.monotonic()
                try:
                    yield
                finally:
                    took = clock.monotonic() - began
                    if took > SLOW_TRANSFER:
                        window.total_tokens = max(1, window.total_tokens // 2)
            finally:
                self._gate.leave(expected)
            # A failure does not get here. It can be quick, or have waited without using the link.
            if took > QUICK_TRANSFER:
                self._gate.close_for(took - QUICK_TRANSFER)
            if took <= SLOW_TRANSFER:
                window.total_tokens = min(IN_FLIGHT, window.total_tokens + 1)
