"""A request that waits in the kernel during a network partition can be taken back."""

import ctypes
import itertools
import socket
import struct
from functools import partial

import pytest
import trio

from dfs.errors import Unreachable
from dfs.rpc import client as rpc_client
from dfs.rpc import server as rpc_server
from tests.unit.rpc.support import serving

pytestmark = pytest.mark.realtime
ATTACH_FILTER, DETACH_FILTER = 26, 27  # <asm/socket.h>
DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))  # BPF: return 0


@pytest.mark.parametrize("resets", [True, False])
async def test_a_reset_keeps_a_cancelled_request_from_arriving_later(resets, monkeypatch):
    accepted = []
    accept = rpc_server.accept

    async def note_socket(listener):
        sock, source = await accept(listener)
        accepted.append(sock)
        return sock, source

    monkeypatch.setattr(rpc_server, "accept", note_socket)
    async with serving(None) as (_, address, client, asked):
        endpoint = await client(None)
        await endpoint.call(address, "ping", (), timeout=5)
        (sock,) = accepted
        program = struct.pack("HP", 1, ctypes.addressof(DROP_ALL))
        sock.setsockopt(socket.SOL_SOCKET, ATTACH_FILTER, program)
        with trio.move_on_after(0.1):
            await endpoint.call(address, "ping", (), timeout=5)
        if resets:
            endpoint.recall_undelivered()
            with pytest.raises(Unreachable):  # Another request of the connection is interrupted.
                await endpoint.call(address, "ping", (), timeout=30)
        sock.setsockopt(socket.SOL_SOCKET, DETACH_FILTER, 0)
        # On the same connection, this request can only arrive after the cancelled one.
        await endpoint.call(address, "ping", (), timeout=30)
        assert len(asked) == (2 if resets else 3)


async def test_a_connection_that_delivers_its_bytes_is_kept():
    async with serving(None) as (_, address, client, _):
        endpoint = await client(None)
        for _ in range(3):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(endpoint.call, address, "ping", (), timeout=5))
                await trio.lowlevel.checkpoint()
                endpoint.recall_undelivered()
            await trio.sleep(0.15)
        assert endpoint.statistics()["connects"] == 1


async def test_a_slow_connection_is_kept_while_its_bytes_move(monkeypatch):
    read_state = rpc_client.read_tcp_state
    acknowledged = itertools.count()

    def trickle(sock):
        return read_state(sock)._replace(bytes_acknowledged=next(acknowledged))

    async with serving(None) as (_, address, client, _):
        endpoint = await client(None)
        await endpoint.call(address, "ping", (), timeout=5)
        monkeypatch.setattr(rpc_client, "read_tcp_state", trickle)
        monkeypatch.setattr(rpc_client, "unacknowledged_bytes", lambda _: 1000)
        endpoint.recall_undelivered()
        await trio.sleep(0.4)
        await endpoint.call(address, "ping", (), timeout=5)
        assert endpoint.statistics()["connects"] == 1
