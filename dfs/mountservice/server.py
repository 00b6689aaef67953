"""The mount service's Unix sockets, and the dispatch of HTTP requests to JSON handlers."""

import json
import logging
import os
import socket
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path

import trio

from dfs.errors import DfsError, InvalidArgument, NotFound, UnknownMethod, to_wire
from dfs.mountservice.messages import FailureBody
from dfs.system.network.http_server import HttpRequest, HttpServer

log = logging.getLogger(__name__)

MAX_HEAD_BYTES = 1 << 16
MAX_REQUEST_BYTES = 1 << 20
REQUEST_TIMEOUT = 10.0  # seconds for a request to arrive
BACKLOG = 64
STATUS = ((InvalidArgument, 400), (NotFound, 404))

JsonHandler = Callable[[object], Awaitable[object]]  # takes and returns decoded JSON
Routes = Mapping[tuple[str, str], JsonHandler]  # by method and path


def listen(path: Path) -> socket.socket:
    """Listen at a path that only the service's user and root can connect to.

    An earlier socket at the path is replaced atomically, so clients always find a socket.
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
    """Serve requests until cancelled."""
    server = HttpServer(
        partial(_answer, routes), MAX_HEAD_BYTES, MAX_REQUEST_BYTES, REQUEST_TIMEOUT
    )
    listeners = [trio.SocketListener(trio.socket.from_stdlib_socket(listener))]
    task_status.started()
    await server.serve(listeners)


async def _answer(routes: Routes, request: HttpRequest) -> tuple[int, str, bytes]:
    status, body = await _dispatch(routes, request)
    return status, "application/json", body


async def _dispatch(routes: Routes, request: HttpRequest) -> tuple[int, bytes]:
    method, path, body, error = request
    if error is not None:
        status, reason = error
        return status, _encode_error(DfsError(reason) if status == 408 else InvalidArgument(reason))
    route = routes.get((method, path))
    if route is None:
        known = ", ".join(f"{method} {path}" for method, path in routes)
        return 404, _encode_error(
            UnknownMethod(f"unknown request {method} {path}; the requests are {known}")
        )
    try:
        value = json.loads(body) if body.strip() else {}
    except (ValueError, RecursionError) as e:
        return 400, _encode_error(InvalidArgument(f"the request is not valid JSON: {e}"))
    try:
        return 200, _encode(await route(value))
    except DfsError as e:
        log.warning("%s: %s", path, e)
        status = next((status for kind, status in STATUS if isinstance(e, kind)), 500)
        return status, _encode_error(e)
    except Exception as e:
        log.exception("%s failed", path)
        return 500, _encode_error(e)


def _encode_error(error: Exception) -> bytes:
    code, text, details = to_wire(error)
    plain = [one for one in details if isinstance(one, str | int | float | None)]
    return _encode(FailureBody(error=text, code=code, details=plain))


def _encode(value: object) -> bytes:
    return json.dumps(value, indent=1).encode() + b"\n"
