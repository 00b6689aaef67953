"""The kernel's counters of a real connection."""

import socket

from dfs.system.network.tcp_table import read_connections, read_interfaces


def test_a_connection_is_listed_with_its_ends_and_counters():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sock,
    ):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.sendall(bytes(123))
        ends = sock.getsockname()[1], *sock.getpeername()
        (found,) = (
            c for c in read_connections() if (c.local_port, c.remote_ip, c.remote_port) == ends
        )
    assert found.established
    assert found.info.packets - found.info.retransmitted == 1
    assert found.info.sent_bytes == 123 * found.info.packets
    assert found.info.unsent_bytes == 0
    assert "lo" not in read_interfaces()


def test_received_bytes_are_counted():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sock,
        listener.accept()[0] as accepted,
    ):
        sock.sendall(bytes(123))
        accepted.recv(123, socket.MSG_WAITALL)
        ports = listener.getsockname()[1], sock.getsockname()[1]
        (found,) = (c for c in read_connections() if (c.local_port, c.remote_port) == ports)
    assert found.info.received_bytes == 123
