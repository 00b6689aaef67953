"""The `Clock` protocol and its real implementation. Clocks are passed in, so tests control time."""

import time
from collections.abc import Callable
from typing import Protocol

import trio


class Clock(Protocol):
    """A source of monotonic and wall-clock time."""

    def monotonic(self) -> float:
        """Seconds on a clock that never goes back; only differences mean anything."""
        ...

    def elapsed_ns(self) -> int:
        """Monotonic nanoseconds that include the time for which the machine was suspended."""
        ...

    def time_ns(self) -> int:
        """Wall-clock nanoseconds since the epoch; the value may jump or be wrong."""
        ...


def current_clock() -> Callable[[], float]:
    """Return `trio.current_time`, or inside a trio run an equivalent that is three times faster."""
    try:
        return trio.lowlevel.current_clock().current_time
    except RuntimeError:  # not in a run yet
        return trio.current_time


class SystemClock:
    """The machine's clocks; `monotonic` is trio's, so that it follows a test's `MockClock`.

    An instance that is created inside a trio run is valid only in that run.
    """

    __slots__ = ("monotonic",)

    def __init__(self) -> None:
        self.monotonic = current_clock()

    def elapsed_ns(self) -> int:
        """See `Clock.elapsed_ns`; must be called inside a trio run."""
        suspended = -time.monotonic_ns() + time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        return int(trio.current_time() * 1e9) + suspended

    def time_ns(self) -> int:
        """See `Clock.time_ns`."""
        return time.time_ns()
