"""Limits the CPU time of a job process while the machine has no CPU to spare.

A job runs at full speed while a CPU is idle. Otherwise its `JobUrgency` decides.

The kernel cannot do this for us. A job shares the cgroup of its daemon, and with it the daemon's
high weight. A nice value counts only within that cgroup, and a further cgroup needs privileges. The
process therefore sleeps in the handler of a timer that counts its CPU time, which costs an idle job
nothing. Time spent waiting for a CPU, a disk or a peer counts as sleep.

These jobs are deferred until they are due:

- Garbage collection, with restore points, is due when `dfs gc run` or a writer waits, a disk is
  filling up, the last cycle left work, or this cycle has run for 20 s.
- A checkpoint is due when its backlog is a quarter above the trigger, or when a request waits and
  the job has run for 1 s.
- The sums for quotas are due when a request waits and the update has run for 1 s.
- A flush or merge of the store is due when writers are halfway to a stall, a table is damaged, or
  space is needed.
- A scrub of the store is never due.

No job is deferred while another one waits for its process. Geo-replication and health checks are
never deferred. Neither are cleaning, erasure conversion and key expiry, which write to the volumes
of programs and take their own pauses.

A daemon starts a job only if it has found work for it. It cleans no volume that has an exclusive
writer, and updates no sums of an unchanged one. Garbage collection runs each minute, because
restore points expire with time.
"""

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum
from math import inf
from typing import ClassVar

from dfs.system.scheduling.cpu_load import CpuLoad, read_cpu_load

MIN_SHARE = 0.1  # of one CPU
QUANTUM = 0.01  # CPU seconds between two pauses
MAX_PAUSE = 0.25  # seconds; a long call into C must not make the job's requests time out afterwards
WINDOW = 0.08  # seconds between readings of the load, at least; the kernel counts in steps of 0.01
SPARE = 0.7  # idle CPUs in a window that count as a CPU to spare
# Seconds of full speed after such a window. The job itself may then occupy the spare CPU, which
# only its next pause reveals.
SPRINT = 0.5


class JobUrgency(Enum):
    """What a job takes of busy CPUs; see also `dfs.system.scheduling.deferral`."""

    ORDINARY = b"0"  # as much as the average runnable thread, but at least `MIN_SHARE`
    DEFERRED = b"1"  # `MIN_SHARE`
    DUE = b"2"  # as much as its daemon's weight allows, because programs depend on it


class JobPacer:
    """Computes the pauses of one process."""

    deferred_seconds: ClassVar[float] = 0.0  # the pauses of all deferred jobs of this process

    def __init__(
        self,
        urgency: Callable[[], JobUrgency],
        read_load: Callable[[], CpuLoad | None] = read_cpu_load,
        report: Callable[[float], object] = lambda _seconds: None,
    ) -> None:
        """`report` gets each new value of `deferred_seconds`."""
        self._report = report
        self._urgency = urgency
        self._read_load = read_load
        self._load: CpuLoad | None = None
        self._read_at = -inf
        self._sprint_until = -inf
        self._resumed_at = -inf
        self._cpu_seconds = 0.0

    def pause(self, now: float, cpu_seconds: float) -> float:
        """Return the seconds to sleep, given the monotonic time and the process's CPU time."""
        if now >= self._read_at + WINDOW:
            self._measure(now)
        urgency = self._urgency()
        used = cpu_seconds - self._cpu_seconds
        resume_at = self._resumed_at + used / self._share(now, urgency)
        pause = min(max(0.0, resume_at - now), MAX_PAUSE)
        self._cpu_seconds = cpu_seconds
        self._resumed_at = now + pause
        if pause and urgency is JobUrgency.DEFERRED:
            JobPacer.deferred_seconds += pause
            self._report(JobPacer.deferred_seconds)
        return pause

    def _measure(self, now: float) -> None:
        load = self._read_load()
        window = now - self._read_at
        # After a long wait for work, the average says little about the present.
        if load and self._load and window < SPRINT:
            idle_cpus = (load.idle - self._load.idle) / window
            if idle_cpus >= SPARE:
                self._sprint_until = now + SPRINT
        self._load = load
        self._read_at = now

    def _share(self, now: float, urgency: JobUrgency) -> float:
        if urgency is JobUrgency.DUE or self._load is None or now < self._sprint_until:
            return inf
        if urgency is JobUrgency.DEFERRED:
            return MIN_SHARE
        return max(MIN_SHARE, self._load.per_thread)


@contextmanager
def paced_by(pacer: JobPacer) -> Iterator[None]:
    """Make the main thread, which must be the caller, take the pacer's pauses."""
    is_active = True

    def on_timer(_number: int, _frame: object) -> None:
        if not is_active:  # A timer that outlived the interpreter's handlers would kill it.
            return
        if pause := pacer.pause(time.monotonic(), time.process_time()):
            time.sleep(pause)
        # With a periodic timer, the work of other threads would nest these calls.
        signal.setitimer(signal.ITIMER_PROF, QUANTUM)

    signal.signal(signal.SIGPROF, on_timer)
    signal.siginterrupt(signal.SIGPROF, False)
    signal.setitimer(signal.ITIMER_PROF, QUANTUM)
    try:
        yield
    finally:
        is_active = False
        signal.setitimer(signal.ITIMER_PROF, 0)
