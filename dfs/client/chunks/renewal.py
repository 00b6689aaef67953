"""Renewing existing chunks, so that the garbage collector keeps them for a new commit."""

import logging
from collections.abc import Awaitable, Mapping, Sequence
from functools import partial

from dfs.base.clock import Clock
from dfs.base.codec import Buffer
from dfs.base.disk_limits import RETAINED_SHARE
from dfs.base.ids import scheme_of
from dfs.client.chunks.store import ChunkStore, PreparedChunk, prepare_again, using_reserve
from dfs.client.chunks.waiting import WaitingChunkStore, without_waiting
from dfs.errors import DfsError, DiskFull

log = logging.getLogger(__name__)


async def renew_chunks(
    store: ChunkStore,
    clock: Clock,
    chunks: Mapping[bytes, int],
    *,
    least: int = 0,
    lost: dict[bytes, DfsError] | None = None,
    retained: Mapping[bytes, Sequence[Buffer]] | None = None,
) -> int:
    """Renew chunks, given as ID -> length, and return the `oldest` for their commit; 0 if none.

    A chunk is put again if fewer than W servers have it with a GC epoch of at least `least`. That
    can raise the errors of `read`, such as `NotFound`. If `lost` is given, these errors are stored
    there instead, and no commit may reference those chunks. A chunk in `retained` is put
    from memory, so it cannot be lost.
    """
    if not chunks:
        return 0
    again = (
        store.prepare_again
        if isinstance(store, WaitingChunkStore)
        else partial(prepare_again, store)
    )

    async def unless_lost[T](chunk_id: bytes, read: Awaitable[T]) -> T | None:
        try:
            return await read
        except DfsError as e:
            if lost is None:
                raise
            lost[chunk_id] = e
            return None

    began = clock.elapsed_ns()
    gc_epochs = await store.renew(chunks, least=least)
    for i, (chunk_id, length) in enumerate(chunks.items()):
        if gc_epochs[i] >= max(least, 0):
            continue
        if retained and chunk_id in retained:
            # The commit has this ID, so the copy of a stripe has no fallback to another one.
            copy = PreparedChunk(chunk_id, retained[chunk_id], ())
            gc_epochs[i] = await _keep_retained(store, copy, least)
        elif scheme_of(chunk_id):
            try:
                gc_epochs[i] = await store.keep_stripe(chunk_id, least=least)
            except DfsError:
                if lost is None:
                    raise
                if await unless_lost(chunk_id, store.read(chunk_id, 0, length)) is not None:
                    raise  # A stripe that only cannot be written is not lost.
        elif prepared := await unless_lost(chunk_id, again(chunk_id, length)):
            gc_epochs[i] = await store.put_prepared(prepared, durable=True, least=least)
    return min(gc_epochs) or began


async def _keep_retained(store: ChunkStore, chunk: PreparedChunk, least: int) -> int:
    """Renew or put a chunk of an acknowledged operation, and return its GC epoch."""
    if scheme_of(chunk.chunk_id):
        try:  # While a host is down, a put needs stand-ins, which nearly full disks refuse to be.
            return await without_waiting(store).keep_stripe(chunk.chunk_id, least=least)
        except DfsError as e:
            log.debug("stripe %s is put again: %s", chunk.chunk_id.hex()[:16], e)
    put = partial(store.put_prepared, chunk, durable=True, least=least)
    try:
        return await put()
    except DiskFull:  # Even the deletions of this client wait for the commit of the chunk.
        with using_reserve(store, RETAINED_SHARE):
            return await put()
