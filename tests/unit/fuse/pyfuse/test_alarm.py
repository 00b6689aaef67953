"""The alarm that ends a read in which no request comes."""

import ctypes
import errno
import os
import signal

import pytest

from dfs.fuse.pyfuse.alarm import read_alarm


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


def test_the_alarm_interrupts_every_read_until_the_block_ends(empty):
    with read_alarm():
        for _ in range(3):
            assert read(empty) == errno.EINTR
    assert signal.getitimer(signal.ITIMER_REAL) == (0, 0)


def test_the_alarm_works_with_a_blocked_signal_and_restores_it(empty):
    before = signal.getsignal(signal.SIGALRM)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGALRM})
    with read_alarm():
        assert read(empty) == errno.EINTR
    assert signal.getsignal(signal.SIGALRM) == before
