"""The access keys that a gateway has seen, which keep working while their records are out of reach.

Keyspaces stay writable on the smaller side of a partition, and that side may have no replica of a
key's record or of its user's. The gateway then uses what it has last read, for `GRACE` seconds.

`run` reads the records in the background, for two reasons. Requests need not wait for reads that
time out. And an idle key that was revoked long before a partition must not work again during it.

The store must never return an older record after a newer one (`NewestRecords`).
"""

import logging
import math
from dataclasses import dataclass

import trio

from dfs.admin.access.access_keys import AccessKeyStore
from dfs.auth.access_keys import AccessKey
from dfs.auth.grants import Grants
from dfs.base.clock import Clock
from dfs.errors import Busy, DeadlineExceeded, DfsError, NoQuorum, NotHome, StaleEpoch, Unreachable
from dfs.gateway.key_cache import MAX_AGE, REFRESH

log = logging.getLogger(__name__)

GRACE = 24 * 3600.0  # seconds for which a key works after its records were last read
TICK = 1.0  # seconds between two looks for the keys that are due
IDLE_READS = 50  # unused keys that one tick reads, which bounds the load of an idle gateway
_OUT_OF_REACH = (NoQuorum, Unreachable, DeadlineExceeded, Busy, NotHome, StaleEpoch)


@dataclass(slots=True)
class _KnownKey:
    key: AccessKey
    read_at: float = -math.inf  # when the last read of both records began
    checked_at: float = -math.inf  # the same, or when a later read gave up
    is_used: bool = False  # since the last read began
    reading: trio.Event | None = None

    @property
    def is_out_of_reach(self) -> bool:
        return self.checked_at > self.read_at


class KnownAccessKeys:
    """Holds each valid key that a client has named. Clients cannot fill it with other IDs."""

    def __init__(self, store: AccessKeyStore, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._known: dict[str, _KnownKey] = {}
        self._grants: dict[str, Grants | None] = {}  # by user, so a change reaches all their keys

    async def lookup(self, key_id: str) -> tuple[AccessKey, Grants | None] | None:
        """Return a key in any state and its user's record, or None if there is no such key.

        The result has every change that the gateway could read `MAX_AGE` seconds before the call.
        Raises `DfsError`, whose text is not for the client, which is not authenticated yet.
        """
        now = self._clock.monotonic()
        while (known := self._known.get(key_id)) and now < known.read_at + GRACE:
            known.is_used = True
            if now < known.checked_at + MAX_AGE:
                return known.key, self._grants[known.key.user]
            await self._refresh(known)
        try:
            return await self._learn(key_id)
        except DfsError as e:
            log.warning("cannot read access key %s: %s", key_id, e)
            raise

    async def _learn(self, key_id: str) -> tuple[AccessKey, Grants | None] | None:
        began = self._clock.monotonic()
        if (key := await self._store.find(key_id)) is None:
            self._known.pop(key_id, None)
            return None
        # Another task may see the key's removal during the next read. It then drops this entry.
        known = self._known.setdefault(key_id, _KnownKey(key))
        grants = self._grants[key.user] = await self._store.grants(key.user)
        if self._is_revoked(key, grants):
            self._known.pop(key_id, None)
        elif began > known.read_at:
            known.read_at = known.checked_at = began
        return key, grants

    async def run(self) -> None:
        """Read the records of the known keys again and again, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(TICK)
                for known in self._due():
                    nursery.start_soon(self._refresh, known)

    def _due(self) -> list[_KnownKey]:
        # A read that has timed out is repeated at once, so that the next ends within `MAX_AGE`.
        limit = self._clock.monotonic() - REFRESH + TICK
        due = [
            known
            for known in self._known.values()
            if known.reading is None and (known.is_out_of_reach or known.checked_at <= limit)
        ]
        idle = sorted((known for known in due if not known.is_used), key=lambda k: k.checked_at)
        return [known for known in due if known.is_used] + idle[:IDLE_READS]

    async def _refresh(self, known: _KnownKey) -> None:
        """Read a key's records, or wait for the task that does."""
        if known.reading is not None:
            await known.reading.wait()
            return
        known.reading = trio.Event()
        known.is_used = False
        try:
            await self._read_records(known)
        finally:
            known.reading.set()
            known.reading = None

    async def _read_records(self, known: _KnownKey) -> None:
        """Read both records at once. Either can revoke the key while the other is out of reach."""
        began = self._clock.monotonic()
        key = known.key
        failures = list[DfsError]()

        async def read(*, of_user: bool) -> None:
            try:
                if of_user:
                    grants = self._grants[key.user] = await self._store.grants(key.user)
                    is_valid = not self._is_revoked(key, grants)
                else:
                    is_valid = await self._store.find(key.id) == key
            except _OUT_OF_REACH as e:
                failures.append(e)
                return
            except DfsError as e:  # A damaged record, or a refusal of the gateway's credential.
                log.warning("cannot read access key %s: %s", key.id, e)
                is_valid = False
            if not is_valid:
                self._known.pop(key.id, None)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: read(of_user=True))
            await read(of_user=False)
        if not failures:
            known.read_at = known.checked_at = began
            return
        if not known.is_out_of_reach:
            text = "cannot read access key %s, so it keeps its grants for up to %g hours: %s"
            log.warning(text, key.id, GRACE / 3600, failures[0])
        known.checked_at = self._clock.monotonic()

    def _is_revoked(self, key: AccessKey, grants: Grants | None) -> bool:
        return key.state(grants, self._clock.time_ns()) == "revoked"
