"""The alarm that ends a read in which nothing comes, and is off when nobody reads."""

import ctypes
import errno
import os
import signal
import time

import pytest

from dfs.fuse.pyfuse.alarm import PERIOD, ReadAlarm


@pytest.fixture
def empty():
    """A pipe that has nothing to read, and no end."""
    fds = os.pipe()
    yield fds[0]
    for fd in fds:
        os.close(fd)


def read(fd):
    """read(2) as C does it, with the interpreter's lock held; the errno it fails with."""
    libc = ctypes.PyDLL(None, use_errno=True)
    assert libc.read(fd, ctypes.create_string_buffer(1), 1) == -1
    return ctypes.get_errno()


def interval():
    return signal.getitimer(signal.ITIMER_REAL)[1]


def test_it_ends_every_read(empty):
    with ReadAlarm() as alarm:
        for _ in range(5):
            alarm.before_read()
            assert read(empty) == errno.EINTR


def test_it_is_off_soon_after_the_last_read():
    with ReadAlarm() as alarm:
        alarm.before_read()
        end = time.monotonic() + 5 * PERIOD
        while time.monotonic() < end:  # a request is handled: the next read may come at any time
            assert interval() == PERIOD
        alarm.asleep = True
        end = time.monotonic() + 10
        while interval() and time.monotonic() < end:
            pass  # until it rings
        assert interval() == 0
        alarm.before_read()
        assert interval() == PERIOD
    assert interval() == 0


def test_it_works_where_the_signal_was_blocked_and_gives_it_back(empty):
    before = signal.getsignal(signal.SIGALRM)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGALRM})
    with ReadAlarm() as alarm:
        alarm.before_read()
        assert read(empty) == errno.EINTR
    assert signal.getsignal(signal.SIGALRM) == before
