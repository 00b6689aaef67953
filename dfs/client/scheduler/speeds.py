"""The recent read speed of each chunkserver, over the network or from its local disk."""

from collections.abc import Callable, Iterable

from dfs.rpc.peers import PeerRecords

UNIT = 256 << 10  # bytes that are assumed to cost as much as a request itself
INITIAL_LATENCY = 0.001  # seconds for a unit; it is low, so that an unknown server gets a try
SLOW = 0.1  # seconds for a unit, from which a server on this host can lose its preference
CLEARLY = 4  # a server is clearly faster than one that takes so many times as long
MEMORY = 30.0  # seconds after which a server that was not asked is unknown again
_WEIGHT = 0.2  # of a new read in the average


def pace_of(size: int, seconds: float) -> float:
    """Return the seconds for a unit, given a read of `size` bytes."""
    return seconds / (1 + size / UNIT)


class ServerSpeeds:
    """Keeps a moving average of the duration of reads in the record of each server."""

    def __init__(self, peers: PeerRecords, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._servers = peers.chunk

    def note(self, node: int, size: int, seconds: float) -> None:
        """Record that a read of `size` bytes took so long."""
        pace = pace_of(size, seconds)
        if (old := self.expected(node)) is not None:
            pace = old + (pace - old) * _WEIGHT
        server = self._servers[node]
        server.read_pace = pace
        server.read_pace_until = self._monotonic() + MEMORY

    def note_loser(self, node: int, size: int, seconds: float) -> None:
        """Record that a read was cancelled after so long, and would have taken longer."""
        if seconds > (self.expected(node, size) or 0.0):
            self.note(node, size, seconds)

    def expected(self, node: int, size: int = 0) -> float | None:
        """Return the seconds that a read should take, or None for an unknown server."""
        server = self._servers[node]
        if server.read_pace_until <= self._monotonic():
            return None
        return server.read_pace * (1 + size / UNIT)

    def expected_at_disk(self, node: int, size: int) -> float | None:
        """Like `expected`, but without the time on the link."""
        seconds = self.expected(node, size)
        served = self._servers[node].last_served
        return seconds * (1 - served.link_share) if seconds and served else seconds

    def costs(self, nodes: Iterable[int]) -> list[float]:
        """Return the seconds by which these servers are ranked."""
        now = self._monotonic()
        return [
            s.read_pace if s.read_pace and now < s.read_pace_until else INITIAL_LATENCY
            for s in map(self._servers.__getitem__, nodes)
        ]
