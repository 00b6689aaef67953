"""A gateway's HTTP connections, their limits and their graceful stop.

A connection is *admitted* while it carries an authenticated request, and *waiting* otherwise. The
two kinds have separate limits, so that clients without a key cannot occupy the gateway.
"""

import abc
import logging
import ssl
from collections.abc import Awaitable, Callable

import h11
import trio

from dfs.gateway.workers import WorkerGroup
from dfs.system.network.http_connection import CHANGE_DEADLINE, ClientGone, HttpConnection
from dfs.system.network.tcp_state import peer_state

log = logging.getLogger(__name__)

HEALTH_PATH = b"/-/healthz"  # no bucket is named "-"
MAX_WAITING = 1024  # connections; a further one closes the one that has waited longest

type RequestHandler[C: HttpConnection] = Callable[[C, h11.Request], Awaitable[None]]


class GatewayConnections[C: HttpConnection](abc.ABC):
    """Serves connections within the limits. A subclass gives refusals its protocol's form."""

    def __init__(
        self, tls: ssl.SSLContext | None, max_requests: int, workers: WorkerGroup | None = None
    ) -> None:
        """`max_requests` applies to all `workers` together."""
        self._workers = workers or WorkerGroup()
        self._tls = tls
        self._max_requests = max_requests
        self.waiting: dict[C, None] = {}  # the oldest first
        self.admitted: set[C] = set()

    def admit(self, connection: C) -> None:
        """Protect a connection until its request ends. Raises `_overloaded` at the limit."""
        if self._workers.total_requests() >= self._max_requests:
            raise self._overloaded(
                f"The gateway is at its limit of {self._max_requests} concurrent requests: retry."
            )
        self.waiting.pop(connection, None)
        self.admitted.add(connection)
        self._workers.report_requests(len(self.admitted))

    def drain(self) -> None:
        """Close the waiting connections now, and the others after their current request."""
        for connection in self.waiting:
            connection.scope.cancel()
        for connection in self.admitted:
            connection.keep_alive = False

    async def serve(self, handler: RequestHandler[C], plain: trio.SocketStream) -> None:
        """Pass the requests of one connection to `handler`. No error affects other connections."""
        try:
            host, port, *_ = plain.socket.getpeername()
        except OSError as e:
            log.debug("a connection ended before its first request: %s", e)
            return
        stream: trio.abc.Stream = plain
        if self._tls is not None:
            stream = trio.SSLStream(plain, self._tls, server_side=True, https_compatible=True)
        connection = self._connection(
            stream, f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        )
        if isinstance(plain, trio.SocketStream):
            connection.tcp = plain
            # The first read lets a proxy send more of a large request, which would then look new.
            if peer_state(plain).silence > CHANGE_DEADLINE:
                log.info("the connection from %s has waited too long to be served", connection.peer)
                return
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

    async def _serve_requests(self, handler: RequestHandler[C], connection: C) -> None:
        while True:
            self._forget(connection)
            if len(self.waiting) >= MAX_WAITING:
                oldest = next(iter(self.waiting))
                self._forget(oldest)
                oldest.scope.cancel()
            self.waiting[connection] = None
            request = await self._next_request(connection)
            if request is None:
                return
            if self._is_probe(request):
                problem = self._workers.health()
                status, text = (503, problem) if problem else (200, "ok")
                headers = {"Content-Type": "text/plain"}
                await connection.respond(status, headers, f"{text}\n".encode())
            else:
                await handler(connection, request)

    def _forget(self, connection: C) -> None:
        self.waiting.pop(connection, None)
        self.admitted.discard(connection)
        self._workers.report_requests(len(self.admitted))

    def _is_probe(self, request: h11.Request) -> bool:
        return request.target == HEALTH_PATH and request.method in (b"GET", b"HEAD")

    @abc.abstractmethod
    def _connection(self, stream: trio.abc.Stream, peer: str) -> C:
        """Wrap a new stream."""

    @abc.abstractmethod
    async def _next_request(self, connection: C) -> h11.Request | None:
        """The next request, or None at the end. It answers a malformed one, and returns None."""

    @abc.abstractmethod
    def _overloaded(self, message: str) -> Exception:
        """The error for a request beyond the limit."""
