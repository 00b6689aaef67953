"""One timer heap per endpoint, served by one task.

A trio cancel scope per request costs 7 us, and a heap entry 0.5 us. Most timers are cancelled
early, so cancelling only marks the entry, and the heap is rebuilt once half of it is dead.

The *alarm* is the time until which the task sleeps.
Cancelling the earliest timer also moves the task's alarm, which avoids a useless wake-up. That
costs 5 us, so it is done at most `_ALARMS` times a second. Beyond that rate the alarm stays where
it is, until a later cancellation finds it about to ring and postpones it.
"""

from collections.abc import Callable
from heapq import heapify, heappop, heappush
from math import inf
from typing import Any

import trio

from dfs.base.clock import current_clock

# [when, serial, function or None once cancelled or fired, arguments]; compared by (when, serial)
Timer = list[Any]
_WHEN, _FUNCTION, _ARGUMENTS = 0, 2, 3  # positions in a `Timer`
_MIN_DEAD = 512  # cancelled timers up to which the heap is not rebuilt
_ALARMS = 100  # a second, on average
_BURST = 0.1  # seconds' worth of them at once
_IMMINENT = 0.005  # seconds before a useless alarm from which it is postponed


class Timers:
    """Calls functions at given trio times, in order of (time, registration)."""

    __slots__ = ("_alarm", "_dead", "_heap", "_next", "_now", "_ready", "_scope", "_serial")

    def __init__(self) -> None:
        self._heap: list[Timer] = []
        self._ready: list[tuple[Callable[..., object], tuple[object, ...]]] = []
        self._now = trio.current_time
        self._serial = 0
        self._dead = 0
        self._next = -inf  # when the alarm may be set anew for a cancelled timer
        self._scope: trio.CancelScope | None = None  # its deadline is the alarm
        self._alarm = -inf  # that deadline, which costs a call to ask for; -inf: there is no scope

    def at[*Ts](self, when: float, fn: Callable[[*Ts], object], *args: *Ts) -> Timer:
        """Call `fn(*args)` from the timer task once trio's clock reaches `when`."""
        self._serial = serial = self._serial + 1
        timer: Timer = [when, serial, fn, args]
        heappush(self._heap, timer)
        if when < self._alarm and self._scope is not None:
            self._scope.deadline = self._alarm = when
        return timer

    def soon[*Ts](self, fn: Callable[[*Ts], object], *args: *Ts) -> None:
        """Call `fn(*args)` from the timer task at its next turn; never inline."""
        self._ready.append((fn, args))
        if self._scope is not None:
            self._scope.cancel()

    def cancel(self, timer: Timer, now: float | None = None) -> None:
        """Forget a timer; fine if it fired already. A caller that knows the time passes it."""
        if timer[_FUNCTION] is None:
            return
        timer[_FUNCTION] = None
        timer[_ARGUMENTS] = ()
        self._dead = dead = self._dead + 1
        if dead > _MIN_DEAD and dead * 2 > len(self._heap):
            self._heap = [t for t in self._heap if t[_FUNCTION] is not None]
            heapify(self._heap)
            self._dead = 0
        scope = self._scope
        if scope is None:
            return
        if timer[_WHEN] <= self._alarm:
            now = self._now()
            # A rate limit: each move of the alarm uses up 1 / _ALARMS seconds of credit.
            turn = max(self._next, now - _BURST)
            if turn <= now:
                self._next = turn + 1 / _ALARMS
                scope.deadline = self._alarm = self._first()
        elif now is not None and self._alarm < now + _IMMINENT:
            # The next timer will probably be due after this one, and then leaves the alarm alone.
            alarm = min(self._first(), timer[_WHEN])
            if alarm > self._alarm:
                scope.deadline = self._alarm = alarm

    def _first(self) -> float:
        """When the first live timer is due; forgets the dead ones before it."""
        heap = self._heap
        while heap and heap[0][_FUNCTION] is None:
            heappop(heap)
            self._dead -= 1
        return heap[0][_WHEN] if heap else inf

    def __len__(self) -> int:
        return len(self._heap) - self._dead + len(self._ready)

    async def run(self) -> None:
        """Serve until cancelled; what a function raises ends it."""
        self._now = current_clock()
        while True:
            # Only what was ready before this turn: one that calls `soon` cannot starve others.
            ready = self._ready
            self._ready = []
            for fn, args in ready:
                fn(*args)
            now = self._now()
            # `cancel` may replace the heap while a function runs, hence no local alias.
            while self._heap and self._heap[0][_WHEN] <= now:
                timer = heappop(self._heap)
                due = timer[_FUNCTION]
                if due is None:
                    self._dead -= 1
                else:
                    timer[_FUNCTION] = None
                    due(*timer[_ARGUMENTS])
            if self._ready:
                await trio.lowlevel.checkpoint()
                continue
            with trio.CancelScope(deadline=self._first()) as scope:
                self._scope, self._alarm = scope, scope.deadline
                try:
                    await trio.sleep_forever()
                finally:
                    self._scope, self._alarm = None, -inf
