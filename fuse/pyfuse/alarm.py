"""A periodic signal that interrupts pyfuse3 when it blocks in a read of the FUSE device.

A read can block although poll(2) has reported a request: the kernel withdraws an unread request
when its sender is killed (`request_wait_answer` in Linux's fs/fuse/dev.c). pyfuse3 reads in
blocking mode and holds the interpreter lock, so the whole process would stop until the next
request. It would commit nothing, and it could lose its session with the acknowledged changes.

A signal ends the read with EINTR, after which pyfuse3 polls again. A non-blocking device is no
alternative, because pyfuse3 ends the mount on EAGAIN. pyfuse3 does not announce its reads, so the
timer also runs while the mount is idle.
"""

import signal
from collections.abc import Iterator
from contextlib import contextmanager

PERIOD = 0.1  # seconds that a read may block


@contextmanager
def read_alarm() -> Iterator[None]:
    """Raise SIGALRM every `PERIOD` seconds during the block; call this from the main thread."""
    previous = signal.signal(signal.SIGALRM, lambda _number, _frame: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGALRM})  # a blocked mask is inherited
    signal.setitimer(signal.ITIMER_REAL, PERIOD, PERIOD)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
