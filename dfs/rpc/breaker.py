"""A circuit breaker per peer (Nygard, "Release It!", 2007), as a pure state machine.

A hung peer costs every request its full timeout. After ten errors within a minute, with fewer
replies than errors in between, the breaker *opens* and requests fail immediately. After a jittered,
growing pause it is *half open* and allows one request per second. A reply then closes the breaker,
and a failure opens it again.

Timeouts and broken connections are errors. An error reply counts as a reply, and a refused
connection is ignored because it costs no time. Requests of priority `HIGH` always pass, because
gossip and heartbeats detect a peer's return. A reply to one only ends the pause.
"""

from collections import deque
from random import Random
from typing import TypedDict

ERRORS = 10
WINDOW = 60.0  # seconds
PAUSE = (1.0, 5.0)  # seconds: first and longest
PROBE = 1.0  # seconds between requests let through while half open
MIN_COUNTED_TIMEOUT = 0.25  # seconds; a shorter timeout does not count as an error

CLOSED, OPEN, HALF_OPEN = "closed", "open", "half open"


class BreakerStatistics(TypedDict):
    """The state and counters of a circuit breaker."""

    state: str
    errors: int
    opened: int
    refused: int


class CircuitBreaker:
    """The circuit breaker of one peer; all times are monotonic seconds."""

    __slots__ = (
        "_failures", "_pause", "_probe_at", "_random", "_since", "_until", "answers", "errors",
        "opened", "refused", "state",
    )  # fmt: skip

    def __init__(self, random: Random) -> None:
        self._random = random
        self._failures: deque[tuple[float, int]] = deque(maxlen=ERRORS)  # (when, answers by then)
        self._pause = PAUSE[0]
        self._since = 0.0
        self._until = 0.0
        self._probe_at = float("-inf")
        self.state = CLOSED
        self.answers = 0  # incremented by the link itself: it is on the hot path
        self.errors = 0
        self.opened = 0
        self.refused = 0

    def refuse(self, now: float) -> str:
        """Return why a request may not be sent now, or "". Not called while closed."""
        if self.state == OPEN and now >= self._until:
            self.state = HALF_OPEN
            self._probe_at = float("-inf")
        if self.state == CLOSED:
            return ""
        if self.state == HALF_OPEN and now - self._probe_at >= PROBE:
            self._probe_at = now
            return ""
        self.refused += 1
        left = max(0.0, self._until - now)
        return (
            f"its circuit breaker is {self.state}: requests have failed for the last"
            f" {now - self._since:.0f} s; the next attempt is in {left:.1f} s"
        )

    def answered(self, now: float, *, urgent: bool) -> None:
        """Record a reply; `urgent` means priority `HIGH`. Not called while closed."""
        if urgent:
            self._until = min(self._until, now)
        else:
            self.state = CLOSED
            self._pause = PAUSE[0]
            self._failures.clear()

    def failed(self, now: float) -> None:
        """Record a connect timeout, a broken connection or a request timeout."""
        self.errors += 1
        if self.state == CLOSED:
            failures = self._failures
            failures.append((now, self.answers))
            first, answers = failures[0]
            if (
                len(failures) == ERRORS
                and now - first <= WINDOW
                and self.answers - answers < ERRORS
            ):
                self._open(now, first)
        elif self.state == HALF_OPEN:
            self._open(now, self._since)

    def _open(self, now: float, since: float) -> None:
        self.state = OPEN
        self.opened += 1
        self._since = since
        self._until = now + self._pause * self._random.uniform(0.5, 1.5)
        self._pause = min(PAUSE[1], self._pause * 2)
        self._failures.clear()

    def statistics(self) -> BreakerStatistics:
        """State and counts, for status pages."""
        return {
            "state": self.state,
            "errors": self.errors,
            "opened": self.opened,
            "refused": self.refused,
        }
