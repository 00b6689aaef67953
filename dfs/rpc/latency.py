"""Estimates of each node's recent response time, so that timeouts can grow with the load.

A fixed timeout makes overload permanent: once a node's queue exceeds the timeout, callers resend
every request before it is answered, and the queue keeps growing. Callers therefore wait several
times as long as the slowest recent reply took (compare TCP's retransmission timer, RFC 6298).

Only replies raise an estimate, so a dead or partitioned node is detected within the usual timeout.
A caller whose requests all time out measures with a slow ping instead (`Latency.probe`).

No safety property depends on these estimates. Leases and freshness have fixed lengths.
"""

from collections.abc import Callable
from math import inf

from dfs.env import Priority, Rpc
from dfs.errors import DeadlineExceeded, Unreachable
from dfs.rpc import calls
from dfs.wire.methods import node_rpc

HALF_LIFE = 5.0  # seconds after which a slow answer counts half
SLOW = 0.25  # seconds; with more, two watches in a row take longer than a view is fresh
MARGIN = 4  # a timeout is so many times the estimate
# seconds that a timeout grows to; operations give up after twice as long or more
MAX_TIMEOUT = 10.0
PASSES = 3  # a ping waits in one queue; a commit at the leader, a follower, and the leader again


class Latency:
    """The slowest recent answer of one source; its weight halves every `HALF_LIFE`."""

    __slots__ = ("_at", "_now", "_peak", "_pinged_at", "_probed_at")

    def __init__(self, now: Callable[[], float]) -> None:
        """No answer was slow so far; `now` returns monotonic seconds."""
        self._now = now
        self._peak = 0.0
        self._at = now()
        self._probed_at = -inf
        self._pinged_at = inf  # when the first unanswered ping was sent

    @property
    def seconds(self) -> float:
        """The estimate."""
        return float(self._peak * 0.5 ** ((self._now() - self._at) / HALF_LIFE))

    def note(self, seconds: float) -> None:
        """An answer has just arrived after so many seconds."""
        if seconds > self.seconds:
            self._peak, self._at = min(seconds, MAX_TIMEOUT / MARGIN), self._now()

    def stretch(self, timeout: float) -> float:
        """How long to wait now for an answer that normally arrives well within `timeout` s."""
        return max(timeout, MARGIN * self.seconds)

    @property
    def at_least(self) -> float:
        """The estimate, or more if the node has left pings unanswered for longer."""
        return max(self.seconds, PASSES * (self._now() - self._pinged_at))

    def probe(self, rpc: Rpc, address: str, *, every: float) -> None:
        """Measure the queue at a node with a ping, unless one was sent less than `every` s ago."""
        sent = self._now()
        if sent < self._probed_at + every:
            return
        self._probed_at = sent
        self._pinged_at = min(self._pinged_at, sent)

        def answered(answer: object) -> None:
            if isinstance(answer, DeadlineExceeded):
                return
            self._pinged_at = inf
            if not isinstance(answer, Unreachable):
                self.note(PASSES * (self._now() - sent))

        calls.call_with_callback(
            rpc,
            address,
            node_rpc.PING,
            (),
            timeout=MAX_TIMEOUT,
            on_reply=answered,
            priority=Priority.HIGH,
        )
