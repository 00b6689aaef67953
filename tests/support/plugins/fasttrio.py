"""Shortcuts that make trio cheaper on a virtual clock, without changing the schedule of any seed.

Trio's bookkeeping takes about a third of the CPU time of a simulation.  The shortcuts use private
parts of the trio version in `requirements.lock`, so `dfs sim` runs without them.
`tests/unit/test_fasttrio.py` compares the schedules with and without them.
"""

from math import inf

import trio
from trio._core._instrumentation import Instruments
from trio._core._run import GLOBAL_RUN_CONTEXT
from trio.lowlevel import Abort, wait_task_rescheduled
from trio.testing import MockClock

_sleep = trio.sleep
_start_clock = MockClock.start_clock


class _Hooks(dict):
    """Trio's table of instruments as a real dictionary, because each task step asks it five times."""

    def __init__(self, instruments):
        super().__init__(instruments.data)
        instruments.data = self
        self.call = instruments.call
        self.add_instrument = instruments.add_instrument
        self.remove_instrument = instruments.remove_instrument


def start_clock(clock):
    """Install the shortcuts in a new run, if its clock moves only by jumps."""
    _start_clock(clock)
    if clock.rate:
        return
    runner = GLOBAL_RUN_CONTEXT.runner
    hooks = runner.instruments = _Hooks(runner.instruments)
    deadlines = runner.deadlines

    def jump_to_next_deadline():
        seconds = deadlines.next_deadline() - clock._virtual_base
        if 0 < seconds < inf:
            clock._virtual_base += seconds
            if not hooks["_all"]:  # an instrument could count the pass of the loop that this saves
                deadlines.expire(clock._virtual_base)

    clock.current_time = lambda: clock._virtual_base
    clock._autojump = jump_to_next_deadline


class _Alarm:
    """Takes the place of a cancel scope among trio's deadlines, and wakes one task."""

    __slots__ = ("_registered_deadline", "_task")

    def __init__(self, task, deadline):
        self._task = task
        self._registered_deadline = deadline
        task._runner.deadlines.add(deadline, self)

    def abort(self, _raise_cancel=None):
        self._task._runner.deadlines.remove(self._registered_deadline, self)
        self._registered_deadline = inf
        self._task = None
        return Abort.SUCCEEDED

    def _cancel(self, _reason):
        task = self._task
        self.abort()
        task._runner.reschedule(task)


async def sleep(seconds):
    """Like `trio.sleep`, but without a cancel scope and its exception."""
    task = GLOBAL_RUN_CONTEXT.task
    runner = task._runner
    now = runner.clock.current_time()
    if type(runner.instruments) is not _Hooks or not now < now + seconds < inf:
        await _sleep(seconds)
        return
    await wait_task_rescheduled(_Alarm(task, now + seconds).abort)
    if task._cancel_status.effectively_cancelled:  # between the alarm and this step
        raise trio.Cancelled._create(source="deadline")


def install(patch):
    """Switch the shortcuts on until `patch`, a `pytest.MonkeyPatch`, is undone."""
    if issubclass(Instruments, dict):  # The test of the lowest versions has such an older trio.
        return
    patch.setattr(MockClock, "start_clock", start_clock)
    patch.setattr(trio, "sleep", sleep)
