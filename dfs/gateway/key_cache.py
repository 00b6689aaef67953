"""A gateway's cache of access keys and of their users' grants."""

import logging
from typing import NamedTuple

from dfs.admin.access.access_keys import AccessKeyStore
from dfs.auth.access_keys import AccessKey
from dfs.auth.grants import Grants
from dfs.base.clock import Clock
from dfs.errors import DfsError

log = logging.getLogger(__name__)

REFRESH = 5.0  # seconds after which one request reads a key again, while others use the cache
MAX_AGE = 10.0  # seconds after which no request uses a cached key
UNREADABLE = (
    "The gateway cannot read access keys from the cluster. Try again; the gateway's log has the"
    " cause."
)


class _CachedKey(NamedTuple):
    key: AccessKey
    grants: Grants | None
    read_at: float  # when the read began
    refresh_at: float


class GatewayKeyCache:
    """Holds the keys that clients have used recently.

    Unknown IDs are not cached, so a new key works at once and clients cannot fill the cache.
    """

    def __init__(self, store: AccessKeyStore, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._cached: dict[str, _CachedKey] = {}
        self._sweep_at = clock.monotonic()

    async def lookup(self, key_id: str) -> tuple[AccessKey, Grants | None] | None:
        """Return a key in any state and its user's record, or None if there is no such key.

        Raises `DfsError`, whose text is not for the client, which is not authenticated yet.
        """
        now = self._clock.monotonic()
        if now >= self._sweep_at:
            self._sweep_at = now + MAX_AGE
            self._cached = {k: c for k, c in self._cached.items() if now < c.read_at + MAX_AGE}
        if cached := self._cached.get(key_id):
            if now < cached.refresh_at:
                return cached.key, cached.grants
            self._cached[key_id] = cached._replace(refresh_at=cached.read_at + MAX_AGE)
        try:
            key = await self._store.find(key_id)
            grants = None if key is None else await self._store.grants(key.user)
        except DfsError as e:
            log.warning("cannot read access key %s: %s", key_id, e)
            if cached and self._clock.monotonic() < cached.read_at + MAX_AGE:
                return cached.key, cached.grants
            raise
        if key is None:
            self._cached.pop(key_id, None)
            return None
        self._cached[key_id] = _CachedKey(key, grants, now, now + REFRESH)
        return key, grants
