"""Checks that all systems get the CPUs on the same terms.

With autogroup scheduling (sched(7)), each session gets an equal share, and nice values apply only
within a session.  Daemons therefore run outside the benchmark's session, and with its nice value.
A system may lower the priority of its own background work.
"""

import contextlib
import os
from pathlib import Path
from typing import NamedTuple


class Priority(NamedTuple):
    """How the kernel schedules a thread."""

    session: int
    session_nice: int
    nice: int
    real_time: bool


def of_thread(thread):
    autogroup = Path(f"/proc/{thread}/autogroup")
    words = autogroup.read_text().split() if autogroup.exists() else []
    return Priority(
        session=os.getsid(thread),
        session_nice=int(words[-1]) if words else 0,
        nice=os.getpriority(os.PRIO_PROCESS, thread),
        real_time=os.sched_getparam(thread).sched_priority > 0,
    )


def of_benchmark():
    return of_thread(os.getpid())


def inequality(priority, benchmark):
    """How a daemon's priority breaks the rules, or None."""
    if priority.real_time:
        return "has a real-time priority"
    if priority.nice < benchmark.nice:
        return f"has nice {priority.nice} instead of {benchmark.nice}"
    if priority.session == benchmark.session:
        return "shares the benchmark's session"
    if priority.session_nice < 0:
        return f"has a session with nice {priority.session_nice}"
    return None


def check(pids):
    """Raise RuntimeError if a thread of these processes has an unequal priority."""
    benchmark = of_benchmark()
    for pid in pids:
        for name, priority in _threads(pid):
            if reason := inequality(priority, benchmark):
                raise RuntimeError(f"the comparison is unfair: {name} (pid {pid}) {reason}")


def _threads(pid):
    """The names and priorities of a process's threads, without those that end in the meantime."""
    found = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                name = (task / "comm").read_text().strip()
                found.append((name, of_thread(int(task.name))))
    return found
