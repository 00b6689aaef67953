"""A small HTTP server on h11, for the metrics endpoint and the mount service.

The server answers one request on each connection and then closes the connection.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import NamedTuple

import h11
import trio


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
    max_head: int  # bytes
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
            with scope, contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                async with stream:
                    await self._exchange(stream)
        finally:
            self._connections.pop(scope, None)

    async def _exchange(self, stream: trio.SocketStream) -> None:
        http = h11.Connection(h11.SERVER, max_incomplete_event_size=self.max_head - 1)
        request = await self._receive(http, stream)
        status, content_type, body = await self.handler(request)
        headers = [
            ("Content-Type", content_type),
            ("Content-Length", str(len(body))),
            ("Connection", "close"),
        ]
        head = h11.Response(status_code=status, reason=HTTPStatus(status).phrase, headers=headers)
        await stream.send_all(http.send(head) + (b"" if request.method == "HEAD" else body))

    async def _receive(self, http: h11.Connection, stream: trio.SocketStream) -> HttpRequest:
        """Read a request; raises `trio.BrokenResourceError` if the client sends nothing."""
        start, body = b"", bytearray()
        error: tuple[int, str] | None = (408, "the request did not arrive in time")
        with trio.move_on_after(self.receive_timeout):
            try:
                last = h11.EndOfMessage if self.max_body else h11.Request
                while not isinstance(event := http.next_event(), last):
                    if event is h11.NEED_DATA:
                        if http.they_are_waiting_for_100_continue:
                            proceed = h11.InformationalResponse(status_code=100, headers=[])
                            await stream.send_all(http.send(proceed))
                        data = await stream.receive_some(self.max_head)
                        start += data[: self.max_head - len(start)]
                        http.receive_data(data)
                    elif isinstance(event, h11.Data):
                        body += event.data
                        if len(body) > self.max_body:
                            error = 413, f"more than {self.max_body} bytes"
                            break
                    elif isinstance(event, h11.ConnectionClosed):
                        raise trio.BrokenResourceError
                else:
                    error = None
            except h11.RemoteProtocolError as e:
                error = e.error_status_hint, str(e)
        method, target, *_ = *start.decode("latin-1").split(" ", 2), ""
        return HttpRequest(method, target.partition("?")[0], bytes(body), error)
