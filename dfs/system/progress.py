"""The rule for waiting on local processes that start or stop: a busy machine is no failure.

A `SoftTimeout` does not count the time in which a watched process is *starved*, that is, has work
but waits for a CPU or for a disk that is serving it. What remains is about the time that an idle
machine would need.

    The process                             The timeout
    waits for a CPU, also under a quota     pauses
    waits for a disk that still responds    pauses
    sends its data over a slow link         pauses, if the caller can tell (`transfers`)
    computes, even in an endless loop       runs
    sleeps, or polls for a quorum           runs
    is stopped, or hangs in the kernel      runs
    has died                                runs, but callers watch for that and fail at once

Every wait ends after `MAX_STRETCH` times its timeout, plus `MAX_TRANSFER`. A plain number, such as
a timeout that the user has given, is never extended.

The states of the threads are sampled from /proc. The run-queue times in `schedstat` would be more
exact, but some kernels lack them, and they grow only once a thread gets a CPU. Only the waiting
thread uses them, because it would always see itself running. A process that /proc hides is never
starved.
"""

import contextlib
import os
import subprocess
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import AnyStr, NamedTuple

from dfs.system.scheduling.run_delay import RunDelay

MAX_STRETCH = 20
MAX_TRANSFER = 3600.0  # seconds; a program may go on writing for ever
SAMPLE_INTERVAL = 0.2  # seconds; a shorter wait does not read /proc at all
PROC = Path("/proc")

Pids = Callable[[], Iterable[int]]  # returns the processes to watch, which may change

_own_delay = RunDelay()


class SoftTimeout(float):
    """Seconds that do not pass while a watched process is starved. Arithmetic gives a `float`."""

    __slots__ = ()


class _ProcessSample(NamedTuple):
    """What /proc shows of a process at one moment."""

    cpu: float  # seconds, of all threads
    runnable: bool
    stopped: bool
    blocked: dict[str, str]  # the context switches of each thread in uninterruptible sleep

    def has_work(self, before: _ProcessSample) -> bool:
        """Whether a thread is runnable, or is blocked on another request than `before`."""
        return self.runnable or any(
            before.blocked.get(thread) != switches for thread, switches in self.blocked.items()
        )


class ProgressDeadline:
    """The end of one wait. Call `remaining` or `expired` about every `SAMPLE_INTERVAL`."""

    def __init__(
        self,
        timeout: float,
        pids: Pids,
        clock: Callable[[], float] = time.monotonic,
        *,
        transfers: Callable[[], bool] = lambda: False,
    ) -> None:
        """Begin a wait of `timeout` seconds. Only the creating thread may use the object."""
        self._timeout = timeout
        self._pids = pids
        self._clock = clock
        self._began = self._sampled = clock()
        self._own_delay = _own_delay.seconds()
        self._samples: dict[int, _ProcessSample] = {}
        self._starved = 0.0
        self._transfers = transfers
        self._transferred = 0.0  # seconds

    @property
    def elapsed(self) -> float:
        """Seconds since the wait began."""
        return self._clock() - self._began

    @property
    def starved(self) -> float:
        """The part of `elapsed` in which a watched process or the waiting thread was starved."""
        self.sample()
        return self._starved

    def remaining(self) -> float:
        """Return the seconds that are left if no process is starved from now on."""
        self.sample()
        limit = self._timeout
        if isinstance(limit, SoftTimeout):
            limit = min(limit + self._starved, MAX_STRETCH * limit)
            limit += min(self._transferred, MAX_TRANSFER)
        return max(0.0, limit - self.elapsed)

    def expired(self) -> bool:
        """Whether the caller must give up."""
        return self.remaining() == 0

    def wait(self, happens: Callable[[float], object]) -> bool:
        """Call `happens(seconds)`, which blocks that long, until it is true. False on expiry."""
        while True:
            left = self.remaining()
            if happens(min(left, SAMPLE_INTERVAL)):
                return True
            if left == 0:
                return False

    def cause(self) -> str:
        """Return "; CAUSE: NEXT STEP" for the error after the expiry, or "" if /proc shows none."""
        for pid, sample in self._samples.items():
            if sample.stopped:
                return f"; process {pid} is stopped: resume it with `kill -CONT {pid}`"
        if 2 * self._starved > self.elapsed:
            return (
                f"; the machine is overloaded ({self._starved:.0f} of {self.elapsed:.0f} s were"
                " spent waiting for a CPU or a disk): reduce its load or raise the CPU quota"
            )
        return ""

    def sample(self) -> None:
        """Look at the processes, unless the last look was a moment ago."""
        now = self._clock()
        interval = now - self._sampled
        if interval < SAMPLE_INTERVAL:
            return
        own_delay = _own_delay.seconds()
        waits = [own_delay - self._own_delay]
        samples = {pid: sample for pid in self._pids() if (sample := _read_sample(pid))}
        for pid, sample in samples.items():
            before = self._samples.get(pid, sample._replace(blocked={}))
            if sample.has_work(before):
                waits.append(interval - (sample.cpu - before.cpu))
        # The processes wait for each other, so the most starved one delays them all.
        starved = min(interval, max(waits))
        self._starved += starved
        if self._transfers():
            self._transferred += interval - starved
        self._sampled = now
        self._own_delay = own_delay
        self._samples = samples


def _read_sample(pid: int) -> _ProcessSample | None:
    """Return the state of a process, or None if it has ended or is hidden."""
    try:
        fields = _stat(PROC / str(pid))
        threads = list((PROC / str(pid) / "task").iterdir())
    except OSError:
        return None
    states = set()
    blocked = {}
    for thread in threads:
        with contextlib.suppress(OSError):  # the thread has ended
            states.add(state := _stat(thread)[0])
            if state == b"D":
                status = (thread / "status").read_text(errors="replace").splitlines()
                blocked[thread.name] = "".join(line for line in status if "ctxt_switches" in line)
    user, system = fields[11:13]
    cpu = (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
    return _ProcessSample(cpu, runnable=b"R" in states, stopped=b"T" in states, blocked=blocked)


def _stat(task: Path) -> list[bytes]:
    """Return the fields of `stat` after the name, which may contain any byte."""
    if fields := (task / "stat").read_bytes().rpartition(b")")[2].split():
        return fields
    raise ProcessLookupError(task)


def with_descendants(pids: Iterable[int]) -> list[int]:
    """Return these processes and all that they have started, which they may be waiting for."""
    found = list(pids)
    for pid in found:  # the list grows
        with contextlib.suppress(OSError):  # the process has ended
            for thread in (PROC / str(pid) / "task").iterdir():
                children = map(int, (thread / "children").read_text().split())
                found += [child for child in children if child not in found]
    return found


def lock_holders(descriptor: int) -> list[int]:
    """Return the processes that hold an flock on an open file, as far as /proc shows them."""
    try:
        lines = (PROC / "locks").read_text().splitlines()
    except OSError:
        return []
    # "1: FLOCK ADVISORY WRITE PID MAJOR:MINOR:INODE 0 EOF". On btrfs and overlayfs, the device is
    # not the one that `stat` reports, so only the inode is compared.
    inode = f":{os.fstat(descriptor).st_ino}"
    locks = (line.split() for line in lines)
    return [int(lock[4]) for lock in locks if lock[1] == "FLOCK" and lock[5].endswith(inode)]


def communicate[AnyStr: (bytes, str)](
    child: subprocess.Popen[AnyStr], deadline: ProgressDeadline
) -> tuple[AnyStr, AnyStr]:
    """As `child.communicate`; raises `subprocess.TimeoutExpired` once the deadline has expired."""
    while True:
        left = deadline.remaining()
        try:
            return child.communicate(timeout=SAMPLE_INTERVAL)
        except subprocess.TimeoutExpired:
            if left == 0:
                raise
