"""One record for each daemon that an endpoint calls. `PEERS.md` lists its writers and readers."""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import NamedTuple
from weakref import WeakKeyDictionary

from dfs.base.clock import Clock
from dfs.cluster.map import CHUNK, METADATA
from dfs.env import Priority, Rpc
from dfs.errors import DeadlineExceeded, Unreachable
from dfs.rpc import calls
from dfs.rpc.latency import SLOW, Latency
from dfs.wire.methods import node_rpc

AVOIDED = 5.0  # seconds after a failure in which a peer is asked last
RECHECK_INTERVAL = 3.0  # seconds between two pings to a silent peer
MAX_PEERS = 4096  # records for each role


class ServedRead(NamedTuple):
    """When a read was requested and answered, by trio's clock."""

    sent: float
    answered: float
    link_share: float = 0.0  # of that time, in which bytes were moving


@dataclass(slots=True)
class PeerRecord:
    """The measurements of one daemon. Times are monotonic seconds, unless they are trio's."""

    latency: Latency
    failed_at: float = -inf  # unless it has answered since
    outage: str = ""  # why a caller has given it up, unless it has answered since
    rechecked_at: float = -inf
    read_pace: float = 0.0  # average seconds for a unit of bytes
    read_pace_until: float = -inf  # when that average expires
    disk_pace: float = 0.0  # seconds for a unit in the latest read from its disk on this machine
    last_served: ServedRead | None = None  # over the network
    hedged_at: float = inf  # trio's time of the open hedge that probes its speed
    offer_rate: float = 0.0  # bytes a second of its last offer, or 0 once that has led to a trial


class _RecordsOfRole(dict[int, PeerRecord]):
    """Records by node number. A lookup creates a missing one, which may displace the oldest."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._now = monotonic

    def __missing__(self, node: int) -> PeerRecord:
        if len(self) >= MAX_PEERS:
            del self[next(iter(self))]
        return self.setdefault(node, PeerRecord(Latency(self._now)))


class PeerRecords:
    """The records of one endpoint. The object is true while it `avoids` some peer."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self.metadata = _RecordsOfRole(monotonic)
        self.chunk = _RecordsOfRole(monotonic)
        self.by_role = {METADATA: self.metadata, CHUNK: self.chunk}
        self._now = monotonic
        self._may_avoid = False  # saves the search while all peers answer

    def __bool__(self) -> bool:
        self._may_avoid = self._may_avoid and any(
            self.avoids(role, node) for role, records in self.by_role.items() for node in records
        )
        return self._may_avoid

    @property
    def slow(self) -> bool:
        """Whether some metadata node has been slow lately."""
        return any(record.latency.seconds > SLOW for record in self.metadata.values())

    def failed(self, role: str, node: int, outage: str = "") -> None:
        """Record that a peer did not reply, or was much slower than others.

        Only a caller that has waited its full timeout, or could not connect, names an `outage`.
        """
        record = self.by_role[role][node]
        record.failed_at = self._now()
        record.outage = outage or record.outage
        self._may_avoid = True

    def answered(self, role: str, node: int) -> None:
        """Record a reply, which ends the peer's silence for all callers."""
        record = self.by_role[role][node]
        record.failed_at = record.rechecked_at = -inf
        record.outage = ""

    def failed_at(self, role: str, node: int) -> float:
        """When a peer last failed, however long ago, or `-inf` if it has replied since."""
        return self.by_role[role][node].failed_at

    def avoids(self, role: str, node: int) -> bool:
        """Whether a peer should be tried last."""
        failed_at = self.by_role[role][node].failed_at
        return failed_at > -inf and self._now() < failed_at + AVOIDED

    def recheck(
        self, rpc: Rpc, role: str, node: int, address: str, *, timeout: float, priority: Priority
    ) -> None:
        """Ping a silent peer in the background, unless some caller has just done so."""
        record = self.by_role[role][node]
        if self._now() < record.rechecked_at + RECHECK_INTERVAL:
            return
        record.rechecked_at = self._now()

        def note(answer: object) -> None:
            if not isinstance(answer, Unreachable | DeadlineExceeded):
                self.answered(role, node)
            elif self.failed_at(role, node) > -inf:
                self.failed(role, node)

        calls.call_with_callback(
            rpc, address, node_rpc.PING, (), timeout=timeout, on_reply=note, priority=priority
        )


_of_endpoints: WeakKeyDictionary[Rpc, PeerRecords] = WeakKeyDictionary()


def peers_of(rpc: Rpc, clock: Clock) -> PeerRecords:
    """The records that all users of an endpoint share."""
    found = _of_endpoints.get(rpc)
    if found is None:
        found = _of_endpoints[rpc] = PeerRecords(clock.monotonic)
    return found
