"""Poller: waiting for busy descriptors without a pass of the scheduler.

A process that answers one small message after the other spends a quarter of its Python calls on
going to sleep in trio and waking up again.  So a task that is about to wait while no other can run
*leads*: it waits in poll(2) itself, for its own descriptor, for those of the few readers that were
busy lately, and for trio's epoll descriptor, which stands for all the rest.  What comes for another
reader it hands to that one's function, whose task sleeps on (Schmidt et al., "Leader/Followers",
PLoP 2000).

The leader goes to sleep in trio, as it would have, as soon as

- a task can run, a deadline is reached, or it is cancelled;
- nothing is ready but trio's descriptor: another socket, a thread that is done, a signal;
- that was ready `STREAK` times in a row beside others.  Followers wait in trio as well, so it may
  only have meant them; but busy connections must not starve the rest.

Nothing depends on a leader.  There is none before `Poller.enable`, which daemons and mounts call:
it needs the real clock, a thread that is trio's alone, and to read three things that trio does not
publish.  Where a version of trio has them elsewhere, that is logged and all wait in trio.
"""

import logging
import select
from collections.abc import Callable
from typing import Any

import trio
from trio.lowlevel import RunVar, Task, current_task, enable_ki_protection, wait_readable

log = logging.getLogger(__name__)

WATCHED = 4  # descriptors that a leader waits for: poll(2) pays for each, every time
STREAK = 4
_LONGEST = 3600.0  # seconds of one poll


class _Reader:
    """A function to be called when its descriptor is readable, until it says no or fails."""

    __slots__ = ("error", "over", "read", "scope")

    def __init__(self, read: Callable[[], bool]) -> None:
        self.read = read
        self.over = False
        self.error: Exception | None = None
        self.scope = trio.CancelScope()

    def step(self) -> None:
        try:
            if self.read():
                return
        except Exception as e:  # raised in the reader's task, whichever this is
            self.error = e
        self.over = True
        self.scope.cancel()


class _Runnable:
    """An instrument that keeps a set of the tasks that can run.

    Trio's queue would not do: it lacks those that are still to come in the present pass.
    """

    def __init__(self, tasks: set[Task]) -> None:
        self.task_scheduled = tasks.add
        self.before_task_step = tasks.discard


class Poller:
    """Of one trio run: see `current_poller`."""

    def __init__(self) -> None:
        """Nobody leads."""
        self._poll = select.poll()
        self._watched: dict[int, _Reader | None] = {}  # oldest first; None: only its task reads it
        self._runnable: set[Task] = set()
        self._epoll = -1  # trio's, once enabled
        self._next_deadline: Callable[[], float]
        self._now = trio.lowlevel.current_clock().current_time
        self._streak = 0

    async def enable(self) -> None:
        """Let tasks lead from now on; call it once."""
        task: Any = current_task()
        try:
            epoll = task._runner.io_manager._epoll.fileno()
            self._next_deadline = task._runner.deadlines.next_deadline
            _ = task._cancel_status.effectively_cancelled
        except AttributeError as e:
            log.warning("RPC latency is higher with trio %s: %s", trio.__version__, e)
            return
        instrument: Any = _Runnable(self._runnable)
        trio.lowlevel.add_instrument(instrument)
        for _ in range(2):  # until those have run that it was not told of: this pass and the next
            await trio.lowlevel.checkpoint()
        self._poll.register(epoll, select.POLLIN)
        self._epoll = epoll

    async def wait_readable(self, fd: int) -> None:
        """As trio's, but other tasks get a turn only if there is something for them to do."""
        if not self._lead(fd, None):
            await wait_readable(fd)

    async def serve(self, fd: int, read: Callable[[], bool]) -> None:
        """Call `read` whenever `fd` is readable, until it returns False; raises what it raises.

        It may be called in another task, and may find nothing to read.
        """
        reader = _Reader(read)
        try:
            with reader.scope:
                while not reader.over:
                    if not self._lead(fd, reader):
                        await wait_readable(fd)
                    reader.step()
        finally:
            self._forget(fd)
        if reader.error is not None:
            raise reader.error

    @enable_ki_protection
    def _lead(self, fd: int, mine: _Reader | None) -> bool:
        """Serve the others until `fd` is readable; False if it is the scheduler's turn before."""
        epoll, watched, runnable = self._epoll, self._watched, self._runnable
        if epoll < 0:
            return False
        if fd not in watched:
            if len(watched) == WATCHED:
                self._forget(next(iter(watched)))
            self._poll.register(fd, select.POLLIN)
        watched[fd] = mine
        status = current_task()._cancel_status
        while not (runnable or status.effectively_cancelled) and self._streak < STREAK:
            left = self._next_deadline() - self._now()
            if left <= 0:
                break
            readable = served = False
            streak = 0
            for ready, _ in self._poll.poll(1000 * min(left, _LONGEST)):
                if ready == fd:
                    readable = True
                elif ready == epoll:
                    streak = self._streak + 1
                elif (reader := watched[ready]) is None:
                    self._forget(ready)  # it may be closed, or its task busy
                elif not runnable:  # else this one may have been cancelled just now
                    reader.step()
                    served = True
            self._streak = streak
            if readable and not status.effectively_cancelled:
                return True
            if not served:
                break
        self._streak = 0
        return False

    def _forget(self, fd: int) -> None:
        if fd in self._watched:
            del self._watched[fd]
            self._poll.unregister(fd)


_poller: RunVar[Poller] = RunVar("poller")


def current_poller() -> Poller:
    """The one of this trio run."""
    try:
        return _poller.get()
    except LookupError:
        _poller.set(Poller())
        return _poller.get()
