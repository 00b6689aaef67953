"""A small HTTP server on h11, for the metrics endpoint and the mount service.

The server answers one request on each connection and then closes the connection.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from dfs.system.network.http_connection import BadHttpRequest, ClientGone, HttpConnection


class HttpRequest(NamedTuple):
    """A request, which may be malformed or incomplete.

    Such a request has an `error`: a suitable status and the reason.  Its `method` and `path` are
    the first two words that arrived, so that a handler may choose to answer it anyway.
    """

    method: str
    path: str  # without the query
    body: bytes = b""
    error: tuple[int, str] | None = None


@dataclass(slots=True)
class HttpServer:
    """Passes each request to `handler` and sends the status, content type and body it returns."""

    handler: Callable[[HttpRequest], Awaitable[tuple[int, str, bytes]]]
    max_head: int  # bytes at which a head is refused
    max_body: int = 0  # bytes; with 0, the body is not read
    receive_timeout: float = math.inf  # seconds until an incomplete request gets the error 408
    total_timeout: float = math.inf  # seconds until a connection is closed without a response
    max_connections: float = math.inf
    _connections: dict[trio.CancelScope, None] = field(default_factory=dict)  # oldest first

    async def serve(self, listeners: list[trio.SocketListener]) -> None:
        """Accept connections until cancelled."""
        await trio.serve_listeners(self._serve_connection, listeners)

    async def _serve_connection(self, stream: trio.SocketStream) -> None:
        if len(self._connections) >= self.max_connections:
            # Drop the oldest connection, not the new one, so idle clients cannot block a probe.
            oldest = next(iter(self._connections))
            del self._connections[oldest]
            oldest.cancel()
        scope = trio.move_on_after(self.total_timeout)
        self._connections[scope] = None
        try:
            # A client that has disconnected needs no response.
            with scope, contextlib.suppress(ClientGone, trio.ClosedResourceError):
                async with stream:
                    await self._exchange(HttpConnection(stream, max_head=self.max_head - 1))
        finally:
            self._connections.pop(scope, None)

    async def _exchange(self, connection: HttpConnection) -> None:
        connection.keep_alive = False
        body = b""
        error: tuple[int, str] | None = (408, "the request did not arrive in time")
        try:
            with trio.move_on_after(self.receive_timeout):
                if await connection.next_request() is None:
                    return
                body = await self._read_body(connection) if self.max_body else b""
                error = None
        except BadHttpRequest as e:
            error = e.args
        method, target, *_ = *connection.first_bytes.decode("latin-1").split(" ", 2), ""
        request = HttpRequest(method, target.partition("?")[0], body, error)
        status, content_type, body = await self.handler(request)
        headers = {"Content-Type": content_type, "Content-Length": str(len(body))}
        await connection.respond(status, headers, b"" if method == "HEAD" else body)

    async def _read_body(self, connection: HttpConnection) -> bytes:
        body = bytearray()
        async with contextlib.aclosing(connection.body()) as blocks:
            async for block in blocks:
                body += block
                if len(body) > self.max_body:
                    raise BadHttpRequest(413, f"more than {self.max_body} bytes")
        return bytes(body)
