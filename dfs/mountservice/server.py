"""HTTP with JSON on unix sockets: one request a connection, which does for their few clients."""

import contextlib
import json
import logging
import os
import socket
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import h11
import trio

from dfs.errors import DfsError, InvalidArgument, NotFound, UnknownMethod, to_wire

log = logging.getLogger(__name__)

PART = 1 << 16  # bytes that are read at once
MAX_REQUEST_BYTES = 1 << 20  # bytes of a request
REQUEST_TIMEOUT = 10.0  # seconds for a request to arrive
BACKLOG = 64  # connections that the kernel keeps for us
STATUS = ((InvalidArgument, 400), (NotFound, 404))

JsonHandler = Callable[
    [Any], Awaitable[Any]
]  # from what was sent to what is answered, as JSON has it
Routes = Mapping[tuple[str, str], JsonHandler]  # (method, path) -> who answers


def listen(path: Path) -> socket.socket:
    """Listen at a path, for our own user and root only.

    Whoever has listened there is replaced in one step: there is no moment without a socket.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    new = path.with_name(f".{path.name}.new")
    new.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    mask = os.umask(0o177)
    try:
        listener.bind(str(new))
    finally:
        os.umask(mask)
    listener.listen(BACKLOG)
    new.rename(path)
    return listener


async def serve(
    listener: socket.socket,
    routes: Routes,
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Answer until cancelled."""
    listeners = [trio.SocketListener(trio.socket.from_stdlib_socket(listener))]
    async with trio.open_nursery() as nursery:
        task_status.started()
        await trio.serve_listeners(
            partial(_converse, routes=routes), listeners, handler_nursery=nursery
        )


async def _converse(stream: trio.SocketStream, routes: Routes) -> None:
    http = h11.Connection(h11.SERVER, max_incomplete_event_size=PART)
    async with stream:
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            status, answer = 408, _said(DfsError("the request did not arrive in time"))
            try:
                with trio.move_on_after(REQUEST_TIMEOUT):
                    request, body = await _receive(http, stream)
                    status, answer = 0, b""
            except h11.RemoteProtocolError as e:
                status, answer = e.error_status_hint, _said(InvalidArgument(str(e)))
            if not status:
                status, answer = await _answer(request, body, routes)
            if http.our_state not in (h11.SEND_RESPONSE, h11.IDLE):
                return
            headers = [
                ("Content-Type", "application/json"),
                ("Content-Length", str(len(answer))),
                ("Connection", "close"),
            ]
            parts = (
                http.send(h11.Response(status_code=status, headers=headers)),
                http.send(h11.Data(data=answer)),
                http.send(h11.EndOfMessage()),
            )
            await stream.send_all(b"".join(part or b"" for part in parts))


async def _receive(http: h11.Connection, stream: trio.SocketStream) -> tuple[h11.Request, bytes]:
    request: h11.Request | None = None
    body = bytearray()
    while True:
        event = http.next_event()
        if event is h11.NEED_DATA:
            if http.they_are_waiting_for_100_continue:
                go_on = h11.InformationalResponse(status_code=100, headers=[])
                await stream.send_all(http.send(go_on) or b"")
            http.receive_data(await stream.receive_some(PART))
        elif isinstance(event, h11.Request):
            request = event
        elif isinstance(event, h11.Data):
            body += event.data
            if len(body) > MAX_REQUEST_BYTES:
                raise h11.RemoteProtocolError(
                    f"more than {MAX_REQUEST_BYTES} bytes", error_status_hint=413
                )
        elif isinstance(event, h11.EndOfMessage) and request is not None:
            return request, bytes(body)
        else:
            raise trio.BrokenResourceError  # it went away


async def _answer(request: h11.Request, body: bytes, routes: Routes) -> tuple[int, bytes]:
    method, path = request.method.decode("latin-1"), request.target.decode("latin-1")
    route = routes.get((method, path.partition("?")[0]))
    if route is None:
        known = ", ".join(f"{method} {path}" for method, path in routes)
        return 404, _said(
            UnknownMethod(f"unknown request {method} {path}; the requests are {known}")
        )
    try:
        value = json.loads(body) if body.strip() else {}
    except ValueError as e:
        return 400, _said(InvalidArgument(f"the request is not valid JSON: {e}"))
    try:
        return 200, _encode(await route(value))
    except DfsError as e:
        log.info("%s: %s", path, e)
        status = next((status for kind, status in STATUS if isinstance(e, kind)), 500)
        return status, _said(e)
    except Exception as e:
        log.exception("%s failed", path)
        return 500, _said(e)


def _said(error: Exception) -> bytes:
    code, text, details = to_wire(error)
    plain = [one for one in details if isinstance(one, str | int | float | None)]
    return _encode({"error": text, "code": code, "details": plain})


def _encode(value: Any) -> bytes:
    return json.dumps(value, indent=1).encode() + b"\n"
