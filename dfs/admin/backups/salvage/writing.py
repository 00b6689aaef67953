"""Creates a volume from a damaged chain, in two passes over its parts.

The first pass finds the items and the intact chunks, and the second stores the chunks.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from random import Random

import trio

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import UNKNOWN_ROOT, Chain, StoredBackup
from dfs.admin.backups.chunk_loader import ChunkLoader, for_each
from dfs.admin.backups.contents import ByteProgress
from dfs.admin.backups.salvage.reading import ChainRemains, DamagedParts, read_remains
from dfs.admin.backups.salvage.state import FileLoss, SalvagedState
from dfs.chunks.header import SALT_SIZE
from dfs.client.backup.following import SETTINGS_KEY
from dfs.client.backup.format import StreamHead
from dfs.client.backup.sending import ITEM_BYTES, ITEMS
from dfs.client.backup.stores import ObjectStore
from dfs.client.backup.target import MakeChunks, create_with
from dfs.client.registry import CHUNK_SIZE, Registry
from dfs.client.session.session import Session
from dfs.errors import Corrupt
from dfs.system.scratch import Scratch
from dfs.volume.block import fs_type_of
from dfs.volume.fsck.salvage import LOST_CHUNK
from dfs.volume.overlay import Item

_USUAL_PARAMS = {"chunk_size": CHUNK_SIZE, "compress": True, "acls": True, "class": "strict"}


async def salvage_chain(
    volumes: Registry,
    staging: str,
    store: ObjectStore,
    chain: Chain,
    make_chunks: MakeChunks,
    identities: AgeIdentities,
    *,
    by: str,
    final_name: str,
    progress: ByteProgress,
    warn: Callable[[str], None],
) -> list[FileLoss]:
    """Create the volume `staging` with all that is intact, and return what is not.

    Raises `Corrupt` if nothing is left, and the errors of the store and the cluster.
    """
    parts = DamagedParts(store, identities)
    newest = chain[-1]
    with Scratch() as scratch:
        remains = await read_remains(parts, chain, scratch, progress)
        head = _head_of(remains, newest, volumes.cluster.random)
        root = head.root if remains.head_is_current else None
        if root is None:
            warn(
                f"backup {newest.name} has lost the volume's options, such as its history policy:"
                " check them with `dfs volume info`"
            )
            root = None if newest.root == UNKNOWN_ROOT else bytes.fromhex(newest.root)
        make_state = partial(SalvagedState, is_block_volume=bool(fs_type_of(head.params)))
        state = await trio.to_thread.run_sync(make_state, remains, head.salt, root, scratch)
        chunks = make_chunks({"salt": head.salt})

        async def look_in_cluster(chunk_id: bytes) -> None:
            if await chunks.reuse([chunk_id]) != [-1]:
                state.elsewhere.add(chunk_id)

        absent = await trio.to_thread.run_sync(state.absent_chunks)
        await for_each(sorted(absent - {LOST_CHUNK}), look_in_cluster)
        losses = await trio.to_thread.run_sync(state.settle, head.time)

        async def write(session: Session) -> None:
            loader = ChunkLoader(session, chunks, scratch)
            for batch in _batches(state.items()):
                await loader.commit(batch)
            await loader.finish(parts, chain, remains.chunks)

        await create_with(volumes, staging, head, write, by=by, final_name=final_name)
    return losses


def _head_of(remains: ChainRemains, newest: StoredBackup, random: Random) -> StreamHead:
    """The header of the newest backup, or a substitute without outdated settings."""
    head = remains.head
    if head is not None and remains.head_is_current:
        return replace(head, base=None)
    if head is not None:
        salt = head.salt
        params = {k: v for k, v in head.params.items() if k != SETTINGS_KEY}
    elif remains.salt or next(iter(remains.changes), None):
        salt = remains.salt or random.randbytes(SALT_SIZE)
        params = _USUAL_PARAMS
    else:
        key = ", or it needs another --identity" if newest.recipients else ""
        raise Corrupt(f"nothing is left of backup {newest.name}{key}")
    return StreamHead(salt, b"", snapshot=newest.name, time=newest.time, params=params)


def _batches(content: Iterable[Item]) -> Iterator[list[Item]]:
    batch = []
    size = 0
    for item in content:
        batch.append(item)
        size += len(item[0]) + len(item[1])
        if len(batch) == ITEMS or size >= ITEM_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
