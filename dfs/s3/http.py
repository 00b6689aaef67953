"""HTTP/1.1 on h11 and trio, with streamed bodies, keep-alive, timeouts and a graceful stop.

A connection is *admitted* while it carries an authenticated request, and *waiting* otherwise. The
two kinds have separate limits, so that clients without a key cannot occupy the gateway.
"""

import logging
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from email.utils import formatdate
from http import HTTPStatus
from typing import cast

import h11
import trio

from dfs.base.codec import Buffer
from dfs.s3.documents import XML_TYPE, error_document
from dfs.s3.errors import S3Error

log = logging.getLogger(__name__)

MAX_HEAD = 32 << 10  # bytes of the request line and the headers
MAX_WAITING = 1024  # connections; a further one closes the one that has waited longest
HEAD_TIMEOUT = 60.0  # seconds until the next request's headers are complete
STALL_TIMEOUT = 60.0  # seconds without progress in a body
LINGER = 10.0  # seconds for which the rest of a refused request is read and discarded
_SLICE = 256 << 10  # bytes for each call to the socket


class ClientGone(Exception):
    """The client has closed the connection, or has stopped reading from it."""


class HttpConnection:
    """One connection, as the handler of its current request sees it."""

    def __init__(self, stream: trio.abc.Stream, peer: str) -> None:
        self._stream = stream
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=MAX_HEAD)
        self._head_only = False
        self.peer = peer
        self.scope = trio.CancelScope()  # cancel it to close the connection
        self.keep_alive = True
        self.status = 0  # of the current response, once it has begun
        self.received = self.sent = 0  # bytes of the current bodies

    async def next_request(self) -> h11.Request | None:
        """The next request's head; None if there will be none. Raises `S3Error`, `ClientGone`."""
        if self._http.our_state is self._http.their_state is h11.DONE and self.keep_alive:
            self._http.start_next_cycle()
        elif self._http.our_state is not h11.IDLE:
            return None
        self.status = self.received = self.sent = 0
        self._head_only = False
        event = None
        try:
            with trio.move_on_after(HEAD_TIMEOUT):
                event = await self._next_event(MAX_HEAD)
        except h11.RemoteProtocolError as e:
            if e.error_status_hint == HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE:
                raise _head_too_large() from e
            raise S3Error("InvalidRequest", f"The request is not valid HTTP: {e!s:.200}") from e
        if not isinstance(event, h11.Request):
            return None
        self._head_only = event.method == b"HEAD"
        headers = list(event.headers)
        if len(event.target) + sum(len(name) + len(text) + 4 for name, text in headers) > MAX_HEAD:
            raise _head_too_large()  # h11 limits only a head that is still incomplete
        if {b"content-length", b"transfer-encoding"} <= dict(headers).keys():
            self.keep_alive = False  # a proxy may disagree about where the next request begins
        return event

    async def body(self) -> AsyncGenerator[bytes, None]:
        """The request's body. A client that expects `100 Continue` gets it on the first read."""
        if self._http.they_are_waiting_for_100_continue:
            proceed = h11.InformationalResponse(status_code=100, reason="Continue", headers=[])
            await self._send(self._http.send(proceed))
        while True:
            try:
                with trio.fail_after(STALL_TIMEOUT):
                    event = await self._next_event(_SLICE)
            except trio.TooSlowError as e:
                raise S3Error("RequestTimeout", f"No data arrived for {STALL_TIMEOUT:g} s.") from e
            except h11.RemoteProtocolError as e:
                raise S3Error("IncompleteBody", f"The body is incomplete: {e!s:.200}") from e
            if not isinstance(event, h11.Data):
                return
            self.received += len(event.data)
            yield bytes(event.data)

    async def respond(
        self, status: int, headers: Mapping[str, str], body: bytes | AsyncIterator[Buffer] = b""
    ) -> None:
        """Send the response. `headers` are Latin-1, and give the length of a streamed body.

        The first block is read before the status is sent, so that its failure can be reported.
        """
        fields = {"Date": formatdate(usegmt=True), "Server": "dfs", **headers}
        first = body if isinstance(body, bytes) else await anext(body, b"")
        if status not in (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED):
            fields.setdefault("Content-Length", str(len(first)))
        if not (self._finish_request() and self.keep_alive):
            fields["Connection"] = "close"
        encoded = [(name.encode(), value.encode("latin-1")) for name, value in fields.items()]
        head = h11.Response(status_code=status, reason=HTTPStatus(status).phrase, headers=encoded)
        self.status = status
        await self._send(self._http.send(head) + (b"" if self._head_only else self._frame(first)))
        if not isinstance(body, bytes):
            async for block in body:
                await self._send(self._frame(block))
        self._http.send(h11.EndOfMessage())

    async def linger(self) -> None:
        """Discard unread input. Closing with it would reset the connection and lose the error."""
        if self.status and self._http.their_state in (h11.SEND_BODY, h11.ERROR):
            with trio.move_on_after(LINGER):
                while await self._receive(_SLICE):
                    pass

    def _frame(self, block: Buffer) -> bytes:
        self.sent += len(block)
        return self._http.send(h11.Data(cast("bytes", block)))  # h11 takes any buffer

    def _finish_request(self) -> bool:
        """Skip the part of the body that has arrived, and return whether that was all of it."""
        if self._http.they_are_waiting_for_100_continue:
            return False
        try:
            while self._http.their_state is h11.SEND_BODY:
                if self._http.next_event() is h11.NEED_DATA:
                    return False
        except h11.RemoteProtocolError:
            return False
        return self._http.their_state is h11.DONE

    async def _next_event(self, size: int) -> object:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            self._http.receive_data(await self._receive(size))
        return event

    async def _receive(self, size: int) -> bytes:
        try:
            return bytes(await self._stream.receive_some(size))
        except trio.BrokenResourceError as e:
            raise ClientGone(str(e.__cause__ or e)) from e

    async def _send(self, data: bytes) -> None:
        view = memoryview(data)
        try:
            for start in range(0, len(view), _SLICE):
                with trio.fail_after(STALL_TIMEOUT):
                    await self._stream.send_all(view[start : start + _SLICE])
        except (trio.BrokenResourceError, trio.TooSlowError) as e:
            raise ClientGone(str(e) or "the client does not read the response") from e


def _head_too_large() -> S3Error:
    return S3Error("RequestHeaderSectionTooLarge", f"The URL and headers exceed {MAX_HEAD} bytes.")


RequestHandler = Callable[[HttpConnection, h11.Request], Awaitable[None]]


class ConnectionTable:
    """Serves connections within the limits."""

    def __init__(self, tls: ssl.SSLContext | None, max_requests: int) -> None:
        self._tls = tls
        self._max_requests = max_requests
        self.waiting: dict[HttpConnection, None] = {}  # the oldest first
        self.admitted: set[HttpConnection] = set()

    def admit(self, connection: HttpConnection) -> None:
        """Protect a connection until its request ends. Raises `S3Error` at the limit."""
        if len(self.admitted) >= self._max_requests:
            raise S3Error(
                "SlowDown",
                f"The gateway is at its limit of {self._max_requests} concurrent requests: retry.",
                {"Retry-After": "1"},
            )
        self.waiting.pop(connection, None)
        self.admitted.add(connection)

    def drain(self) -> None:
        """Close the waiting connections now, and the others after their current request."""
        for connection in self.waiting:
            connection.scope.cancel()
        for connection in self.admitted:
            connection.keep_alive = False

    async def serve(self, handler: RequestHandler, plain: trio.SocketStream) -> None:
        """Pass the requests of one connection to `handler`. No error affects other connections."""
        try:
            host, port, *_ = plain.socket.getpeername()
        except OSError as e:
            log.debug("a connection ended before its first request: %s", e)
            return
        stream: trio.abc.Stream = plain
        if self._tls is not None:
            stream = trio.SSLStream(plain, self._tls, server_side=True, https_compatible=True)
        connection = HttpConnection(stream, f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
        try:
            with connection.scope:
                await self._serve_requests(handler, connection)
                await connection.linger()
        except* ClientGone as group:
            log.debug("lost the connection from %s: %s", connection.peer, group.exceptions[0])
        except* Exception:
            log.exception("closed the connection from %s after an error", connection.peer)
        finally:
            self._forget(connection)

    async def _serve_requests(self, handler: RequestHandler, connection: HttpConnection) -> None:
        while True:
            self._forget(connection)
            if len(self.waiting) >= MAX_WAITING:
                oldest = next(iter(self.waiting))
                self._forget(oldest)
                oldest.scope.cancel()
            self.waiting[connection] = None
            try:
                request = await connection.next_request()
            except S3Error as e:
                connection.keep_alive = False
                await connection.respond(e.status, XML_TYPE, error_document(e))
                return
            if request is None:
                return
            await handler(connection, request)

    def _forget(self, connection: HttpConnection) -> None:
        self.waiting.pop(connection, None)
        self.admitted.discard(connection)
