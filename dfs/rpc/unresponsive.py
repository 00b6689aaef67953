"""Who did not answer lately: whoever has a choice asks them last.

There is one memory for each endpoint, whatever it is used for: a node that is stopped costs its
deadline once, not once for keys, once for volumes and once for tree nodes.  `dfs.rpc.breaker` is
about single connections, which it tries again; this only changes an order.  Nodes are remembered by
role and number: an answer may come after a map in which its node is no more, or is elsewhere.
"""

from collections.abc import Callable
from weakref import WeakKeyDictionary

from dfs.base.clock import Clock
from dfs.env import Rpc

AVOIDED = 5.0  # seconds


class UnresponsiveNodes:
    """False when everybody answers, as far as is known."""

    __slots__ = ("_monotonic", "_until")

    def __init__(self, monotonic: Callable[[], float]) -> None:
        """Nothing is known yet."""
        self._monotonic = monotonic
        self._until: dict[tuple[str, int], float] = {}

    def __bool__(self) -> bool:
        """Whether anybody may have to be asked last."""
        return bool(self._until)

    def failed(self, role: str, node: int) -> None:
        """It did not answer, or much later than others do."""
        self._until[role, node] = self._monotonic() + AVOIDED

    def answered(self, role: str, node: int) -> None:
        """It is there."""
        if self._until:
            self._until.pop((role, node), None)

    def avoids(self, role: str, node: int) -> bool:
        """Whether to ask it last."""
        until = self._until.get((role, node))
        if until is None:
            return False
        if until <= self._monotonic():
            del self._until[role, node]
            return False
        return True


_of_endpoints: "WeakKeyDictionary[Rpc, UnresponsiveNodes]" = WeakKeyDictionary()


def unresponsive_nodes_of(rpc: Rpc, clock: Clock) -> UnresponsiveNodes:
    """The memory of an endpoint."""
    found = _of_endpoints.get(rpc)
    if found is None:
        found = _of_endpoints[rpc] = UnresponsiveNodes(clock.monotonic)
    return found
