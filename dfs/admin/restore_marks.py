"""Marks that let a repeated restore tell a deleted record from one that it has yet to write.

The mark of the cluster key KEY is `restore/KEY`. A restore sets it to `begun`, writes the record,
and sets it to `done`. It never writes a record whose mark is `done`. A command that revokes access
first completes a `begun` mark, because the restore may have died just after writing the record.
"""

from dfs.client.kv import KV

PREFIX = b"restore/"
BEGUN, DONE = b"begun", b"done"


async def is_done(kv: KV, key: bytes) -> bool:
    """Whether a restore must leave this key alone."""
    return DONE in (await kv.get(PREFIX + key)).values


async def mark_done(kv: KV, key: bytes) -> None:
    """Keep later restores from writing this key."""
    await kv.put(PREFIX + key, DONE)


async def prevent_revival(kv: KV, key: bytes) -> None:
    """Prepare the deletion of a record. This writes only after an interrupted restore."""
    if (await kv.get(PREFIX + key)).values == (BEGUN,):
        await mark_done(kv, key)


async def restore_once(kv: KV, key: bytes, value: bytes) -> bool:
    """Write a record unless that was done before. Return False if another record is in its way."""
    entry = await kv.get(key)  # before the mark, which a deletion changes first
    mark = await kv.get(PREFIX + key)
    if DONE in mark.values:
        return True
    if not entry.values:
        await kv.put(mark.key, BEGUN, context=mark.context)
        await kv.put(key, value, context=entry.context)
    elif not mark.values and entry.values != (value,):
        return False
    await mark_done(kv, key)
    return True
