"""Waiting for busy file descriptors without a pass through trio's scheduler.

A process that answers small messages one by one spends a quarter of its Python calls on sleeping
and waking in trio. So a task that is about to wait, while no other task can run, becomes the
*leader* (Schmidt et al., "Leader/Followers", PLoP 2000). It waits in one epoll set for its own
descriptor, those of the other readers, and trio's epoll descriptor, which stands for all the rest.
When another reader's descriptor is ready, the leader calls that reader's callback directly.

The leader falls back to waiting in trio when:

- a task can run, a deadline is reached, or the leader is cancelled;
- only trio's descriptor is ready, because of another socket, a finished thread or a signal;
- trio's descriptor was ready `STREAK` times in a row together with others, and still is. It may
  only signal the followers, which also wait in trio, but busy connections must not starve the rest.

A task that waits for a callback or a thread, and has no descriptor, leads with `lead_until`.

This is only an optimisation, which daemons and mounts turn on with `Poller.enable`. It needs the
real clock, a thread that runs only trio, and three private attributes of trio. If those attributes
are missing, the poller logs a warning and stays off.
"""

import logging
import os
import select
import weakref
from collections.abc import Callable
from typing import Any

import trio
from trio.lowlevel import RunVar, Task, current_task, enable_ki_protection, wait_readable

log = logging.getLogger(__name__)

STREAK = 4  # polls in a row that may find trio's descriptor ready before trio gets a turn
_MAX_TIMEOUT = 3600.0  # seconds of one poll


class _Reader:
    """A callback for a readable descriptor; it is called until it returns False or raises."""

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
        except Exception as e:  # the reader's own task raises it
            self.error = e
        self.over = True
        self.scope.cancel()


class _Runnable:
    """A trio instrument that maintains the set of runnable tasks.

    Trio's run queue is not enough, because it lacks the tasks that remain in the current pass.
    """

    def __init__(self, tasks: set[Task]) -> None:
        self.task_scheduled = tasks.add
        self.before_task_step = tasks.discard


class Poller:
    """The poller of one trio run; `current_poller` returns it."""

    def __init__(self) -> None:
        self._poll: select.epoll  # once enabled; poll(2) would pay for each quiet connection
        self._watched: dict[int, _Reader | None] = {}  # None: only its task reads it
        self._runnable: set[Task] = set()
        self._epoll = -1  # trio's, once enabled
        self._trio = select.poll()  # for `_epoll` alone
        self._interrupts = -1  # an eventfd, once enabled
        self._next_deadline: Callable[[], float]
        self._now = trio.lowlevel.current_clock().current_time
        self._streak = 0  # polls in a row that found trio's descriptor ready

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
        for _ in range(2):  # tasks scheduled before the instrument run in this pass or the next
            await trio.lowlevel.checkpoint()
        self._poll = select.epoll()
        self._poll.register(epoll, select.EPOLLIN)
        self._trio.register(epoll, select.POLLIN)
        self._interrupts = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        weakref.finalize(self, os.close, self._interrupts).atexit = False
        self._poll.register(self._interrupts, select.EPOLLIN)
        self._epoll = epoll

    @property
    def can_lead(self) -> bool:
        """Whether the poller is enabled and no other task can run."""
        return self._epoll >= 0 and not self._runnable

    def lead_until(self, done: Callable[[], bool]) -> bool:
        """Serve the readers until `done()`; return False if the caller must wait in trio instead.

        Callbacks run meanwhile, so the caller must treat this like an await.
        """
        return self._lead(-1, None, done)

    def interrupt(self) -> None:
        """Make `lead_until` check its condition. Any thread may call this, once enabled."""
        os.eventfd_write(self._interrupts, 1)

    async def wait_readable(self, fd: int) -> None:
        """Like trio's `wait_readable`, but yield only if another task can run.

        Call `forget` before closing the descriptor.
        """
        if not self._lead(fd, None, None):
            await wait_readable(fd)

    async def serve(self, fd: int, read: Callable[[], bool]) -> None:
        """Call `read` whenever `fd` is readable, until it returns False or raises.

        `read` may be called in another task, and may find nothing to read.
        """
        reader = _Reader(read)
        self.forget(fd)  # `wait_readable` may have left it without a reader.
        try:
            with reader.scope:
                while not reader.over:
                    if not self._lead(fd, reader, None):
                        await wait_readable(fd)
                    reader.step()
        finally:
            self.forget(fd)
        if reader.error is not None:
            raise reader.error

    @enable_ki_protection
    def _lead(self, fd: int, mine: _Reader | None, done: Callable[[], bool] | None) -> bool:
        """Serve other readers until `fd` is readable or `done()`; False if trio must run first.

        `fd` is -1 if the caller has no descriptor. `mine` is the reader that other leaders call for
        `fd`. The loop goes on only while each poll serves a reader or an interrupt. Otherwise a
        deadline or an event may be waiting for trio.
        """
        epoll = self._epoll
        watched = self._watched
        runnable = self._runnable
        if epoll < 0:
            return False
        if fd >= 0 and fd not in watched:
            self._poll.register(fd, select.EPOLLIN)
            watched[fd] = mine
        status = current_task()._cancel_status
        while not (runnable or status.effectively_cancelled):
            if self._streak >= STREAK:
                if self._trio.poll(0):
                    break
                self._streak = 0
            left = self._next_deadline() - self._now()
            if left <= 0:
                break
            if left > _MAX_TIMEOUT:
                left = _MAX_TIMEOUT
            if done is not None and done():
                left = 0  # It still polls, so that a busy caller cannot starve the others.
            wait_is_over = served = False
            streak = 0  # It stays 0 unless this poll finds trio's descriptor ready.
            for ready, _ in self._poll.poll(left, len(watched) + 2):  # with trio and interrupts
                if ready == fd:
                    wait_is_over = True
                elif ready == epoll:
                    streak = self._streak + 1
                elif ready == self._interrupts:
                    os.eventfd_read(ready)
                    served = True
                elif (reader := watched[ready]) is None:
                    self.forget(ready)  # Its task may be busy, and it would stay readable.
                elif not runnable:  # else this one may have been cancelled just now
                    reader.step()
                    served = True
            self._streak = streak
            # If only trio's descriptor was ready, trio runs first, even if the caller is done.
            if done is not None and (served or not streak):
                wait_is_over = wait_is_over or done()
            if wait_is_over and not status.effectively_cancelled:
                return True
            if not served:
                break
        self._streak = 0
        return False

    def forget(self, fd: int) -> None:
        """Stop watching a descriptor."""
        if fd in self._watched:
            del self._watched[fd]
            try:
                self._poll.unregister(fd)
            except OSError as e:
                log.debug("descriptor %d was closed while it was watched: %s", fd, e)


_poller: RunVar[Poller] = RunVar("poller")


def current_poller() -> Poller:
    """The poller of the current trio run."""
    try:
        return _poller.get()
    except LookupError:
        _poller.set(Poller())
        return _poller.get()
