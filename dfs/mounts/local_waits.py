"""Waits in trio for local daemons that a busy machine has delayed.

`dfs.system.progress` has the rule. This module applies it to cancel scopes, and to requests with
fixed timeouts of their own, which must be safe to repeat.
"""

import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path

import trio

from dfs.errors import Busy, DeadlineExceeded, NoQuorum, Unreachable
from dfs.mounts.local_daemons import LocalDaemons
from dfs.system.progress import SAMPLE_INTERVAL, Pids, ProgressDeadline, SoftTimeout

log = logging.getLogger(__name__)

CONTACT_TIMEOUT = SoftTimeout(30.0)  # seconds after which no further attempt begins
MIN_ATTEMPT = 10.0  # seconds for a repeated request, which a starved daemon answers slowly
MIN_STARVED = 1.0  # seconds; less does not explain why a request has timed out
RECOVERY = 2.0  # seconds after a starvation in which a daemon may still fail requests
_NO_ANSWER = (Unreachable, DeadlineExceeded, Busy, NoQuorum)


@contextlib.contextmanager
def _sampling(look: Callable[[], None]) -> Iterator[None]:
    """Call `look` every `SAMPLE_INTERVAL` while the block awaits something.

    A system task does that, because the block may enter nurseries that outlive it.
    """
    scope = trio.CancelScope()

    async def repeat() -> None:
        with scope:
            while True:
                await trio.sleep(SAMPLE_INTERVAL)
                look()

    trio.lowlevel.spawn_system_task(repeat)
    try:
        yield
    finally:
        scope.cancel()


@contextlib.contextmanager
def sampled_deadline(
    timeout: float, pids: Pids, transfers: Callable[[], bool] = lambda: False
) -> Iterator[ProgressDeadline]:
    """Begin a deadline that keeps watching its processes while the block awaits something."""
    deadline = ProgressDeadline(timeout, pids, trio.current_time, transfers=transfers)
    with _sampling(deadline.sample):
        yield deadline


@contextlib.contextmanager
def move_on_at_expiry(deadline: ProgressDeadline) -> Iterator[trio.CancelScope]:
    """As `trio.move_on_at`, for a deadline that moves while its processes are starved."""
    scope = trio.CancelScope()

    def cancel_if_expired() -> None:
        if deadline.expired():
            scope.cancel()

    with scope, _sampling(cancel_if_expired):
        yield scope


async def until_deadline[T](request: Callable[..., Awaitable[T]], timeout: float, pids: Pids) -> T:
    """Await `request(timeout=...)`, and repeat it for the time that a `SoftTimeout` has gained.

    The request itself must keep trying for its timeout. Raises its last error, with the cause.
    """
    with sampled_deadline(timeout, pids) as deadline:
        seconds = float(timeout)
        while True:
            try:
                return await request(timeout=seconds)
            except _NO_ANSWER as e:
                if not isinstance(timeout, SoftTimeout) or deadline.expired():
                    raise type(e)(f"{e}{deadline.cause()}", *e.details) from e
            await trio.sleep(SAMPLE_INTERVAL)
            seconds = max(deadline.remaining(), min(timeout, MIN_ATTEMPT))


async def repeat_if_starved[T](
    file: Path, request: Callable[[], Awaitable[T]], timeout: float = CONTACT_TIMEOUT
) -> T:
    """Await `request()`, and repeat it if starved local daemons explain why it got no answer.

    A cluster that is down or has no quorum fails after one attempt, as does one on other machines.
    No attempt begins after `timeout` seconds.
    """
    daemons = LocalDaemons(file)
    recovered_at = 0.0  # in the deadline's elapsed seconds
    with sampled_deadline(timeout, daemons) as deadline:
        while True:
            began, starved = deadline.elapsed, deadline.starved
            try:
                return await request()
            except _NO_ANSWER as e:
                enough = max(MIN_STARVED, (deadline.elapsed - began) / 2)
                if deadline.starved - starved >= enough:
                    # A daemon that runs again first fails the requests whose timeouts have passed.
                    # Several attempts can meet that, each too short to show a starvation.
                    recovered_at = deadline.elapsed + RECOVERY
                if began >= recovered_at or not daemons():
                    raise
                if deadline.expired():
                    raise type(e)(f"{e}{deadline.cause()}", *e.details) from e
                log.info("the machine is busy: still waiting for its daemons")
            await trio.sleep(SAMPLE_INTERVAL)


@contextlib.asynccontextmanager
async def entered_under_load[T](
    file: Path, opening: Callable[[], contextlib.AbstractAsyncContextManager[T]]
) -> AsyncIterator[T]:
    """Enter `opening()` for the block, with the attempts of `repeat_if_starved`."""
    async with contextlib.AsyncExitStack() as stack:
        yield await repeat_if_starved(file, lambda: stack.enter_async_context(opening()))


def move_on_unless_starved(
    seconds: float, daemons: Pids, transfers: Callable[[], bool] = lambda: False
) -> contextlib.AbstractContextManager[trio.CancelScope]:
    """As `trio.move_on_after`, without counting the time in which one of `daemons` is starved."""
    deadline = ProgressDeadline(
        SoftTimeout(seconds), daemons, trio.current_time, transfers=transfers
    )
    return move_on_at_expiry(deadline)
