"""The gateway's HTTP connections, which refuse requests with the errors of its API."""

import contextlib
from collections.abc import Callable

import h11
import trio

from dfs.client.kv import MAX_VALUE
from dfs.gateway.connections import GatewayConnections
from dfs.kvgateway.errors import KvHttpError
from dfs.kvgateway.responses import error_response
from dfs.system.network.http_connection import HttpConnection

MAX_BODY = MAX_VALUE
BODY_TIMEOUT = 120.0  # seconds for a whole body, so that a trickle cannot keep its memory
_CODES = {408: "request_timeout", 431: "head_too_large"}


class KvConnection(HttpConnection):
    """A connection that raises `KvHttpError` for a bad request."""

    async def whole_body(self, announced: int, reserve: Callable[[int], None]) -> bytes:
        """Read the body. `announced` is its Content-Length, and `reserve` counts each block."""
        body = bytearray()
        _check_size(announced)
        with trio.move_on_after(BODY_TIMEOUT):
            async with contextlib.aclosing(self.body()) as blocks:
                async for block in blocks:
                    _check_size(len(body) + len(block))
                    reserve(len(block))
                    body += block
            return bytes(body)
        raise self._refusal(408, f"The body did not arrive within {BODY_TIMEOUT:g} s.")

    def _refusal(self, status: int, reason: str, *, in_body: bool = False) -> Exception:
        return KvHttpError(_CODES.get(status, "malformed_request"), reason)


class KvConnectionTable(GatewayConnections[KvConnection]):
    """The connections of a key-value gateway."""

    def _connection(self, stream: trio.abc.Stream, peer: str) -> KvConnection:
        return KvConnection(stream, peer)

    async def _next_request(self, connection: KvConnection) -> h11.Request | None:
        try:
            return await connection.next_request()
        except KvHttpError as e:
            connection.keep_alive = False
            await connection.respond(*error_response(e))
            return None

    def _overloaded(self, message: str) -> Exception:
        return KvHttpError("overloaded", message)


def _check_size(size: int) -> None:
    if size > MAX_BODY:
        message = f"A body can have at most {MAX_BODY} bytes: store large data in a volume."
        raise KvHttpError("body_too_large", message)
