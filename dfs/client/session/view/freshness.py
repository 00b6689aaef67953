"""The bound on how stale a session's view may be."""

import errno
from math import inf

import trio

from dfs.base.clock import Clock
from dfs.client.session.leases.own_leases import OwnLeases
from dfs.system.scheduling.future import ResultWaiter

FRESH_SECONDS = 1.5  # for which a confirmed reply keeps the view fresh


class Freshness:
    """Tracks whether the view is *fresh*, which means that it may answer without a request.

    The view is fresh for `FRESH_SECONDS` after the *sending* of the last request whose reply a
    majority confirmed, so the bound holds however long the reply took. For an operation that has
    to wait, the seconds count back from its start (`covers`), so even a slow reply serves it.
    The view is also fresh for as long as the session's write lease on `/` excludes other sessions.

    While another session holds the write lease, replies still bring the journal, but the view lacks
    that session's pending changes. It is then only *following*, and not fresh.
    """

    __slots__ = (
        "_clock", "_confirmed", "_ended", "_followed", "_news", "_own_leases", "_refresh_wanted",
        "_refreshes", "denied", "denied_errno", "permanent",
    )  # fmt: skip

    def __init__(self, clock: Clock, own_leases: OwnLeases) -> None:
        """The view starts stale."""
        self._clock = clock
        self._own_leases = own_leases
        self.permanent = False  # The view shows a restore point, so it needs no confirmation.
        self.denied = ""  # why access is denied, until the next confirmed reply
        self.denied_errno = errno.EACCES
        self._confirmed = self._followed = float("-inf")
        self._ended = False
        self._news = trio.lowlevel.ParkingLot()
        self._refreshes: list[tuple[float, ResultWaiter[bool]]] = []
        self._refresh_wanted = trio.lowlevel.ParkingLot()

    @property
    def is_fresh(self) -> bool:
        """Whether the view may answer an operation that starts now."""
        now = self._clock.monotonic()
        if now - self._confirmed <= FRESH_SECONDS:
            return True
        if self.permanent:
            return not (self.denied or self._ended)
        return self._own_leases.excludes_others(now)

    def covers(self, began: float) -> bool:
        """Whether the view may answer an operation that started at the monotonic time `began`."""
        return self._confirmed >= began - FRESH_SECONDS or self.is_fresh

    @property
    def confirmed_at(self) -> float:
        """The monotonic time at which the last confirmed request was sent."""
        return self._confirmed

    @property
    def age(self) -> float:
        """Seconds since the last confirmed request was sent."""
        return self._clock.monotonic() - self._confirmed

    @property
    def is_following(self) -> bool:
        """Whether the view is not fresh only because another session holds the write lease."""
        return self._followed > self._confirmed

    @property
    def journal_age(self) -> float:
        """Seconds since the last request was sent that brought the whole journal."""
        return self._clock.monotonic() - max(self._confirmed, self._followed)

    @property
    def has_journal(self) -> bool:
        """Whether any reply has brought the whole journal since the view was last invalidated."""
        return self._confirmed > -inf or self._followed > -inf

    @property
    def is_awaited(self) -> bool:
        """Whether a task waits for the view to be confirmed or to advance."""
        return bool(self._news)

    def follow(self, asked_at: float) -> None:
        """Like `confirm`, for a reply that names another session as the lease holder."""
        self._followed = max(self._followed, asked_at)
        self.denied = ""

    def confirm(self, asked_at: float) -> None:
        """Record a confirmed reply to a request that was sent at `asked_at`."""
        self._confirmed = max(self._confirmed, asked_at)
        self.denied = ""
        if self._news:
            self._news.unpark_all()

    def invalidate(self) -> None:
        """Make the view stale until the next confirmed reply."""
        self._confirmed = self._followed = float("-inf")
        if self._own_leases.volume is not None:  # It would keep the view fresh.
            self._own_leases.expire()

    def end(self) -> None:
        """End all current and future waits, because the view will never be fresh again."""
        self._ended = True
        self._news.unpark_all()

    def deny(self, why: str, number: int = errno.EACCES) -> None:
        """End all waits until the next confirmed reply, because access is denied."""
        self.denied = why
        self.denied_errno = number
        self.invalidate()
        self._news.unpark_all()

    def wake(self) -> None:
        """Wake all waiting tasks, because the view has advanced."""
        self._news.unpark_all()

    async def wait_news(self) -> None:
        """Wait until the view is confirmed or advances, or waiting becomes pointless."""
        await self._news.park()

    async def wait(self, limit: trio.CancelScope, began: float) -> bool:
        """Wait for `covers(began)`, within the scope `limit`; returns whether it holds."""
        with limit:
            while not (self.covers(began) or self._ended or self.denied):
                await self._news.park()
        return self.covers(began)

    def request_refresh(self) -> ResultWaiter[bool]:
        """Ask the refresh task for a new request; the waiter resolves once its reply is applied."""
        waiter: ResultWaiter[bool] = ResultWaiter()
        self._refreshes.append((self._clock.monotonic(), waiter))
        self._refresh_wanted.unpark_all()
        return waiter

    async def take_refresh_requests(self) -> list[tuple[float, ResultWaiter[bool]]]:
        """Wait for refresh requests, and return each with its time, the oldest first."""
        while not self._refreshes:
            await self._refresh_wanted.park()
        refreshes = self._refreshes
        self._refreshes = []
        return refreshes
