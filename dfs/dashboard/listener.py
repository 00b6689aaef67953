"""Accepts HTTP connections and passes each to Hypercorn.

Hypercorn's own `serve` ends when one connection raises an exception, which a malformed request can
cause. It also cannot be cancelled while a client does not read its response, and it never
frees a connection whose long request body the application leaves unread.
"""

import logging
import socket
import ssl
from functools import partial
from typing import Any

import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ConnectionState
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from dfs.errors import leaves

log = logging.getLogger(__name__)

STALL_TIMEOUT = 300  # seconds for which a client may leave a response unread
MAX_BODY = 4096  # bytes of a request body; the dashboard has only small forms
BODY_TIMEOUT = 30.0  # seconds


async def serve(
    app: ASGIApp, listeners: list[trio.SocketListener], tls: ssl.SSLContext | None
) -> None:
    """Serve an ASGI application until cancelled."""
    config = Config()
    context = WorkerContext(None)
    config.errorlog = log
    config.include_server_header = False

    async def connection(plain: trio.SocketStream) -> None:
        stream: Any = plain
        if tls is not None:
            stream = trio.SSLStream(plain, tls, server_side=True, https_compatible=True)
        try:
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, STALL_TIMEOUT * 1000)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_close_when_cancelled, plain)
                limited: Any = partial(_with_whole_body, app, nursery.cancel_scope)
                await TCPServer(ASGIWrapper(limited), config, context, ConnectionState({}), stream)
                nursery.cancel_scope.cancel()
        except* Exception as group:
            log.warning("closed an HTTP connection after an error: %r", next(leaves(group)))

    await trio.serve_listeners(connection, listeners)


async def _with_whole_body(
    app: ASGIApp, connection: trio.CancelScope, scope: Scope, receive: Receive, send: Send
) -> None:
    """Read an HTTP request completely and pass it to `app`, or close the connection."""
    body = b""
    more = True
    with trio.move_on_after(BODY_TIMEOUT):
        while more and len(body) <= MAX_BODY:
            message = await receive()
            if message["type"] != "http.request":
                break
            body, more = body + message["body"], message["more_body"]
    if more or len(body) > MAX_BODY:
        log.info("closed a connection whose request was too large, incomplete or not plain HTTP")
        connection.cancel()
        return
    unread = [{"type": "http.request", "body": body}]

    async def replay() -> Message:
        return unread.pop() if unread else await receive()

    await app(scope, replay, send)


async def _close_when_cancelled(stream: trio.SocketStream) -> None:
    async with stream:
        await trio.sleep_forever()
