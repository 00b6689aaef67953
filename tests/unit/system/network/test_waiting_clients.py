"""An HTTP connection knows whether its client still waits. These tests use real TCP."""

import socket
import struct
from unittest.mock import AsyncMock

import pytest
import trio

from dfs.gateway import connections
from dfs.kvgateway.http import KvConnectionTable
from dfs.system.network import http_connection
from dfs.system.network.http_connection import BadHttpRequest, ClientGone, HttpConnection

pytestmark = pytest.mark.realtime


@pytest.fixture
def ends():
    """The socket of a client that has sent a request, and the server's socket."""
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as server,
    ):
        client.sendall(b"DELETE /key HTTP/1.1\r\nHost: h\r\n\r\n")
        yield client, server


async def received(server):
    stream = trio.SocketStream(trio.socket.from_stdlib_socket(server))
    connection = HttpConnection(stream)
    connection.tcp = stream
    await connection.next_request()
    return connection


async def wait_for_hang_up(connection):
    with trio.fail_after(5):
        while connection.is_waiting():
            await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("is_half_closed", [False, True])
async def test_a_client_that_waits_gets_a_whole_response(ends, is_half_closed):
    client, server = ends
    connection = await received(server)
    if is_half_closed:
        client.shutdown(socket.SHUT_WR)
        await wait_for_hang_up(connection)
    await connection.require_waiting()
    assert connection.is_waiting()
    await connection.respond(204, {})
    assert client.recv(12, socket.MSG_WAITALL) == b"HTTP/1.1 204"


@pytest.mark.parametrize("how", ["close", "reset", "late half-close"])
async def test_a_client_that_has_left_is_noticed_without_a_read(ends, how, monkeypatch):
    client, server = ends
    connection = await received(server)
    if how == "reset":
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    if how == "late half-close":  # A proxy passes a close on in this way.
        monkeypatch.setattr(http_connection, "HALF_CLOSE_TIME", 0)
        client.shutdown(socket.SHUT_WR)
    else:
        client.close()
    await wait_for_hang_up(connection)
    with pytest.raises(BadHttpRequest if how == "late half-close" else ClientGone):
        await connection.require_waiting()


@pytest.mark.parametrize("leaves", [False, True])
async def test_a_half_closed_client_is_probed_again(ends, leaves, monkeypatch):
    monkeypatch.setattr(http_connection, "PROBE_VALIDITY", 0.05)
    client, server = ends
    connection = await received(server)
    client.shutdown(socket.SHUT_WR)
    await wait_for_hang_up(connection)
    await connection.require_waiting()
    first = client.recv(1)
    if leaves:
        client.close()  # The kernel sends nothing, because no data is unread.

    async def keep_asking():
        while True:
            await wait_for_hang_up(connection)
            await connection.require_waiting()

    with trio.fail_after(5), pytest.raises(ClientGone if leaves else BadHttpRequest):
        await keep_asking()
    if not leaves:
        await connection.respond(408, {})
        assert first + client.recv(11, socket.MSG_WAITALL) == b"HTTP/1.1 408"


async def test_the_time_before_the_request_is_read_counts_towards_its_deadline(ends):
    _, server = ends
    await trio.sleep(0.1)
    connection = await received(server)
    with pytest.raises(BadHttpRequest, match="could not begin the change"):
        await connection.require_waiting(deadline=0.05)


async def test_a_connection_that_waited_in_the_backlog_past_the_deadline_is_not_served(
    ends, monkeypatch
):
    _, server = ends
    monkeypatch.setattr(connections, "CHANGE_DEADLINE", 0.05)
    await trio.sleep(0.1)
    handler = AsyncMock()
    stream = trio.SocketStream(trio.socket.from_stdlib_socket(server))
    await KvConnectionTable(None, max_requests=1).serve(handler, stream)
    handler.assert_not_called()
