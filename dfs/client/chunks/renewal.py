"""Renewing existing chunks, so that the garbage collector keeps them for a new commit."""

from collections.abc import Awaitable, Mapping, Sequence
from functools import partial
from typing import TypeVar

from dfs.base.clock import Clock
from dfs.base.codec import Buffer
from dfs.base.ids import scheme_of
from dfs.client.chunks.store import ChunkStore, PreparedChunk, prepare_again
from dfs.client.chunks.waiting import WaitingChunkStore
from dfs.errors import DfsError

T = TypeVar("T")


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
    without a read, so it cannot be lost.
    """
    if not chunks:
        return 0
    again = (
        store.prepare_again
        if isinstance(store, WaitingChunkStore)
        else partial(prepare_again, store)
    )

    async def unless_lost(chunk_id: bytes, read: Awaitable[T]) -> T | None:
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
            gc_epochs[i] = await store.put_prepared(copy, durable=True, least=least)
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
