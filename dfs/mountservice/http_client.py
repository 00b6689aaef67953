"""A minimal trio client for HTTP with JSON bodies over a Unix socket."""

import json
from pathlib import Path
from typing import Any

import h11
import trio

from dfs.errors import RemoteProtocolError, Unreachable

PART = 1 << 16  # bytes that are read at once
MAX_RESPONSE_BYTES = 16 << 20


async def request_json(
    socket: Path, method: str, path: str, value: object = None
) -> tuple[int, Any]:
    """Return the status and the decoded body; raises `Unreachable` or `RemoteProtocolError`."""
    body = b"" if value is None else json.dumps(value).encode()
    headers = [("Host", "dfs"), ("Connection", "close"), ("Content-Length", str(len(body)))]
    if body:
        headers.append(("Content-Type", "application/json"))
    http = h11.Connection(h11.CLIENT)
    request = http.send(h11.Request(method=method, target=path, headers=headers)) or b""
    request += (http.send(h11.Data(data=body)) or b"") + (http.send(h11.EndOfMessage()) or b"")
    try:
        async with await trio.open_unix_socket(socket) as stream:
            await stream.send_all(request)
            status, answer = await _answer(http, stream)
        return status, json.loads(answer) if answer else None
    except (OSError, trio.BrokenResourceError) as e:
        raise Unreachable(f"nothing answers at {socket}: {e}") from e
    except (h11.RemoteProtocolError, ValueError) as e:
        raise RemoteProtocolError(f"the response from {socket} is not valid: {e}") from e


async def _answer(http: h11.Connection, stream: trio.SocketStream) -> tuple[int, bytes]:
    status = 0
    body = bytearray()
    while True:
        event = http.next_event()
        if event is h11.NEED_DATA:
            http.receive_data(await stream.receive_some(PART))
        elif isinstance(event, h11.Response):
            status = event.status_code
        elif isinstance(event, h11.Data):
            body += event.data
            if len(body) > MAX_RESPONSE_BYTES:
                raise ValueError(f"it is longer than {MAX_RESPONSE_BYTES} bytes")
        elif isinstance(event, h11.EndOfMessage):
            return status, bytes(body)
