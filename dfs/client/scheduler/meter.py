"""Measures the rate and the latency of one direction, from the transfers that succeed."""

from math import exp

MIN_LOAD = 128 << 10  # bytes in flight; less measures the round-trip time instead of the rate
MEMORY = 1.0  # busy seconds over which the rate is averaged, unless transfers take longer
MAX_LATENCY = 5.0  # seconds; a transfer that takes longer by itself is limited by the rate
_WEIGHT = 0.125  # of a new duration in the average
_TICK = 1e-4  # seconds; a virtual clock may not advance at all


class TransferMeter:
    """The load on a link, and what the link delivers under load. Idle time does not count."""

    __slots__ = (
        "_at", "_busy", "_bytes", "_seconds", "duration", "latency", "load", "rate", "relay_time",
    )  # fmt: skip

    def __init__(self) -> None:
        self.load = 0  # bytes in flight
        self.rate = 0.0  # bytes a second; 0 until it is measured
        self.duration = 0.0  # seconds of an average transfer
        self.latency = 0.0  # seconds of a transfer that does not wait behind others
        self.relay_time = 0.0  # seconds in which servers pass an average transfer on
        self._at = 0.0  # when the load last changed
        self._busy = 0.0  # seconds under load since the last delivery
        self._bytes = 0.0  # a sum in which old deliveries fade
        self._seconds = 0.0  # the same for their busy time

    def add_load(self, size: int, now: float) -> None:
        """Add to the bytes in flight. `size` is negative when a transfer ends."""
        if self.load >= MIN_LOAD:
            self._busy += now - self._at
        self._at = now
        self.load += size

    def relayed(self, seconds: float) -> None:
        """Record how long a transfer took after it had crossed the link."""
        self.relay_time += (seconds - self.relay_time) * (_WEIGHT if self.relay_time else 1)

    def delivered(self, size: int, seconds: float, now: float, *, unhindered: bool) -> None:
        """Record a transfer that is still part of the load.

        Only an `unhindered` transfer can raise the latency. Otherwise a window that follows the
        latency would grow with the queue that it causes.
        """
        self.duration += (seconds - self.duration) * (_WEIGHT if self.duration else 1)
        if self.load < MIN_LOAD or not size:
            return
        if size >= MIN_LOAD and (unhindered or seconds < self.latency):
            self.latency = min(seconds, MAX_LATENCY)
        self.add_load(0, now)
        kept = exp(-self._busy / max(MEMORY, 2 * self.duration))
        self._bytes = self._bytes * kept + size
        self._seconds = self._seconds * kept + self._busy
        self._busy = 0.0
        self.rate = self._bytes / max(self._seconds, _TICK)
