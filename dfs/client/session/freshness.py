"""Freshness: how old the newest confirmed answer is, and waiting or asking for a newer one."""

import trio

from dfs.base.clock import Clock
from dfs.client.session.waiter import ResultWaiter

FRESH_SECONDS = 1.5  # seconds a confirmed answer keeps a view fresh


class Freshness:
    """A view is fresh while the last confirmed answer was asked for `FRESH_SECONDS` seconds ago or less.

    Counting from the question, not the answer, makes it a promise: nothing older than that is
    shown, however long the answer took.  For an operation that has to wait, the seconds count back
    from its start (`covers`): an answer to a question asked after that is new enough for it, even
    if a busy cluster took longer than `FRESH_SECONDS` to give it.
    """

    __slots__ = (
        "_clock", "_confirmed", "_looks", "_news", "_over", "_wanted", "limit", "refused",
    )  # fmt: skip

    def __init__(self, clock: Clock) -> None:
        """Not fresh.  `limit` may be raised for as long as nobody else can change anything."""
        self._clock = clock
        self.limit = FRESH_SECONDS
        self.refused = ""  # why we may not ask any more, until we may again
        self._confirmed = float("-inf")
        self._over = False
        self._news = trio.lowlevel.ParkingLot()
        self._looks: list[ResultWaiter] = []
        self._wanted = trio.lowlevel.ParkingLot()

    @property
    def now(self) -> bool:
        """Whether the view may answer."""
        return self._clock.monotonic() - self._confirmed <= self.limit

    def covers(self, began: float) -> bool:
        """Whether the view may answer an operation that began at this monotonic time."""
        return self._confirmed >= began - FRESH_SECONDS or self.now

    @property
    def age(self) -> float:
        """Seconds since the last confirmed answer was asked for."""
        return self._clock.monotonic() - self._confirmed

    def confirm(self, asked_at: float) -> None:
        """A confirmed answer came to a question asked at `asked_at`."""
        self._confirmed = max(self._confirmed, asked_at)
        self.refused = ""
        if self._news:
            self._news.unpark_all()

    def lose(self) -> None:
        """Not fresh until the next answer."""
        self._confirmed = float("-inf")

    def end(self) -> None:
        """Never fresh again: there is nothing to wait for."""
        self._over = True
        self._news.unpark_all()

    def refuse(self, why: str) -> None:
        """No answer will come unless somebody lets us in again: nobody waits for that."""
        self.refused = why
        self.lose()
        self._news.unpark_all()

    def wake(self) -> None:
        """The view moved: let those who wait look again."""
        self._news.unpark_all()

    async def wait_news(self) -> None:
        """Until the next `confirm` or `wake`."""
        await self._news.park()

    async def wait(self, give_up: float, began: float) -> bool:
        """Until the view `covers(began)`, a refusal, or the time `give_up`; whether it does."""
        with trio.move_on_at(give_up):
            while not (self.covers(began) or self._over or self.refused):
                await self._news.park()
        return self.covers(began)

    def look(self) -> ResultWaiter:
        """Have a home asked, from now on; resolved when the view has what was there by then."""
        waiter = ResultWaiter()
        self._looks.append(waiter)
        self._wanted.unpark_all()
        return waiter

    async def wait_looks(self) -> list[ResultWaiter]:
        """Until somebody looks: all who wait for the next question to the home."""
        while not self._looks:
            await self._wanted.park()
        looks, self._looks = self._looks, []
        return looks
