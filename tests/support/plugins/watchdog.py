"""The watchdog: a test that hangs fails, says where, and the others still run.

It is a process of its own, since a test may wait for a mount with the interpreter's lock held, and
deaf to signals.  pytest writes it the name of each test that begins.  If the next does not come in
time it takes one step after the other, each only if the one before did not help:

1. show what pytest and its children wait for, and raise a failure in the test;
2. abort the FUSE mounts in the temporary folder of this pytest, which frees whoever waits for them;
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
from dfs.system.mountinfo import mounts

LIMIT = 900  # seconds for a test with its fixtures; the longest takes 200 on a busy machine
SOAK_LIMIT = 4 * 3600
PAUSE = 60  # between two steps
MNT_FORCE = 1


class Watchdog:
    """The plugin: pytest's side of it."""

    def __init__(self, limit):
        self._limit = limit
        self._stderr = os.dup(sys.__stderr__.fileno())  # the real one, which is not captured
        self._heard, self._said = os.pipe()

    @pytest.hookimpl(trylast=True)
    def pytest_sessionstart(self, session):
        folder = session.config._tmp_path_factory.getbasetemp()
        faulthandler.register(signal.SIGUSR1, self._stderr)
        signal.signal(signal.SIGUSR2, self._fail)
        # Nobody waits for it: it outlives pytest, which may hang in its last step, over a thread or a
        # child that a failed test has left.
        streams = [(os.POSIX_SPAWN_DUP2, self._heard, 0), (os.POSIX_SPAWN_DUP2, self._stderr, 2)]
        command = [sys.executable, __file__, str(self._limit), folder]
        os.posix_spawn(sys.executable, command, os.environ, file_actions=streams)

    def pytest_runtest_logstart(self, nodeid):
        self.allow(nodeid, self._limit)

    def pytest_terminal_summary(self):
        self.allow("the end of pytest", self._limit)

    def allow(self, what, seconds):
        """Something begins that may take so long."""
        os.write(self._said, f"{seconds} {what}\n".encode())

    def _fail(self, *_):
        pytest.fail("it hangs, says the watchdog")


def family(pid):
    """A process and all that descend from it."""
    yield pid
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # it has ended meanwhile
            for child in children.read_text().split():
                yield from family(int(child))


def show(pid):
    """Where in the kernel each of its threads is."""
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
    with contextlib.suppress(ProcessLookupError):  # to show stacks while they change may end it
        os.kill(runner, signal.SIGKILL)


STEPS = (interrupt, abort_mounts, kill)


def fair_time(pid):
    """Seconds that pass while it does not wait for a processor, as lanes with `nice` mostly do."""
    try:
        starved = int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
    except OSError:  # not every kernel counts it
        starved = 0
    return time.monotonic() - starved


def watch(runner, limit, folder):
    """Until pytest has ended."""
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
