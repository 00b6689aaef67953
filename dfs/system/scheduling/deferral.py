"""Lets a task declare that the jobs which it runs in other processes can wait.

Like a cancel scope, the declaration reaches through the layers between the code that knows why a
job runs and the code that starts it. `dfs.daemon.job_pacer` describes its effect.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

# Seconds for which a job is deferred although a request waits for it. Most such requests renew the
# usage of a quota in the background, and allow twice as long.
REQUEST_GRACE = 1.0


@dataclass(slots=True)
class JobDeferral:
    """The state of one `deferring_jobs` block."""

    is_due: Callable[[], bool]
    paused: float = 0.0  # seconds; a rule that depends on the jobs' duration must subtract them


_deferral: ContextVar[JobDeferral | None] = ContextVar("deferral", default=None)


@contextmanager
def deferring_jobs(*, unless: Callable[[], bool] = lambda: False) -> Iterator[JobDeferral]:
    """Defer the jobs of this block and of the tasks that it starts. `unless` is polled."""
    deferral = JobDeferral(unless)
    token = _deferral.set(deferral)
    try:
        yield deferral
    finally:
        _deferral.reset(token)


def are_jobs_deferred() -> bool:
    """Whether the jobs of the calling task can wait at this moment."""
    deferral = _deferral.get()
    return deferral is not None and not deferral.is_due()


def are_jobs_due() -> bool:
    """Whether the deferral of the calling task's jobs has ended, so that something awaits them."""
    deferral = _deferral.get()
    return deferral is not None and deferral.is_due()


def note_job_pauses(seconds: float) -> None:
    """Record for how long a job of the calling task has paused because it was deferred."""
    if deferral := _deferral.get():
        deferral.paused += seconds
