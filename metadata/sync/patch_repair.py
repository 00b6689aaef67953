"""Makes the pointers, patches and bases of a store agree again after damage (`patches/format.py`).

A pointer counts in the digests even if its patch or its base is lost, so anti-entropy would never
fetch that blob. Such pointers are removed whenever the digests of their partition are recomputed.
"""

from collections.abc import Awaitable, Callable, Iterable

from dfs.base.hashing import PARTITIONS
from dfs.metadata.digests import BLOBS, rows_of
from dfs.metadata.patches.format import BLOB_PREFIX, END, PREFIX, place_of
from dfs.metadata.store.losses import Loss
from dfs.metadata.sync.synchronise import Synchroniser

PAGE = 64  # rows between two pauses

Rest = Callable[[int, int], Awaitable[None]]  # takes the bytes read, and the size of a backlog


def note_losses(sync: Synchroniser, losses: Iterable[Loss]) -> None:
    """Mark the partitions with blobs as damaged if patches may be lost, since any may have one."""
    if sync.blobs.may_patch() and any(first < END and last > PREFIX for first, last, _ in losses):
        for partition in range(PARTITIONS):
            if sync.digests.total(BLOBS, partition):
                sync.digests.damaged[BLOBS, partition] = None


async def remove_unreadable(sync: Synchroniser, partition: int, rest: Rest) -> None:
    """Verify the patched blobs of a partition, and remove the bad ones. Raises `Corrupt`."""
    after = b""
    more = sync.blobs.may_patch()
    while more:
        rows, more = rows_of(sync.store, BLOBS, partition, after, PAGE)
        if not rows:
            return
        size = 0
        for row, stored in rows:
            name = row.removeprefix(BLOB_PREFIX)
            blob = sync.blobs.get(name) if place_of(name, stored) else stored
            size += len(blob or b"")
            after = row
        await sync.blobs.remove_bad()
        await rest(size, 0)


async def drop_orphans(sync: Synchroniser, rest: Rest) -> None:
    """Delete the patches and bases whose pointers were lost. Raises `Corrupt`."""
    after = b""
    while rows := sync.store.scan(PREFIX, after, PAGE):
        keys = [key for key, _ in rows]
        await sync.blobs.drop_orphans(keys)
        await rest(sum(len(value) for _, value in rows), 0)
        after = keys[-1]
