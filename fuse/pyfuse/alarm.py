"""An alarm that ends a read of the FUSE device in which no request comes.

poll(2) says that a request is there, and still the read of it may wait: the kernel takes an unread
request back when the program that made it is killed (request_wait_answer in Linux' fs/fuse/dev.c).
pyfuse3 opens the device blocking and reads with the interpreter's lock held, so the whole process
would stand still until somebody else uses the mount: nothing is committed, the cluster hears
nothing, and the session is lost with what it had acknowledged.

A signal ends such a read with EINTR, after which pyfuse3 waits again.  It has no other way: on a
non-blocking device the read ends with EAGAIN, for which pyfuse3 ends the mount.

Setting a timer before each read and clearing it afterwards would be two system calls for every
request.  So the alarm goes off every `PERIOD` seconds as long as requests come, and the first one
that finds the listener asleep turns it off.
"""

import signal
import types
from typing import Self

PERIOD = 0.02  # seconds that a read may wait in vain


class ReadAlarm:
    """The process's interval timer and SIGALRM; for the main thread, which reads the device.

    Contract with `dfs.fuse.pyfuse.listen`: `before_read` is the last thing before a read, `asleep` is set
    before a wait that lets others run.  The handler runs between two instructions of this thread,
    and turns nothing off unless `asleep`, so between `before_read` and the read the alarm stays on.
    """

    __slots__ = ("_on", "_previous", "asleep")

    def __init__(self) -> None:
        """It is off."""
        self.asleep = True
        self._on = False
        self._previous: signal._HANDLER = signal.SIG_DFL

    def __enter__(self) -> Self:
        """Take SIGALRM."""
        self._previous = signal.signal(signal.SIGALRM, self._rings)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGALRM})  # as it may be inherited
        return self

    def __exit__(self, *_: object) -> None:
        """Turn the alarm off and give SIGALRM back."""
        signal.setitimer(signal.ITIMER_REAL, 0)
        self._on = False
        signal.signal(signal.SIGALRM, self._previous)

    def before_read(self) -> None:
        """A read follows at once, and is to end when it finds nothing."""
        self.asleep = False
        if not self._on:
            self._on = True
            signal.setitimer(signal.ITIMER_REAL, PERIOD, PERIOD)

    def _rings(self, _number: int, _frame: types.FrameType | None) -> None:
        if self.asleep:
            signal.setitimer(signal.ITIMER_REAL, 0)
            self._on = False
