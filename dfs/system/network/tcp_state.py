"""What the kernel knows about the peer of a TCP connection, without reading from it."""

import socket
from struct import Struct
from typing import NamedTuple

import trio

_ESTABLISHED, _CLOSE_WAIT = 1, 8  # <netinet/tcp.h>
_INFO = Struct("=B23xI24xI")  # tcpi_state, tcpi_unacked and tcpi_last_data_recv


class TcpPeerState(NamedTuple):
    """If neither flag is set, the connection is broken."""

    is_open: bool
    has_finished: bool  # It sends no more. Only a write shows whether it still reads.
    unacknowledged: int  # our segments
    silence: float  # seconds since its last data arrived, even if that is still unread


def peer_state(stream: trio.SocketStream) -> TcpPeerState:
    """Ask the kernel. Raises `OSError`."""
    info = stream.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
    state, unacknowledged, milliseconds = _INFO.unpack(info)
    return TcpPeerState(
        state == _ESTABLISHED, state == _CLOSE_WAIT, unacknowledged, milliseconds / 1000
    )
