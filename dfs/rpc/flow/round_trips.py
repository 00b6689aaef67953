"""The time that packets spend in the queues of a full link, which no timeout should count.

A modem can hold seconds of data. The connection that fills its queue measures the delay first, so
all connections to a host share their measurements. The timeouts for requests and new connections
grow by twice a noticeable round trip.
"""

from math import inf
from typing import NamedTuple

NOTICEABLE = 0.2  # seconds; every timeout has room for a shorter round trip
LIFETIME = 15.0  # seconds for which a measurement counts
MAX_ALLOWANCE = 10.0  # seconds
_MARGIN = 2  # The kernel's average lags behind a growing queue.


class _Allowance(NamedTuple):
    seconds: float
    until: float


_NONE = _Allowance(seconds=0.0, until=-inf)


class LongRoundTrips:
    """The longest recent round trip from an endpoint to each host, on trio's clock."""

    def __init__(self) -> None:
        self._by_host: dict[str, _Allowance] = {}

    def note(self, host: str, seconds: float, at: float) -> None:
        """Record a `NOTICEABLE` estimate of the kernel as of the time `at`."""
        allowance = min(_MARGIN * seconds, MAX_ALLOWANCE)
        if allowance >= self.allowance(host, at):
            self._by_host[host] = _Allowance(allowance, until=at + LIFETIME)

    def allowance(self, host: str, now: float) -> float:
        """The seconds to add to a wait for one answer from a host."""
        known = self._by_host.get(host, _NONE)
        return known.seconds if now < known.until else 0.0

    def largest_allowance(self, now: float) -> float:
        """The same for a host that has no connection yet, and may be behind the same queue."""
        return max((self.allowance(host, now) for host in self._by_host), default=0.0)
