"""Resolves host names, and falls back on the last answer while the name server is down.

A shutdown or a Kubernetes drain can stop the name server before the mounts have committed their
last writes, for which they may need new connections.
"""

import socket
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import trio

REFRESH_TIMEOUT = 0.5  # seconds for the name server, if there is an earlier answer

_answers: dict[tuple[str, int], Sequence[Any]] = {}
# One refresh per name at a time. Abandoned ones would otherwise use up trio's shared threads, which
# commits need, and a late answer could replace a newer one.
_limiters = trio.lowlevel.RunVar[dict[tuple[str, int], trio.CapacityLimiter]]("resolver")


async def resolve_host(host: str, port: int) -> Sequence[Any]:
    """Return the results of `getaddrinfo` for a TCP connection. Raises `OSError`."""
    if (known := _answers.get((host, port))) is None:
        found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        if all(target[0] != host for *_, target in found):  # An IP address needs no name server.
            _answers[host, port] = found
        return found
    if not _limiters.get({}):
        _limiters.set(defaultdict(lambda: trio.CapacityLimiter(1)))
    with trio.move_on_after(REFRESH_TIMEOUT):
        await trio.to_thread.run_sync(
            _refresh, host, port, abandon_on_cancel=True, limiter=_limiters.get()[host, port]
        )
    return _answers.get((host, port), known)


def _refresh(host: str, port: int) -> None:
    """The thread stores the answer itself, so that a late one serves the next connection."""
    try:
        _answers[host, port] = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except socket.gaierror as e:
        if e.errno == socket.EAI_AGAIN:
            return
        _answers.pop((host, port), None)
        raise
