"""Resolves host names, and falls back on the last answer while the name server is down.

A shutdown or a Kubernetes drain can stop the name server before the mounts have committed their
last writes, for which they may need new connections.
"""

import contextlib
import ipaddress
import socket
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import trio

from dfs.rpc import known_addresses

REFRESH_TIMEOUT = 0.5  # seconds for the name server, if there is an earlier answer
_NUMERIC = socket.AI_NUMERICHOST

_answers: dict[tuple[str, int], Sequence[Any]] = {}
# One refresh per name at a time. Abandoned ones would otherwise use up trio's shared threads, which
# commits need, and a late answer could replace a newer one.
_limiters = trio.lowlevel.RunVar[dict[tuple[str, int], trio.CapacityLimiter]]("resolver")


async def resolve_host(host: str, port: int) -> Sequence[Any]:
    """Return the results of `getaddrinfo` for a TCP connection. Raises `OSError`."""
    if shared := _shared_answer(host, port):
        _answers[host, port] = shared
    if (known := _answers.get((host, port))) is None:
        found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        if all(target[0] != host for *_, target in found):  # An IP address needs no name server.
            _store(host, port, found)
        return found
    if not _limiters.get({}):
        _limiters.set(defaultdict(lambda: trio.CapacityLimiter(1)))
    with trio.move_on_after(REFRESH_TIMEOUT):
        await trio.to_thread.run_sync(
            _refresh, host, port, abandon_on_cancel=True, limiter=_limiters.get()[host, port]
        )
    return _answers.get((host, port), known)


def known_ips(host: str, port: int) -> list[str]:
    """Return a host's IP addresses without a lookup; none if it has not been resolved yet."""
    try:
        return [str(ipaddress.ip_address(host))]
    except ValueError:
        return [target[0] for *_, target in _answers.get((host, port), ())]


def _refresh(host: str, port: int) -> None:
    """The thread stores the answer itself, so that a late one serves the next connection."""
    try:
        _store(host, port, socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
    except socket.gaierror as e:
        if e.errno == socket.EAI_AGAIN:
            return
        _answers.pop((host, port), None)
        known_addresses.remember(host, ())
        raise


def _store(host: str, port: int, found: Sequence[Any]) -> None:
    known_addresses.remember(host, [target[0] for *_, target in found])
    _answers[host, port] = found


def _shared_answer(host: str, port: int) -> list[Any]:
    found = []
    for address in known_addresses.recall(host):
        with contextlib.suppress(socket.gaierror, ValueError):  # A damaged line counts as absent.
            found += socket.getaddrinfo(address, port, 0, socket.SOCK_STREAM, 0, _NUMERIC)
    return found
