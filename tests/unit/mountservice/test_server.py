"""The mount service's HTTP server, with well-formed and malformed requests."""

import json
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from dfs.errors import DfsError, InvalidArgument, UnknownMethod
from dfs.mountservice import server

pytestmark = pytest.mark.realtime
POST = b"POST /echo HTTP/1.1\r\nHost: x\r\n"


async def echo(value):
    return value


@pytest.fixture(autouse=True)
def _small_limits(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "MAX_REQUEST_BYTES", 100)
    monkeypatch.setattr(server, "REQUEST_TIMEOUT", 1)
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short


@asynccontextmanager
async def serving():
    async with trio.open_nursery() as nursery:
        await nursery.start(server.serve, server.listen(Path("s")), {("POST", "/echo"): echo})
        yield "s"
        nursery.cancel_scope.cancel()


async def ask(socket, request):
    async with await trio.open_unix_socket(socket) as stream:
        await stream.send_all(request)
        return await response(stream)


async def response(stream):
    head, _, body = b"".join([part async for part in stream]).partition(b"\r\n\r\n")
    return int(head.split()[1]), json.loads(body) if body else None


@pytest.mark.parametrize(
    ("sent", "status", "error"),
    [
        (b"GET /other HTTP/1.1\r\nHost: x\r\n\r\n", 404, UnknownMethod),
        (b"POST /echo HTTP/1.1\r\n\r\n", 400, InvalidArgument),
        (b"nonsense\r\n\r\n", 400, InvalidArgument),
        (POST + b"Content-Length: 1\r\n\r\n{", 400, InvalidArgument),
        (POST + b"Content-Length: 101\r\n\r\n" + b" " * 101, 413, InvalidArgument),
        (POST + b"Content-Length: 2\r\n\r\n{", 408, DfsError),
    ],
)
async def test_a_bad_request_gets_an_error(sent, status, error):
    async with serving() as socket:
        found, body = await ask(socket, sent)
    assert (found, body["code"]) == (status, error.code)


async def test_the_server_outlives_an_empty_connection_and_a_head_request():
    async with serving() as socket:
        await (await trio.open_unix_socket(socket)).aclose()
        assert await ask(socket, b"HEAD /echo HTTP/1.1\r\nHost: x\r\n\r\n") == (404, None)
        assert await ask(socket, POST + b"Content-Length: 3\r\n\r\n[1]") == (200, [1])


async def test_a_client_may_wait_for_permission_to_send_the_body():
    async with serving() as socket, await trio.open_unix_socket(socket) as stream:
        await stream.send_all(POST + b"Expect: 100-continue\r\nContent-Length: 3\r\n\r\n")
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 100")
        await stream.send_all(b"[2]")
        assert await response(stream) == (200, [2])
