"""Measures the progress of a real connection. It costs nothing until a request has to wait."""

from math import inf

from dfs.rpc.flow.progress import ConnectionProgress
from dfs.rpc.flow.tcp_state import read_tcp_state, unacknowledged_bytes, unread_bytes
from dfs.rpc.transport import Channel

_FRESH = 0.002  # seconds for which all requests share a sample


class ConnectionMeter(ConnectionProgress):
    """The `ConnectionProgress` of a channel, as of the last `sample`."""

    __slots__ = (
        "_inbound",
        "_outbound",
        "_sampled_at",
        "acknowledged",
        "reply_bytes",
        "reply_stream",
        "round_trip",
    )

    def __init__(self) -> None:
        super().__init__()
        self.acknowledged = 0  # a position in the send queue; with TLS, slightly too low
        self.reply_stream = 0  # of the large reply that is arriving, if any
        self.reply_bytes = 0
        self.round_trip = 0.0  # seconds, as of `acknowledged_at`
        self._sampled_at = -inf
        self._outbound = 0  # These two change whenever bytes move.
        self._inbound: object = 0

    def sample(self, channel: Channel, now: float) -> None:
        """Ask the kernel, unless that has just been done."""
        if now < self._sampled_at + _FRESH:
            return
        self._sampled_at = now
        sock = channel.sock
        state = read_tcp_state(sock)
        self.acknowledged = max(self.acknowledged, channel.written - unacknowledged_bytes(sock))
        self.reply_stream, filled, size = channel.connection.decoder.arriving
        self.reply_bytes = min(size, filled + unread_bytes(sock)) if size else 0
        outbound = state.bytes_acknowledged or self.acknowledged
        if outbound != self._outbound:
            self._outbound = outbound
            self.round_trip = state.round_trip_us / 1e6
            self.acknowledged_at = now - state.ms_since_acknowledgement / 1000
        inbound = state.bytes_received or (self.reply_stream, self.reply_bytes)
        if inbound != self._inbound:
            self._inbound = inbound
            self.note_received(now - state.ms_since_data / 1000, partial=channel.is_inside_frame)
