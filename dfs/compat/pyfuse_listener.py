"""COMPAT(0.1), COMPAT(0.2): a faster wait for the workers of pyfuse3, through its private hooks.

One worker listens on the FUSE device, and the others rest. The listener takes a pending request
without yielding, and keeps its role while it handles the request. A handler that has to wait must
call `pass_on`, which wakes the worker that rested last.
"""

import contextlib
import select
from collections.abc import Callable, Iterator

import trio

from dfs.compat.mount_parts import ReadAlarm

STREAK = 16  # requests taken in a row before other tasks get a turn
WAIT = "_wait_fuse_readable"  # what pyfuse3 calls before it reads a request
WORKER = "_session_loop"  # what pyfuse3 starts as a worker: it waits, reads, handles, again


class DeviceListener:
    """The role of listening on a FUSE device, shared by the workers of `pyfuse3.main`."""

    def __init__(self, fd: int, alarm: ReadAlarm | None = None) -> None:
        """`fd` is the open device. Without an alarm, nothing interrupts a blocked read."""
        self._fd = fd
        self.alarm = alarm
        self._is_asleep = True
        self._poll = select.poll()
        self._poll.register(fd, select.POLLIN)
        self._holder: trio.lowlevel.Task | None = None
        self._resting: list[trio.lowlevel.Task] = []
        self._closed = False
        self.workers = 0  # started and not ended
        self._freed: trio.Event | None = None  # to be set by a worker that has nothing to do
        self.answered: Callable[[], None] | None = None  # called after each request
        self._streak = 0
        self._at_once = 0
        self._waited = 0
        self._passed_on = 0

    def statistics(self) -> dict[str, int]:
        """Requests taken at once and after a wait, and how often the role was passed on."""
        return {
            "at_once": self._at_once,
            "waited": self._waited,
            "passed_on": self._passed_on,
            "resting": len(self._resting),
        }

    async def wait_idle(self) -> None:
        """Wait until no request is there and none is being handled."""
        # The listener sleeps, the others rest.
        while len(self._resting) + self._is_asleep < self.workers or self._poll.poll(0):
            self._freed = trio.Event()
            await self._freed.wait()

    async def wait(self) -> bool:
        """Wait until a request is there to be read at once; False when no more will come."""
        if self.answered is not None:
            self.answered()
        me = trio.lowlevel.current_task()
        if self._holder is not me:
            if self._holder is not None and not self._closed:
                self._resting.append(me)
                self._free()
                await trio.lowlevel.wait_task_rescheduled(self._wake_abort(me))
            if self._closed:
                return False
            self._holder = me
        turn = False  # others have had a turn since this worker came
        try:
            while not self._closed:
                found = self._poll.poll(0)
                if not found:
                    turn = True
                    self._before_sleep()
                    self._free()
                    await trio.lowlevel.wait_readable(self._fd)
                    continue
                self._before_read()
                if found[0][1] & ~select.POLLIN:  # unmounted: pyfuse3 learns it from its read
                    self.close()
                    return True
                if turn:
                    self._streak = 0
                    self._waited += 1
                    return True
                self._streak += 1
                if self._streak < STREAK:
                    self._at_once += 1
                    return True
                turn = True
                await trio.lowlevel.checkpoint()
        except trio.ClosedResourceError:
            self.close()
        except trio.Cancelled:
            self.pass_on()
            raise
        return False

    def _before_sleep(self) -> None:
        self._is_asleep = True
        if self.alarm is not None:
            self.alarm.asleep = True

    def _before_read(self) -> None:
        self._is_asleep = False
        if self.alarm is not None:
            self.alarm.before_read()

    def _free(self) -> None:
        if self._freed is not None:
            self._freed.set()
            self._freed = None

    def pass_on(self) -> None:
        """If the current task is the listener, give its role to a resting worker."""
        if self._holder is not trio.lowlevel.current_task():
            return
        self._holder = None
        if self._resting:
            self._passed_on += 1
            self._holder = self._resting.pop()
            trio.lowlevel.reschedule(self._holder)

    def close(self) -> None:
        """End all resting workers, because no more requests will come."""
        self._closed = True
        while self._resting:
            trio.lowlevel.reschedule(self._resting.pop())

    def _wake_abort(self, task: trio.lowlevel.Task) -> Callable[[object], trio.lowlevel.Abort]:
        def abort(_: object) -> trio.lowlevel.Abort:
            self._resting.remove(task)
            return trio.lowlevel.Abort.SUCCEEDED

        return abort


@contextlib.contextmanager
def listening(device: int) -> Iterator[DeviceListener]:
    """Make pyfuse3 wait with a listener during the block, which must run in the main thread.

    A pyfuse3 without the hooks waits in its own way, and the alarm then stays on.
    """
    import pyfuse3

    wait = getattr(pyfuse3, WAIT, None)
    worker = getattr(pyfuse3, WORKER, None)
    with ReadAlarm() as alarm:
        listener = DeviceListener(device, alarm)
        if wait is None or worker is None:
            alarm.before_read()
            yield listener
            return

        async def work(*args: object) -> None:
            listener.workers += 1
            try:
                await worker(*args)
            finally:  # The other workers must also notice an unmount or an error.
                listener.workers -= 1
                listener.pass_on()

        setattr(pyfuse3, WAIT, listener.wait)
        setattr(pyfuse3, WORKER, work)
        try:
            yield listener
        finally:
            setattr(pyfuse3, WAIT, wait)
            setattr(pyfuse3, WORKER, worker)


def install(listener: DeviceListener) -> Callable[[], None]:
    """Make pyfuse3 wait with the listener if it has the hook. The result undoes this."""
    import pyfuse3

    original = getattr(pyfuse3, WAIT, None)
    if original is None:
        return lambda: None
    setattr(pyfuse3, WAIT, listener.wait)
    return lambda: setattr(pyfuse3, WAIT, original)
