"""Tells the users of an endpoint that its requests spend their time on a slow link."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

from dfs.env import Rpc

Listener = Callable[[str], None]  # gets the name of the request's method, and must not raise


class SlowRequests:
    """Calls its listeners about once a second for each request that is slow but moves."""

    def __init__(self) -> None:
        self.are_possible = False  # whether the endpoint has connected to another machine
        self._listeners: list[Listener] = []

    @contextmanager
    def listening(self, listener: Listener) -> Iterator[None]:
        """Call `listener` for the duration of a block."""
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    def report(self, method: str) -> None:
        """Call the listeners; the endpoint does this from its timer task."""
        for listener in self._listeners:
            listener(method)


_of_endpoints: "WeakKeyDictionary[Rpc, SlowRequests]" = WeakKeyDictionary()


def slow_requests_of(rpc: Rpc) -> SlowRequests:
    """The instance that an endpoint and its users share."""
    return _of_endpoints.setdefault(rpc, SlowRequests())
