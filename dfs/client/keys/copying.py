"""Writes saved entries back into the store, for imports and for the restore of a backup.

It writes values and never dots, and does only what is missing, so every step can be repeated.
"""

import math
from collections import Counter, defaultdict
from typing import NamedTuple

from dfs.client.keys.operations import TypedKeyClient
from dfs.client.kv import BLIND, MAX_VALUE, Entry, Options
from dfs.cluster.keyspaces import (
    COUNTER,
    LWW,
    MAX_INCREMENT,
    MAX_MEMBERS,
    MAX_TTL,
    MEMBERS_PER_CALL,
    SET,
    STRICT,
)
from dfs.errors import InvalidArgument
from dfs.wire.methods.kv_rpc import KvRequestOptions

WRITTEN, UNCHANGED, KEPT, EXPIRED = "written", "unchanged", "kept", "expired"
SAME_EXPIRY = 2_000_000  # us by which a written expiry may differ from the saved one
_MAX_SIBLINGS = 32  # that a node accepts from one writer
_OVERHEAD = 8  # bytes that a node adds to a value in a keyspace
_AS_RESENT = KvRequestOptions(level="quorum", resent=True)


class SavedEntry(NamedTuple):
    """The values of a key, newest first. `type` is "" for a plain key.

    `expires` has the expiry of each value in microseconds since 1970, or 0.
    """

    key: bytes
    type: str
    values: tuple[bytes, ...]
    expires: tuple[int, ...]

    @classmethod
    def of(cls, entry: Entry) -> SavedEntry:
        """The lasting part of a read."""
        expires = entry.info.get("expires") or (0,) * len(entry.values)
        return cls(entry.key, entry.type, entry.values, tuple(expires))

    def with_default_ttl(self, ttl: float, now: int) -> SavedEntry:
        """Give the values of a plain key that moves into a keyspace their time to live there."""
        if self.type or not ttl:
            return self
        return self._replace(expires=tuple(t or now + round(ttl * 1e6) for t in self.expires))

    def check_fits(self, target: str) -> None:
        """Raise `InvalidArgument` unless a key of the type `target` can hold all of it."""
        if target != self.type and {target, self.type} & {COUNTER, SET}:
            why = f"has the type {self.type or 'plain'}"
        elif target in (LWW, STRICT) and len(self.values) > 1:
            why = f"has {len(self.values)} siblings"
        elif not target and any(self.expires):
            why = "expires"
        else:
            return
        where = f"a keyspace of the type {target}" if target else "no keyspace"
        raise InvalidArgument(f"the saved key {self.key!r:.60} {why}, but here it is in {where}")


class _Sibling(NamedTuple):
    """A value, and the number of older siblings that are equal to it."""

    value: bytes
    copy: int


def _oldest_first(saved: SavedEntry, now: int = 0) -> dict[_Sibling, int]:
    """The expiry of each value that has not expired by `now`. A set has each member once."""
    found = dict[_Sibling, int]()
    copies = Counter[bytes]()
    for value, expires in zip(saved.values[::-1], saved.expires[::-1], strict=True):
        if not 0 < expires <= now:
            found[_Sibling(value, copies[value])] = expires
            copies[value] += saved.type != SET
    return found


async def write_saved(store: TypedKeyClient, saved: SavedEntry, *, replace: bool) -> str:
    """Give a key its saved values, and return `WRITTEN`, `UNCHANGED`, `KEPT` or `EXPIRED`.

    Without `replace`, a key that has other values is `KEPT`, and present values keep their expiry.
    If anything expires, the store must have listed its keyspaces, so that it knows the time.
    """
    now = store.now()
    wanted = _oldest_first(saved, now)
    if not wanted:
        return EXPIRED
    # A weaker default level could miss what an earlier attempt has written. A counter would count
    # twice even if that failed, and only one replica has it.
    entry = await store.get(saved.key, level="all" if saved.type == COUNTER else "quorum")
    saved.check_fits(entry.type)
    present = _oldest_first(SavedEntry.of(entry))
    extra = [value for value in present if value not in wanted]
    # An interrupted attempt has written the oldest siblings. Any other choice is a program's.
    begun = entry.type == SET or present.keys() == {*[*wanted][: len(present)]}
    if not replace and (extra or not begun):
        return KEPT
    missing = {
        value: expires
        for value, expires in wanted.items()
        if value not in present or (replace and abs(present[value] - expires) > SAME_EXPIRY)
    }
    if not extra and not missing:
        return UNCHANGED
    writer = _EntryWriter(store, saved, entry)
    if entry.type == COUNTER:
        total, expires = wanted.popitem()
        await writer.count(total.value, expires, checks_expiry=replace)
    elif entry.type == SET:
        await writer.change_set([member.value for member in extra], missing)
    elif present and not extra and missing.keys().isdisjoint(present):
        await writer.put(missing, BLIND)
    else:
        await writer.put(wanted, entry.context)
    return WRITTEN


class _EntryWriter:
    """The writes that turn the `present` state of a key into the saved one."""

    def __init__(self, store: TypedKeyClient, saved: SavedEntry, present: Entry) -> None:
        self._store = store
        self._saved = saved
        self._present = present
        self._options: Options = {"level": "quorum"}

    def _ttl(self, expires: int) -> float | None:
        if not expires:
            return math.inf if self._saved.type else None
        return min(max((expires - self._store.now()) / 1e6, 1e-6), MAX_TTL)

    def _make_room(self, *, needed: bool) -> None:
        """Merges can take a key beyond the limits of one writer. A resend has room for that."""
        if needed:
            self._options = _AS_RESENT

    async def put(self, values: dict[_Sibling, int], context: bytes) -> None:
        saved = self._saved.values
        size = sum(len(value) + _OVERHEAD for value in saved)
        self._make_room(needed=len(saved) > _MAX_SIBLINGS or (len(saved) > 1 and size > MAX_VALUE))
        for (value, _), expires in values.items():
            ttl = self._ttl(expires)
            await self._store.put(self._saved.key, value, context=context, ttl=ttl, **self._options)
            context = BLIND

    async def count(self, value: bytes, expires: int, *, checks_expiry: bool) -> None:
        key = self._saved.key
        present = SavedEntry.of(self._present)
        total = int(present.values[0]) if present.values else 0
        if checks_expiry and present.values and abs(present.expires[0] - expires) > SAME_EXPIRY:
            await self._store.delete(key, context=self._present.context, **self._options)
            total = 0
        self._make_room(needed=abs(int(value)) > MAX_INCREMENT)
        left = int(value) - total
        while True:
            step = max(-MAX_INCREMENT, min(left, MAX_INCREMENT))
            await self._store.increment(key, step, ttl=self._ttl(expires), **self._options)
            if not (left := left - step):
                return

    async def change_set(self, extra: list[bytes], missing: dict[_Sibling, int]) -> None:
        key = self._saved.key
        context = self._present.context
        step = MEMBERS_PER_CALL
        for at in range(0, len(extra), step):
            await self._store.remove(key, *extra[at : at + step], context=context, **self._options)
        self._make_room(needed=len(self._saved.values) > MAX_MEMBERS)
        by_expiry = defaultdict[int, list[bytes]](list)
        for member, expires in missing.items():
            by_expiry[expires].append(member.value)
        for expires, members in by_expiry.items():
            for at in range(0, len(members), step):
                ttl = self._ttl(expires)
                await self._store.add(key, *members[at : at + step], ttl=ttl, **self._options)
