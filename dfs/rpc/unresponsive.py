"""Remembers which nodes were recently unresponsive, so that callers try them last.

All users of an endpoint share one record, so a stopped node costs its timeout only once. Unlike the
circuit breaker, this only changes the order of attempts. Nodes are identified by role and number,
because a reply can arrive after a new map has moved or removed the node.
"""

import math
from collections.abc import Callable
from weakref import WeakKeyDictionary

from dfs.base.clock import Clock
from dfs.env import Rpc

AVOIDED = 5.0  # seconds


class UnresponsiveNodes:
    """The nodes that recently failed to reply; false if there are none."""

    __slots__ = ("_failed_at", "_monotonic", "_until")

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._until: dict[tuple[str, int], float] = {}
        self._failed_at: dict[tuple[str, int], float] = {}  # kept until the node replies

    def __bool__(self) -> bool:
        return bool(self._until)

    def failed(self, role: str, node: int) -> None:
        """Record that the node did not reply, or was much slower than others."""
        self._failed_at[role, node] = now = self._monotonic()
        self._until[role, node] = now + AVOIDED

    def answered(self, role: str, node: int) -> None:
        """Record that the node replied."""
        if self._failed_at:
            self._failed_at.pop((role, node), None)
            self._until.pop((role, node), None)

    def failed_at(self, role: str, node: int) -> float:
        """When the node last failed, however long ago, or `-inf` if it has replied since."""
        return self._failed_at.get((role, node), -math.inf)

    def avoids(self, role: str, node: int) -> bool:
        """Whether the node should be tried last."""
        until = self._until.get((role, node))
        if until is None:
            return False
        if until <= self._monotonic():
            del self._until[role, node]
            return False
        return True


_of_endpoints: "WeakKeyDictionary[Rpc, UnresponsiveNodes]" = WeakKeyDictionary()


def unresponsive_nodes_of(rpc: Rpc, clock: Clock) -> UnresponsiveNodes:
    """The record that all users of an endpoint share."""
    found = _of_endpoints.get(rpc)
    if found is None:
        found = _of_endpoints[rpc] = UnresponsiveNodes(clock.monotonic)
    return found
