"""Connections, their limits and their timeouts, on in-memory streams and a virtual clock."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock, lockstep_stream_pair

from dfs.gateway import connections
from dfs.s3 import http
from dfs.s3.errors import S3Error
from dfs.system.http_connection import HEAD_TIMEOUT, LINGER, STALL_TIMEOUT

GET = b"GET / HTTP/1.1\r\nHost: h\r\n\r\n"


def put(path=b"/", length=2, headers=b""):
    return b"PUT %s HTTP/1.1\r\nHost: h\r\nContent-Length: %d\r\n%s\r\n" % (path, length, headers)


class Echo:
    """A server that returns the body, except for two paths that fail."""

    def __init__(self, nursery):
        self.table = http.ConnectionTable(None, max_requests=1)
        self._nursery = nursery

    async def connect(self, data=b""):
        client, server = lockstep_stream_pair()
        socket = SimpleNamespace(getpeername=lambda: ("peer", 1))

        async def serve():
            async with server:
                calls = {"send_all": server.send_all, "receive_some": server.receive_some}
                await self.table.serve(self._handle, SimpleNamespace(socket=socket, **calls))

        self._nursery.start_soon(serve)
        self._nursery.start_soon(client.send_all, data)
        await trio.sleep(0.001)
        return client

    async def _handle(self, connection, request):
        async def broken():
            yield b"half"
            raise OSError("lost")

        if request.target == b"/refused":
            return await connection.respond(403, {})
        if request.target == b"/broken":
            return await connection.respond(200, {"Content-Length": "8"}, broken())
        try:
            self.table.admit(connection)
            status, body = 200, b"".join([block async for block in connection.body()])
        except S3Error as e:
            status, body = e.status, e.code.encode()
        return await connection.respond(status, {}, body)


def run(scenario):
    async def main():
        async with trio.open_nursery() as nursery:
            await scenario(server := Echo(nursery))
        assert not server.table.waiting
        assert not server.table.admitted

    trio.run(main, clock=MockClock(autojump_threshold=0))


async def rest(client):
    return b"".join([data async for data in client])


@pytest.mark.parametrize(
    ("sent", "statuses", "text", "closed_after"),
    [
        (put() + b"ab" + put() + b"cd", [200, 200], b"\r\ncd", HEAD_TIMEOUT),
        (put(b"/refused", len(GET)) + GET, [403], b"", HEAD_TIMEOUT),
        (put(b"/refused", 2, b"Expect: 100-continue\r\n"), [403], b"close", LINGER),
        (put(b"/refused", 10**6) + bytes(10**6), [403], b"close", LINGER),
        (put(headers=b"Transfer-Encoding: chunked\r\n") + b"0\r\n\r\n" + GET, [200], b"close", 0),
        (put(b"/broken", 0) + GET, [200], b"half", 0),
        (put() + b"a", [400], b"RequestTimeout", STALL_TIMEOUT + LINGER),
        (GET[:-2], [], b"", HEAD_TIMEOUT),
        (b"GET / HTTP/1.0\r\n\r\n", [200], b"close", 0),
        (b"\x16\x03\x01 not HTTP", [400], b"InvalidRequest", LINGER),
        (put(length=0, headers=b"a: b\r\n" * 6000), [400], b"HeaderSectionTooLarge", 0),
        (b"GET /" + b"a" * 10**6, [400], b"HeaderSectionTooLarge", LINGER),
    ],
    ids=range(12),
)
def test_the_responses_and_the_end_of_a_connection(sent, statuses, text, closed_after):
    async def scenario(server):
        received = await rest(await server.connect(sent))
        assert [int(part[:3]) for part in received.split(b"HTTP/1.1 ")[1:]] == statuses
        assert text in received
        assert round(trio.current_time()) == closed_after

    run(scenario)


def test_idle_connections_displace_only_each_other(monkeypatch):
    async def scenario(server):
        uploading = await server.connect(put())
        idle = [await server.connect() for _ in range(4)]
        assert await rest(idle[0]) == b""
        assert len(server.table.waiting) == 3
        await uploading.send_all(b"ok")
        assert (await uploading.receive_some()).endswith(b"ok")

    monkeypatch.setattr(connections, "MAX_WAITING", 3)
    run(scenario)


def test_a_client_that_does_not_read_loses_its_place():
    async def scenario(server):
        await server.connect(GET)
        assert b"SlowDown" in await rest(await server.connect(GET))
        await trio.sleep(STALL_TIMEOUT)
        assert b"200 OK" in await rest(await server.connect(GET))

    run(scenario)
