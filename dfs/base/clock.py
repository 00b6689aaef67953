"""Clocks as values: whoever needs the time takes a `Clock`, so that tests own it."""

import time
from collections.abc import Callable
from typing import Protocol

import trio


class Clock(Protocol):
    """Source of time."""

    def monotonic(self) -> float:
        """Seconds on a clock that never goes back; only differences mean anything."""
        ...

    def elapsed_ns(self) -> int:
        """Nanoseconds on a clock like `monotonic`, which goes on while the machine is suspended."""
        ...

    def time_ns(self) -> int:
        """Nanoseconds since the epoch, as wall clocks tell them: may jump, or be wrong."""
        ...


def current_clock() -> Callable[[], float]:
    """`trio.current_time`; made in the run that it is for, it costs a third."""
    try:
        return trio.lowlevel.current_clock().current_time
    except RuntimeError:  # not in a run yet
        return trio.current_time


class SystemClock:
    """The machine's clocks; `monotonic` is trio's, so that it follows a test's `MockClock`.

    Made inside a trio run, it is for that one.
    """

    __slots__ = ("monotonic",)

    def __init__(self) -> None:
        """See `Clock.monotonic`; that must be called inside a trio run."""
        self.monotonic = current_clock()

    def elapsed_ns(self) -> int:
        """See `Clock.elapsed_ns`; must be called inside a trio run."""
        suspended = -time.monotonic_ns() + time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        return int(trio.current_time() * 1e9) + suspended

    def time_ns(self) -> int:
        """See `Clock.time_ns`."""
        return time.time_ns()
