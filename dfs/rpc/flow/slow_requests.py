"""Tells the users of an endpoint that its requests spend their time on a slow link."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

import trio

from dfs.env import Rpc
from dfs.rpc.flow.progress import CHECK_INTERVAL

MAX_PAUSE = 3600.0  # seconds; other requests may keep the link full for ever

Listener = Callable[[str], None]  # gets the name of the request's method, and must not raise


class SlowRequests:
    """Calls its listeners about once a second for each request that is slow but moves."""

    def __init__(self) -> None:
        self.are_possible = False  # whether the endpoint has connected to another machine
        self.reports = 0  # the number of calls of `report`
        self._listeners: list[Listener] = []

    @contextmanager
    def listening(self, listener: Listener) -> Iterator[None]:
        """Call `listener` for the duration of a block."""
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    @contextmanager
    def move_on_after(self, seconds: float) -> Iterator[trio.CancelScope]:
        """As `trio.move_on_after`, without counting the time in which slow requests move."""
        counted_until = trio.current_time()
        scope = trio.move_on_at(counted_until + seconds)
        latest = scope.deadline + MAX_PAUSE

        def pause(_method: str) -> None:
            nonlocal counted_until
            now = trio.current_time()
            if scope.deadline < latest:
                scope.deadline += min(now - counted_until, 2 * CHECK_INTERVAL)
            counted_until = now

        with scope, self.listening(pause):
            yield scope

    def report(self, method: str) -> None:
        """Call the listeners, which may send requests."""
        self.reports += 1
        for listener in self._listeners:
            listener(method)


_of_endpoints: WeakKeyDictionary[Rpc, SlowRequests] = WeakKeyDictionary()


def slow_requests_of(rpc: Rpc) -> SlowRequests:
    """The instance that an endpoint and its users share."""
    return _of_endpoints.setdefault(rpc, SlowRequests())
