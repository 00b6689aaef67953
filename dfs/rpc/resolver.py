"""Resolves host names, and falls back on the last answer while the name server is down.

A shutdown or a Kubernetes drain can stop the name server before the mounts have committed their
last writes, for which they may need new connections.
"""

import socket
from collections.abc import Sequence
from typing import Any

import trio

REFRESH_TIMEOUT = 0.5  # seconds for the name server, if there is an earlier answer

_answers: dict[tuple[str, int], Sequence[Any]] = {}


async def resolve_host(host: str, port: int) -> Sequence[Any]:
    """Return the results of `getaddrinfo` for a TCP connection. Raises `OSError`."""
    if (known := _answers.get((host, port))) is None:
        found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        if all(target[0] != host for *_, target in found):  # An IP address needs no name server.
            _answers[host, port] = found
        return found
    with trio.move_on_after(REFRESH_TIMEOUT):
        return await trio.to_thread.run_sync(_refresh, host, port, abandon_on_cancel=True) or known
    return known


def _refresh(host: str, port: int) -> Sequence[Any]:
    """The thread stores the answer itself, so that a late one serves the next connection."""
    try:
        found = _answers[host, port] = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except socket.gaierror as e:
        if e.errno == socket.EAI_AGAIN:
            return ()
        _answers.pop((host, port), None)
        raise
    return found
