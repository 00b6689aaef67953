"""What the kernel knows about a connection, however busy the processes at its ends are."""

import fcntl
import socket
import struct
import termios
from typing import NamedTuple

# The fields of `TcpState` within `struct tcp_info` (linux/tcp.h).
_TCP_INFO = struct.Struct("=2xBB20xI24xII8xI28xI16xQQ4xI12xI")
_COUNT = struct.Struct("i")
_IDLE_KEEPALIVE = 10, 5  # seconds before the first probe, and between probes
_QUICK_KEEPALIVE = 1, 1


class TcpState(NamedTuple):
    """The counters of a TCP socket. Those that the kernel does not report are 0."""

    retransmissions: int  # in a row, without an answer
    unanswered_probes: int
    unacknowledged_segments: int
    ms_since_data: int
    ms_since_acknowledgement: int
    round_trip_us: int
    segments_retransmitted: int
    bytes_acknowledged: int
    bytes_received: int
    segments_received: int
    data_segments_sent: int

    @property
    def quiet_seconds(self) -> float:
        """How long ago the peer's host last sent anything."""
        return min(self.ms_since_data, self.ms_since_acknowledgement) / 1000

    @property
    def awaits_answer(self) -> bool:
        """Whether the peer's host owes an acknowledgement."""
        return bool(self.unacknowledged_segments or self.unanswered_probes)


def read_tcp_state(sock: socket.socket) -> TcpState:
    """The state of a socket; all 0 for a Unix socket."""
    info = b""
    if sock.family != socket.AF_UNIX:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    return TcpState._make(_TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0")))


def unacknowledged_bytes(sock: socket.socket) -> int:
    """The bytes that were written to a socket and have not reached the peer's host."""
    return 0 if sock.family == socket.AF_UNIX else _count(sock, termios.TIOCOUTQ)


def unread_bytes(sock: socket.socket) -> int:
    """The bytes that have arrived and wait in the kernel."""
    return _count(sock, termios.FIONREAD)


def _count(sock: socket.socket, request: int) -> int:
    return int(_COUNT.unpack(fcntl.ioctl(sock, request, bytes(_COUNT.size)))[0])


def set_keepalive(sock: socket.socket, *, quick: bool) -> None:
    """Choose how often the kernel probes an idle connection. An overdue probe leaves at once."""
    first, interval = _QUICK_KEEPALIVE if quick else _IDLE_KEEPALIVE
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, first)
