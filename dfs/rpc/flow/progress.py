"""The rule that tells a slow request from a silent one, which the simulator shares.

A request *moves* while the peer's host acknowledges its bytes or those ahead of it, and while its
reply or the replies ahead of that arrive. The rest of its time is *silence*, which its timeout
limits. The rule needs no help from the server. All times are those of trio's clock.

Time in the server's handler counts as silence, even on a busy connection.

A read or a write of a chunk also moves with the queue of the server's disk. After 2 s, the client
asks the chunkserver about its queue. The request then waits for as long as the disk finishes
earlier requests of any client. A write passes that queue several times, so the oldest write of a
server may take about eight times as long as its reads currently do. With chunkservers of release
0.5 or earlier, only a client's own reads count.
"""

from math import inf

from dfs.rpc.flow.traffic_class import TrafficClass
from dfs.wire.frame import PRIORITIES

CHECK_INTERVAL = 1.0  # seconds between two looks at a request that waits
# Seconds for which a bulk connection may carry only cancelled frames, before it is reset.
CANCEL_GRACE = 0.25
SLOW_AFTER = 0.1  # seconds on the link from which a request counts as slow


def first_check(traffic_class: TrafficClass) -> float:
    """Seconds until the first look. A watch waits on purpose, and an idle mount should sleep."""
    return 4 * CHECK_INTERVAL if traffic_class == "lease" else CHECK_INTERVAL


class ConnectionProgress:
    """What the client's end of a connection has observed."""

    __slots__ = ("_was_partial", "acknowledged_at", "newest_answered", "receiving_at")

    def __init__(self) -> None:
        self.acknowledged_at = -inf  # when the peer's host last acknowledged new bytes
        self.receiving_at = -inf  # when bytes of a slow reply last arrived
        # By priority: when the newest request that has been answered was made.
        self.newest_answered = [-inf] * PRIORITIES
        self._was_partial = False

    def note_received(self, at: float, *, partial: bool) -> None:
        """Record that bytes arrived, and whether they end inside a reply.

        Replies that arrive whole have delayed no other, so they do not count.
        """
        if partial or self._was_partial:
            self.receiving_at = at
        self._was_partial = partial


class CallProgress:
    """The time from which the silence of one request counts."""

    __slots__ = (
        "_delivered_at",
        "_priority",
        "_reported_at",
        "_was_sending",
        "extended_to",
        "moved_at",
    )

    def __init__(self, asked_at: float, priority: int) -> None:
        self.moved_at = asked_at
        self.extended_to = -inf  # see `dfs.env.Transfer.extend`
        self._delivered_at = asked_at
        self._reported_at = asked_at
        self._priority = priority
        self._was_sending = False

    def extend(self, until: float) -> None:
        """Let the request time out no sooner than that."""
        self.extended_to = max(self.extended_to, until)

    def take_news(self) -> bool:
        """Whether the request has spent time on the link since this last returned True."""
        if self.moved_at < self._reported_at + SLOW_AFTER:
            return False
        self._reported_at = self.moved_at
        return True

    def update(self, connection: ConnectionProgress, *, sending: bool, receiving: bool) -> None:
        """Advance `moved_at`, given whether the request or its own reply is under way."""
        if sending or self._was_sending:
            self._delivered_at = max(self._delivered_at, connection.acknowledged_at)
        self._was_sending = sending
        self.moved_at = max(self.moved_at, self._delivered_at)
        if receiving:
            self.moved_at = max(self.moved_at, connection.receiving_at)
        elif not sending:
            # Its reply may wait behind the one that is arriving, or its handler may hang. A server
            # sends replies in the order in which they become ready, unless one has priority. The
            # reply to a later request thus proves that the handler still ran when that was made.
            running_at = max(connection.newest_answered[self._priority :])
            in_handler = max(0.0, running_at - self._delivered_at)
            self.moved_at = max(self.moved_at, connection.receiving_at - in_handler)
