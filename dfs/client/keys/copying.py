"""Writes saved entries back into the store, for imports and for the restore of a backup.

It writes values and never dots, and does only what is missing, so every step can be repeated.
"""

import math
from collections import defaultdict
from typing import NamedTuple

from dfs.client.keys.store import KeyStore
from dfs.client.kv import BLIND, Entry
from dfs.cluster.keyspaces import COUNTER, LWW, MAX_TTL, MEMBERS_PER_CALL, SET, STRICT
from dfs.errors import InvalidArgument

WRITTEN, UNCHANGED, KEPT, EXPIRED = "written", "unchanged", "kept", "expired"


class SavedEntry(NamedTuple):
    """The values of a key, newest first. `type` is "" for a plain key.

    `expires` has the expiry of each value in microseconds since 1970, or 0.
    """

    key: bytes
    type: str
    values: tuple[bytes, ...]
    expires: tuple[int, ...]

    @classmethod
    def of(cls, entry: Entry) -> "SavedEntry":
        """The lasting part of a read."""
        expires = entry.info.get("expires") or (0,) * len(entry.values)
        return cls(entry.key, entry.type, entry.values, tuple(expires))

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


async def write_saved(store: KeyStore, saved: SavedEntry, *, replace: bool) -> str:
    """Give a key its saved values, and return `WRITTEN`, `UNCHANGED`, `KEPT` or `EXPIRED`.

    Without `replace`, a key that has other values is `KEPT`. If anything expires, the store must
    have listed its keyspaces, so that it knows the time.
    """
    now = store.now()
    # A plain key that moves into a keyspace gets that keyspace's default time to live.
    lasting = math.inf if saved.type else None
    wanted = {
        value: min((expires - now) / 1e6, MAX_TTL) if expires else lasting
        for value, expires in zip(saved.values[::-1], saved.expires[::-1], strict=True)
        if not 0 < expires <= now
    }
    if not wanted:
        return EXPIRED
    # A weaker default level could miss what an earlier attempt has written.
    present = await store.get(saved.key, level="quorum")
    saved.check_fits(present.type)
    extra = [value for value in present.values if value not in wanted]
    missing = {value: ttl for value, ttl in wanted.items() if value not in present.values}
    if not extra and not missing:
        return UNCHANGED
    # An interrupted attempt has written the oldest siblings. Any other choice is a program's.
    begun = present.type == SET or {*present.values} == {*[*wanted][: len(present.values)]}
    if not replace and (extra or not begun):
        return KEPT
    if present.type == COUNTER:
        ((value, ttl),) = wanted.items()
        change = int(value) - int(present.value or 0)
        await store.increment(saved.key, change, ttl=ttl, level="quorum")
    elif present.type == SET:
        await _write_set(store, present, extra, missing)
    else:
        context = present.context if extra or not present.values else BLIND
        for value, ttl in (wanted if extra else missing).items():
            await store.put(saved.key, value, context=context, ttl=ttl, level="quorum")
            context = BLIND
    return WRITTEN


async def _write_set(
    store: KeyStore, present: Entry, extra: list[bytes], missing: dict[bytes, float | None]
) -> None:
    key, step = present.key, MEMBERS_PER_CALL
    for at in range(0, len(extra), step):
        await store.remove(key, *extra[at : at + step], context=present.context, level="quorum")
    by_ttl = defaultdict[float | None, list[bytes]](list)
    for member, ttl in missing.items():
        by_ttl[ttl].append(member)
    began = store.now()
    for ttl, members in by_ttl.items():
        for at in range(0, len(members), step):
            left = ttl and ttl - (store.now() - began) / 1e6
            if left is None or left > 0:
                await store.add(key, *members[at : at + step], ttl=left, level="quorum")
