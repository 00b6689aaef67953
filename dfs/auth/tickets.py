"""One-time tokens with which a credential holder logs in to a dashboard from a browser.

A ticket exists only in the memory of the process that issued it. It therefore works at most once,
and an operator can get one from a cluster that has no quorum.
"""

import secrets

from dfs.base.clock import Clock
from dfs.errors import NotFound

LIFETIME = 600.0  # seconds
PER_IDENTITY = 16  # open tickets; another one replaces the oldest
TOKEN_SIZE = 20  # bytes


class LoginTickets:
    """The open tickets of one process."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._open: dict[bytes, tuple[str, float]] = {}  # token -> identity, expiry; oldest first

    def issue(self, identity: str) -> bytes:
        """Return a new token for an authenticated identity."""
        now = self._clock.monotonic()
        self._open = {token: held for token, held in self._open.items() if held[1] > now}
        own = [token for token, (holder, _) in self._open.items() if holder == identity]
        if len(own) >= PER_IDENTITY:
            del self._open[own[0]]
        token = secrets.token_bytes(TOKEN_SIZE)
        self._open[token] = identity, now + LIFETIME
        return token

    def redeem(self, token: bytes) -> str:
        """Use up a token and return its identity. Raises `NotFound`."""
        held = self._open.pop(token, None)
        if held is None or held[1] <= self._clock.monotonic():
            raise NotFound("the login ticket is unknown, was used or has expired")
        return held[0]
