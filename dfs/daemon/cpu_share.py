"""The processor time of a background child: what nobody else wants, until it has waited too long.

Where the kernel groups processes by session (sched(7), "autogroup"), each group gets an equal share
and nice values count only inside one.  So a child has a session of its own, which alone halves the
worst delays of its daemon, and the least weight among all groups.  On a busy machine that can be
next to nothing, while commits may wait for a fold: a job that has waited for `STARVATION_LIMIT` seconds
gets the share of everybody else until it is done.  Both need no privileges.

Elsewhere (in a control group that limits the processor, on other kernels) the child's nice value
counts, and this does nothing.
"""

import errno
from pathlib import Path

LOW, FAIR = 19, 0  # nice values of the group
STARVATION_LIMIT = 1.0  # seconds that a job waits for a processor, all in all


class CpuShare:
    """Sets the share of one child, which is in a session of its own."""

    __slots__ = ("_nice", "_pid", "_waited")

    def __init__(self, pid: int) -> None:
        """Of the child `pid`; nothing is set yet."""
        self._pid = pid
        self._nice = FAIR
        self._waited = 0.0

    def begin(self) -> None:
        """A job begins."""
        self._waited = self._waits()
        self._set(LOW)

    def check(self) -> None:
        """Call about once a second while the job runs."""
        self._set(FAIR if self._waits() - self._waited > STARVATION_LIMIT else LOW)

    def _waits(self) -> float:
        """Seconds for which the child was ready to run and did not, since it started."""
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
