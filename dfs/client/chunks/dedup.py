"""A chunk client that does not upload chunks that the cluster already has."""

import trio

from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.store import PreparedChunk


class DedupChunkClient(ChunkClient):
    """Touches each chunk first, and sends it only if fewer than W servers have an intact copy.

    The touch costs a round trip and 50 bytes, and each server reads its copy. For known data,
    nothing else crosses the network.
    """

    known_bytes = 0  # plain bytes that did not have to be sent

    async def put_prepared(
        self, prepared: PreparedChunk, *, durable: bool = False, least: int = 0
    ) -> int:
        """See `ChunkClient.put_prepared`."""
        gc_epoch = -1
        with trio.move_on_after(self._lane.silence_limit):  # Then the chunk is sent anyway.
            (gc_epoch,) = await self.reuse([prepared.chunk_id], least=least)
        if gc_epoch < least:
            return await super().put_prepared(prepared, durable=durable, least=least)
        self._prepared.pop(prepared.chunk_id, None)
        self.known_bytes += prepared.length
        return gc_epoch
