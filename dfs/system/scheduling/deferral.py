"""Lets a task declare that the jobs which it runs in other processes can wait.

Like a cancel scope, the declaration reaches through the layers between the code that knows why a
job runs and the code that starts it. `dfs.daemon.job_pacer` describes its effect.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

# Seconds for which a job is deferred although a request waits for it. Most such requests renew the
# usage of a quota in the background, and allow twice as long.
REQUEST_GRACE = 1.0

_is_due: ContextVar[Callable[[], bool]] = ContextVar("is_due", default=lambda: True)


@contextmanager
def deferring_jobs(*, unless: Callable[[], bool] = lambda: False) -> Iterator[None]:
    """Defer the jobs of this block and of the tasks that it starts. `unless` is polled."""
    token = _is_due.set(unless)
    try:
        yield
    finally:
        _is_due.reset(token)


def are_jobs_deferred() -> bool:
    """Whether the jobs of the calling task can wait at this moment."""
    is_due = _is_due.get()
    return not is_due()
