"""The gateway's HTTP connections, their limits and their graceful stop.

A connection is *admitted* while it carries an authenticated request, and *waiting* otherwise. The
two kinds have separate limits, so that clients without a key cannot occupy the gateway.
"""

import logging
import ssl
from collections.abc import Awaitable, Callable

import h11
import trio

from dfs.s3.documents import XML_TYPE, error_document
from dfs.s3.errors import S3Error
from dfs.system import http_connection
from dfs.system.http_connection import ClientGone

log = logging.getLogger(__name__)

MAX_WAITING = 1024  # connections; a further one closes the one that has waited longest


class S3Connection(http_connection.HttpConnection):
    """A connection that raises `S3Error` for a bad request."""

    def _refusal(self, status: int, reason: str, *, in_body: bool = False) -> Exception:
        if in_body:
            return S3Error("RequestTimeout" if status == 408 else "IncompleteBody", reason)
        code = "RequestHeaderSectionTooLarge" if status == 431 else "InvalidRequest"
        return S3Error(code, reason)


RequestHandler = Callable[[S3Connection, h11.Request], Awaitable[None]]


class ConnectionTable:
    """Serves connections within the limits."""

    def __init__(self, tls: ssl.SSLContext | None, max_requests: int) -> None:
        self._tls = tls
        self._max_requests = max_requests
        self.waiting: dict[S3Connection, None] = {}  # the oldest first
        self.admitted: set[S3Connection] = set()

    def admit(self, connection: S3Connection) -> None:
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
        connection = S3Connection(stream, f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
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

    async def _serve_requests(self, handler: RequestHandler, connection: S3Connection) -> None:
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

    def _forget(self, connection: S3Connection) -> None:
        self.waiting.pop(connection, None)
        self.admitted.discard(connection)
