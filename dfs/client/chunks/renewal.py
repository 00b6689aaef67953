"""Making chunks as young as if they were put now, for a commit that names them again."""

from collections.abc import Mapping

from dfs.base.clock import Clock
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
    """Renew chunks, given with their lengths; what the commit has to tell (`oldest`), 0 for none.

    What fewer than W servers have, or have with a stamp below `least`, is put again.  Raises
    `NotFound` if no server has one any more, and what else `read` raises; with `lost` these errors
    are put there instead, and no commit may name their chunks.
    """
    if not chunks:
        return 0
    began = clock.elapsed_ns()
    stamps = await store.renew(chunks, least=least)
    for i, (chunk_id, length) in enumerate(chunks.items()):
        if stamps[i] < least or stamps[i] < 0:
            try:
                data = await store.read(chunk_id, 0, length)
            except DfsError as e:
                if lost is None:
                    raise
                lost[chunk_id] = e
                continue
            prepared = await store.prepare(data)
            if prepared.chunk_id != chunk_id:  # another number of copies is asked for now
                prepared = PreparedChunk(chunk_id, prepared.buffers, prepared.pieces)
            stamps[i] = await store.put_prepared(prepared, durable=True, least=least)
    return min(stamps) or began
