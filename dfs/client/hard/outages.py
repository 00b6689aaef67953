"""Waiting out outages in a *hard* session, which is one whose deadline is infinite.

Requests to the leader are resent until the deadline anyway. This module repeats the other requests,
for tree nodes and chunks, which are idempotent because their content names them.

Any other mount repeats its requests for chunks too, but only until an outage has lasted for its
deadline (`DeadlineRetrier`).
"""

import errno
import logging
from collections.abc import Awaitable, Callable
from itertools import count
from math import inf

import trio

from dfs.base.backoff import backoff
from dfs.errors import (
    Busy,
    Corrupt,
    DeadlineExceeded,
    FsError,
    NoQuorum,
    NotHome,
    StaleEpoch,
    Unreachable,
)

log = logging.getLogger(__name__)

DEADLINE = 30.0  # seconds until an operation fails with EIO, unless the session is hard
# These errors prove nothing about the data, unlike `NotFound`, which every server has confirmed.
OUTAGE_ERRORS = (NoQuorum, Unreachable, DeadlineExceeded, Busy, StaleEpoch, NotHome)
PAUSE = (0.1, 2.0)  # seconds between attempts: the first and the longest
# A server quarantines a corrupt copy, so a later attempt shows whether a good one is only away.
CORRUPT_ATTEMPTS = 5


class OutageRetrier:
    """Repeats the idempotent requests of a hard session. Other sessions make one attempt."""

    def __init__(self, *, hard: bool, check: Callable[[], None]) -> None:
        """`check` raises `FsError` if further attempts are pointless."""
        self._hard = hard
        self._check = check
        self._running: dict[trio.CancelScope, float] = {}  # with their start, the oldest first
        self._repeated: set[trio.CancelScope] = set()  # those that have met an outage
        self._next_warning = float("-inf")

    @property
    def longest_wait(self) -> float:
        """Seconds since the oldest unfinished request began; 0 if there is none."""
        return next((trio.current_time() - began for began in self._running.values()), 0.0)

    def is_stalled(self, patience: float, moved_at: float) -> bool:
        """Whether a request has waited for `patience` seconds, and not merely for a slow link.

        `moved_at` is when the client's data last moved. That does not excuse a request which has
        failed, because its further attempts move bytes to the remaining servers.
        """
        since = trio.current_time() - patience
        suspects = self._running if moved_at < since else self._repeated
        return any(self._running[scope] < since for scope in suspects)

    async def call[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `request`, or raise its first error that is not an outage."""
        if not self._hard:
            return await request()
        with trio.CancelScope() as scope:
            self._running[scope] = trio.current_time()
            try:
                return await self._repeat(request, scope)
            finally:
                del self._running[scope]
                self._repeated.discard(scope)
        raise FsError("the client has stopped waiting for the cluster", errno.EIO)

    async def _repeat[T](self, request: Callable[[], Awaitable[T]], scope: trio.CancelScope) -> T:
        attempts = count()
        corrupt = count(1)
        while True:
            try:
                return await request()
            except Corrupt:
                if next(corrupt) == CORRUPT_ATTEMPTS:
                    raise
            except OUTAGE_ERRORS as e:
                self._check()
                self._repeated.add(scope)
                if trio.current_time() >= self._next_warning:
                    self._next_warning = trio.current_time() + 2 * DEADLINE
                    log.warning("waiting for the cluster: %s", e)
            await trio.sleep(backoff(next(attempts), *PAUSE))

    def until(self, deadline: float) -> DeadlineRetrier:
        """Return a retrier for the same session that gives up after this many seconds."""
        return DeadlineRetrier(deadline, self._check)

    def abort(self) -> None:
        """Fail the unfinished requests with EIO."""
        for scope in self._running:
            scope.cancel()


class DeadlineRetrier:
    """Repeats idempotent requests during the first seconds of an outage, such as a restart.

    All requests share the deadline. One call of a program can make several in turns, and must still
    fail in time.
    """

    def __init__(self, deadline: float, check: Callable[[], None]) -> None:
        """`check` raises `FsError` if further attempts are pointless."""
        self._deadline = deadline
        self._check = check
        self._outage_began = 0.0
        self._failed_at = -inf  # the latest failure, unless a success has followed

    async def call[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `request`, or raise the error of its last attempt."""
        attempts = count()
        give_up = inf
        while True:
            began = trio.current_time()
            try:
                result = await request()
            except OUTAGE_ERRORS:
                now = trio.current_time()
                if began > self._failed_at + 2 * PAUSE[1]:
                    self._outage_began = began
                self._failed_at = now
                give_up = min(give_up, self._outage_began + self._deadline)
                pause = backoff(next(attempts), *PAUSE)
                # No attempt is cut short, because it may be crossing a slow link. None begins
                # that would pass the deadline if it failed as slowly as this one.
                if now + pause + (now - began) > give_up:
                    raise
                self._check()
            else:
                self._failed_at = -inf
                return result
            await trio.sleep(pause)
