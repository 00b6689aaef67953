"""COMPAT(0.4): a program's own estimates by address. dfs keeps its estimates in `PeerRecords`."""

from collections import defaultdict
from collections.abc import Callable
from weakref import WeakKeyDictionary

from dfs.base.clock import Clock
from dfs.env import Rpc
from dfs.rpc.latency import SLOW, Latency


class Latencies:
    """A `Latency` for each address."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._nodes = defaultdict[str, Latency](lambda: Latency(now))

    def of(self, address: str) -> Latency:
        """The estimate for a node."""
        return self._nodes[address]

    @property
    def slow(self) -> bool:
        """Whether some node has been slow lately."""
        return any(latency.seconds > SLOW for latency in self._nodes.values())

    def at_least(self, address: str) -> float:
        """See `Latency.at_least`."""
        return self.of(address).at_least

    def probe(self, rpc: Rpc, address: str, *, every: float) -> None:
        """See `Latency.probe`."""
        self.of(address).probe(rpc, address, every=every)


_of_endpoints: WeakKeyDictionary[Rpc, Latencies] = WeakKeyDictionary()


def latencies_of(rpc: Rpc, clock: Clock) -> Latencies:
    """The estimates that belong to an endpoint."""
    return _of_endpoints.setdefault(rpc, Latencies(clock.monotonic))
