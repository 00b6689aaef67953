"""Renewing existing chunks, so that the garbage collector keeps them for a new commit."""

from collections.abc import Mapping

from dfs.base.clock import Clock
from dfs.base.codec import Buffer
from dfs.base.ids import scheme_of
from dfs.client.chunks.store import ChunkStore, PreparedChunk
from dfs.errors import DfsError


async def renew_chunks(
    store: ChunkStore,
    clock: Clock,
    chunks: Mapping[bytes, int],
    *,
    least: int = 0,
    lost: dict[bytes, DfsError] | None = None,
) -> int:
    """Renew chunks, given as ID -> length, and return the `oldest` for their commit; 0 if none.

    A chunk is put again if fewer than W servers have it with a GC epoch of at least `least`. That
    can raise the errors of `read`, such as `NotFound`. If `lost` is given, these errors are stored
    there instead, and no commit may reference those chunks.
    """
    if not chunks:
        return 0

    async def read(chunk_id: bytes) -> Buffer | None:
        try:
            return await store.read(chunk_id, 0, chunks[chunk_id])
        except DfsError as e:
            if lost is None:
                raise
            lost[chunk_id] = e
            return None

    began = clock.elapsed_ns()
    gc_epochs = await store.renew(chunks, least=least)
    for i, chunk_id in enumerate(chunks):
        if gc_epochs[i] >= max(least, 0):
            continue
        if scheme_of(chunk_id):
            try:
                gc_epochs[i] = await store.keep_stripe(chunk_id, least=least)
            except DfsError:
                if lost is None or await read(chunk_id) is not None:
                    raise  # A stripe that only cannot be written is not lost.
        elif (data := await read(chunk_id)) is not None:
            prepared = await store.prepare(data)
            if prepared.chunk_id != chunk_id:  # the volume's redundancy class has changed
                prepared = PreparedChunk(chunk_id, prepared.buffers, prepared.pieces)
            gc_epochs[i] = await store.put_prepared(prepared, durable=True, least=least)
    return min(gc_epochs) or began
