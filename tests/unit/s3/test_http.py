"""Connections, their limits and their timeouts, on in-memory streams and a virtual clock."""

import socket
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock, lockstep_stream_pair

from dfs.gateway import connections, workers
from dfs.gateway.workers import EXIT_TIMEOUT, HANG_TIMEOUT, WorkerGroup
from dfs.s3 import http
from dfs.s3.errors import S3Error
from dfs.system.network.http_connection import HEAD_TIMEOUT, LINGER, STALL_TIMEOUT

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


def test_the_health_check_fails_while_a_worker_sends_no_heartbeats(monkeypatch):
    monkeypatch.setattr(workers, "time", SimpleNamespace(monotonic=lambda: trio.current_time() + 1))

    async def main(group):
        async with trio.open_nursery() as nursery:
            server = Echo(nursery)
            server.table = http.ConnectionTable(None, 1, group)

            async def status_later():
                await trio.sleep(HANG_TIMEOUT + 2)
                client = await server.connect(b"GET /-/healthz HTTP/1.1\r\nHost: h\r\n\r\n")
                return int((await client.receive_some()).split()[1])

            async with group.cooperating():
                assert await status_later() == 200
            assert await status_later() == 503
            nursery.cancel_scope.cancel()

    with socket.create_server(("127.0.0.1", 0)) as inbox:
        trio.run(main, WorkerGroup([inbox]), clock=MockClock(autojump_threshold=0))


def test_a_stop_waits_for_a_hung_worker_little_longer_than_for_requests():
    async def main(group):
        async with group.cooperating():
            group.stop_others(20)
        return trio.current_time()

    group, (ours, theirs) = WorkerGroup(), socket.socketpair()
    with ours, theirs:
        group.lifelines[1] = ours
        assert trio.run(main, group, clock=MockClock(autojump_threshold=0)) == 20 + EXIT_TIMEOUT
