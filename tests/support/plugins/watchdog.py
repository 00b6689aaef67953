"""The watchdog fails a test that hangs, shows where it hangs, and lets the other tests run.

It is a separate process, because a test may wait for a mount while it holds the interpreter lock
and cannot handle signals. pytest sends it the name of each test that begins. If the next name is
late, it takes these steps, each only if the previous one did not help:

1. show what pytest and its children wait for, and raise a failure in the test;
2. abort the FUSE mounts in the temporary folder of this pytest, which releases their blocked callers;
3. show the stacks of pytest's threads, and kill it.
"""

import contextlib
import ctypes
import faulthandler
import os
import select
import signal
import sys
import time
from pathlib import Path

import pytest

from dfs.system import linux
from dfs.system.vfs.mountinfo import mounts

LIMIT = 900  # seconds for a test with its fixtures; the longest takes 200 under load
SOAK_LIMIT = 4 * 3600
PAUSE = 60  # between two steps
MNT_FORCE = 1


class Watchdog:
    """The plugin: pytest's side of it."""

    def __init__(self, limit):
        self._limit = limit
        self._stderr = os.dup(sys.__stderr__.fileno())  # the real one, which is not captured
        self._read_fd, self._write_fd = os.pipe()

    @pytest.hookimpl(trylast=True)
    def pytest_sessionstart(self, session):
        folder = session.config._tmp_path_factory.getbasetemp()
        faulthandler.register(signal.SIGUSR1, self._stderr)
        signal.signal(signal.SIGUSR2, self._fail)
        # The watchdog is not waited for. It outlives pytest, which may hang at exit because of a
        # thread or child that a failed test left behind.
        streams = [(os.POSIX_SPAWN_DUP2, self._read_fd, 0), (os.POSIX_SPAWN_DUP2, self._stderr, 2)]
        command = [sys.executable, __file__, str(self._limit), folder]
        os.posix_spawn(sys.executable, command, os.environ, file_actions=streams)

    def pytest_runtest_logstart(self, nodeid):
        self.allow(nodeid, self._limit)

    def pytest_terminal_summary(self):
        self.allow("the end of pytest", self._limit)

    def allow(self, what, seconds):
        """Announce a step and its time limit."""
        os.write(self._write_fd, f"{seconds} {what}\n".encode())

    def _fail(self, *_):
        pytest.fail("it hangs, says the watchdog")


def family(pid):
    """A process and its descendants."""
    yield pid
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # it has ended meanwhile
            for child in children.read_text().split():
                yield from family(int(child))


def show(pid):
    """Print where in the kernel each thread of the process waits."""
    with contextlib.suppress(OSError):  # it has ended meanwhile
        command = Path(f"/proc/{pid}/comm").read_text().strip()
        places = [p.read_text() for p in Path(f"/proc/{pid}/task").glob("*/wchan")]
        print(f"  {pid} {command}: {' '.join(places)}", file=sys.stderr)


def interrupt(runner, _folder):
    for pid in family(runner):
        if pid != os.getpid():
            show(pid)
    os.kill(runner, signal.SIGUSR2)


def abort_mounts(_runner, folder):
    umount = ctypes.CDLL(None).umount2
    for mount in mounts():
        if mount.kind.startswith("fuse") and Path(mount.point).is_relative_to(folder):
            umount(os.fsencode(mount.point), MNT_FORCE)  # aborts it even if it is busy


def kill(runner, _folder):
    os.kill(runner, signal.SIGUSR1)
    time.sleep(1)
    # Dumping stacks while they change may crash pytest.
    with contextlib.suppress(ProcessLookupError):
        os.kill(runner, signal.SIGKILL)


STEPS = (interrupt, abort_mounts, kill)


def fair_time(pid):
    """A clock that excludes the time spent waiting for a CPU, which is long on a busy machine."""
    try:
        starved = int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
    except OSError:  # not every kernel counts it
        starved = 0
    return time.monotonic() - starved


def watch(runner, limit, folder):
    """Watch the tests until pytest has ended."""
    ended = linux.pidfd_open(runner)
    what, steps, due = "the collection of tests", list(STEPS), fair_time(runner) + limit
    while steps:
        ready, _, _ = select.select([0, ended], [], [], max(0, due - fair_time(runner)))
        if ready:
            if ended in ready or not (lines := os.read(0, 1 << 16).splitlines()):
                return
            seconds, what = lines[-1].decode().split(" ", 1)
            limit, steps = int(seconds), list(STEPS)
            due = fair_time(runner) + limit
        elif fair_time(runner) >= due:
            print(f"\nwatchdog: {what} hangs: {steps[0].__name__}", file=sys.stderr)
            steps.pop(0)(runner, folder)
            due = fair_time(runner) + min(limit, PAUSE)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # pytest still has to clean up then
    watch(os.getppid(), int(sys.argv[1]), Path(sys.argv[2]))
