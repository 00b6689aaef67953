"""The kernel's counters for the TCP connections and the interfaces of this network namespace.

The connections come from sock_diag(7), as in `ss --info`. That needs no privilege, and includes the
connections of other processes.
"""

import os
import socket
from collections.abc import Iterator
from pathlib import Path
from struct import Struct
from typing import NamedTuple

_SOCK_DIAG = 4  # the netlink family
_BY_FAMILY = 20  # the types of messages
_ERROR = 2
_DONE = 3
_DUMP_REQUEST = 0x301  # NLM_F_REQUEST | NLM_F_DUMP
_INFO = 2  # INET_DIAG_INFO, the attribute with `struct tcp_info`
_ESTABLISHED = 1
_SYN_SENT = 2
_HEADER = Struct("=IHH8x")  # `struct nlmsghdr`: length, type, flags
_STATUS = Struct("=i")  # the body of the last message: 0, or a negative errno
_REQUEST = Struct("=BBBxI48x")  # `struct inet_diag_req_v2`: family, protocol, attributes, states
_SOCKET = Struct("!xB2xHH16x16s4xQ20x")  # `struct inet_diag_msg`: state, ports, remote IP, cookie
_ATTRIBUTE = Struct("=HH")  # length, type
_TCP_INFO = Struct("=2xB49xII8xI28xI24xQ8xI8xIQQQ16xQ8xI")  # `TcpInfo` within `struct tcp_info`


class TcpInfo(NamedTuple):
    """The state of a connection, and its totals since it was opened."""

    timeouts: int  # in a row, of the oldest unacknowledged packet
    since_data_ms: int  # since data last arrived
    since_ack_ms: int
    round_trip_us: int  # smoothed
    retransmitted: int  # packets
    received_bytes: int
    unsent_bytes: int
    packets: int  # that were sent with data, including retransmissions
    delivery_rate: int  # bytes per second, in a recent round trip
    busy_us: int  # with unsent or unacknowledged data
    receiver_limited_us: int  # the part of `busy_us` in which the receiver's buffer was full
    sent_bytes: int
    duplicates: int  # retransmissions of packets that had arrived after all


class TcpConnection(NamedTuple):
    """A connection that is established, or is being opened from here."""

    cookie: int  # unique until the machine reboots
    established: bool
    local_port: int
    remote_ip: str
    remote_port: int
    info: TcpInfo


class InterfaceBytes(NamedTuple):
    """The traffic of a network interface."""

    received: int
    sent: int


def read_connections() -> list[TcpConnection]:
    """Return the connections, or none before Linux 4.19. Blocks, and raises `OSError`."""
    found = []
    for family, ip_length in ((socket.AF_INET, 4), (socket.AF_INET6, 16)):
        for message in _dump(family):
            state, local_port, remote_port, ip, cookie = _SOCKET.unpack_from(message)
            remote_ip = socket.inet_ntop(family, ip[:ip_length]).removeprefix("::ffff:")
            if info := _find_info(message[_SOCKET.size :]):
                established = state == _ESTABLISHED
                found.append(
                    TcpConnection(cookie, established, local_port, remote_ip, remote_port, info)
                )
    return found


def read_interfaces() -> dict[str, InterfaceBytes]:
    """Return the totals of each interface except loopback. Raises `OSError`."""
    found = {}
    for line in Path("/proc/thread-self/net/dev").read_text(errors="replace").splitlines():
        name, colon, counters = line.strip().rpartition(":")
        if colon and name != "lo":
            received, sent = counters.split()[::8]  # Each direction has eight columns.
            found[name] = InterfaceBytes(int(received), int(sent))
    return found


def _dump(family: int) -> Iterator[memoryview]:
    states = 1 << _ESTABLISHED | 1 << _SYN_SENT
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << (_INFO - 1), states)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _SOCK_DIAG) as kernel:
        kernel.setblocking(False)  # The kernel prepares each answer during the previous call.
        kernel.send(_HEADER.pack(_HEADER.size + len(request), _BY_FAMILY, _DUMP_REQUEST) + request)
        while True:
            messages = memoryview(kernel.recv(64 << 10))
            while messages:
                length, kind, _ = _HEADER.unpack_from(messages)
                body = messages[_HEADER.size : length]
                if kind in (_DONE, _ERROR):
                    (status,) = _STATUS.unpack_from(body)
                    if status < 0:
                        raise OSError(-status, f"sock_diag: {os.strerror(-status)}")
                    return
                yield body
                messages = messages[_aligned(length) :]


def _find_info(attributes: memoryview) -> TcpInfo | None:
    while attributes:
        length, kind = _ATTRIBUTE.unpack_from(attributes)
        if kind == _INFO and length >= _ATTRIBUTE.size + _TCP_INFO.size:
            return TcpInfo._make(_TCP_INFO.unpack_from(attributes, _ATTRIBUTE.size))
        attributes = attributes[_aligned(length) :]
    return None


def _aligned(length: int) -> int:
    return (length + 3) & ~3
