"""Creates a volume from a damaged chain, in two passes over its parts.

The first pass finds the items and the intact chunks. The items are committed before the second pass
stores the chunks, so the collector finds each chunk referenced, however long the restore takes.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from random import Random
from typing import TypeVar

import trio

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import UNKNOWN_ROOT, Chain, StoredBackup
from dfs.admin.backups.contents import ByteProgress
from dfs.admin.backups.salvage.reading import ChainRemains, DamagedParts, PartPlace, read_remains
from dfs.admin.backups.salvage.state import FileLoss, SalvagedState
from dfs.chunks.header import SALT_SIZE
from dfs.client.backup.following import SETTINGS_KEY
from dfs.client.backup.format import StreamChunk, StreamHead
from dfs.client.backup.incoming import IncomingChunks
from dfs.client.backup.receiving import PUTS
from dfs.client.backup.scanning import chunks_in
from dfs.client.backup.sending import ITEM_BYTES, ITEMS, chunk_uses
from dfs.client.backup.stores import ObjectStore
from dfs.client.backup.target import MakeChunks, create_with
from dfs.client.chunks.client import ChunkClient
from dfs.client.data.replication import admit_chunk
from dfs.client.registry import CHUNK_SIZE, Registry
from dfs.client.session.session import Session
from dfs.errors import Corrupt, DfsError
from dfs.system.scratch import Scratch, ScratchSet
from dfs.volume.block import fs_type_of
from dfs.volume.effects import PUT, Effect
from dfs.volume.fsck.salvage import LOST_CHUNK
from dfs.volume.overlay import Item
from dfs.volume.view import Txn

T = TypeVar("T")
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
        await _for_each(sorted(absent - {LOST_CHUNK}), look_in_cluster)
        losses = await trio.to_thread.run_sync(state.settle, head.time)

        async def write(session: Session) -> None:
            needed = ScratchSet[bytes](scratch)
            for batch in _batches(state.items()):
                await session.transact(partial(_put_all, batch))
                needed.update(chunk_id for _, chunk_id in chunk_uses(batch))
            needed.discard(LOST_CHUNK)
            await _store_chunks(session, chunks, parts, chain, remains, needed)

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


def _put_all(batch: list[Item], txn: Txn) -> None:
    effects: list[Effect] = [(PUT, key, value) for key, value in batch]
    txn.extend(effects)


async def _store_chunks(
    session: Session,
    chunks: ChunkClient,
    parts: DamagedParts,
    chain: Chain,
    remains: ChainRemains,
    needed: ScratchSet[bytes],
) -> None:
    landing = IncomingChunks(session, chunks)

    async def put(chunk: StreamChunk) -> None:
        await admit_chunk(session.cluster, chunk.chunk_id)
        await landing.put(chunk)
        landing.mark_referenced([chunk.chunk_id])
        needed.discard(chunk.chunk_id)

    async def put_again(chunk_id: bytes) -> None:
        await put(StreamChunk(chunk_id, await chunks.read_encoded(chunk_id)))

    places: set[PartPlace] = {place for i in needed if (place := remains.chunks.get(i))}
    for place in sorted(places):
        part = await parts.read(chain[place.backup], place.number)
        found = await trio.to_thread.run_sync(list, chunks_in(part))
        await _for_each([chunk for chunk in found if chunk.chunk_id in needed], put)
    try:
        await _for_each([*needed], put_again)
    except DfsError as e:
        raise Corrupt(f"data was lost during the restore ({e}): repeat the command") from e
    await chunks.sync()


async def _for_each(values: Iterable[T], work: Callable[[T], Awaitable[None]]) -> None:
    """Work on several values at a time, and raise the first error."""
    left = iter(values)
    errors = list[DfsError]()

    async def worker() -> None:
        try:
            for value in left:
                await work(value)
        except DfsError as e:
            errors.append(e)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for _ in range(PUTS):
            nursery.start_soon(worker)
    if errors:
        raise errors[0]
