"""Gives a background child process only idle CPU time, unless the child starves.

With autogroup scheduling (sched(7)), each session gets an equal CPU share, and nice values apply
only within a session. A child therefore gets its own session, which alone halves the daemon's worst
delays, and the lowest group weight. Commits may wait for a checkpoint, however, so a job that has
waited `STARVATION_LIMIT` seconds for a CPU gets a normal share until it ends.

This needs no privileges. Without autogroups, as in a CPU-limited cgroup, it has no effect.
"""

import errno
from pathlib import Path

LOW, FAIR = 19, 0  # nice values of the group
STARVATION_LIMIT = 1.0  # total seconds that a job may wait for a CPU at low weight


class CpuShare:
    """Sets the autogroup weight of one child process, which has its own session."""

    __slots__ = ("_nice", "_pid", "_waited")

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._nice = FAIR
        self._waited = 0.0

    def begin(self) -> None:
        """Start a job at the lowest weight."""
        self._waited = self._waits()
        self._set(LOW)

    def check(self) -> None:
        """Call about once a second while the job runs."""
        self._set(FAIR if self._waits() - self._waited > STARVATION_LIMIT else LOW)

    def _waits(self) -> float:
        """The total seconds for which the child has been runnable but not running."""
        try:
            return int(Path(f"/proc/{self._pid}/schedstat").read_text().split()[1]) / 1e9
        except (OSError, IndexError):  # it ended, or the kernel does not count
            return 0.0

    def _set(self, nice: int) -> None:
        if nice == self._nice:
            return
        try:
            Path(f"/proc/{self._pid}/autogroup").write_text(str(nice))
        except OSError as e:
            if e.errno == errno.EAGAIN:  # one change in 0.1 s is allowed: at the next check
                return
        self._nice = nice
