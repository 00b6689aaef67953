"""Frames that bypass the queue arrive whole and in order, even with short writes."""

import socket

import pytest
import trio

from dfs.rpc.transport import Channel
from dfs.wire.connection import Connection, ConnectionRole, ConnectionState, encode_value
from dfs.wire.frame import CAST
from tests.unit.rpc.support import ID

pytestmark = pytest.mark.realtime


async def greeted(buffer):
    """Both ends of a connection."""
    ends = []
    for sock, role in zip(
        socket.socketpair(), (ConnectionRole.CLIENT, ConnectionRole.SERVER), strict=True
    ):
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, buffer)
        ends.append(Channel(sock, Connection(role, ID, role.value)))
    ends[0].flush()
    for end in reversed(ends):
        while end.connection.state is ConnectionState.GREETING:
            await end.receive()
        end.flush()
    return ends


@pytest.mark.parametrize("size", [10, 3000, 40_000])
@pytest.mark.parametrize("buffer", [2048, 1 << 20])
async def test_frames_that_are_sent_at_once(buffer, size):
    sent, got = [("ping", (bytes([n]) * size,)) for n in range(40)], []
    with trio.fail_after(10):
        here, there = await greeted(buffer)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(here.send_loop)
            for n, message in enumerate(sent):
                here.send_now(0, here.connection.head(CAST, 0, encode_value(message), 0, 0, 0, 1))
                while n % 20 == 19 and len(got) <= n:
                    got += [event[5] for event in await there.receive()]
            nursery.cancel_scope.cancel()
    here.close()
    there.close()
    assert got == sent
