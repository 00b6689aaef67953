"""A chunk client for copies of data that the cluster may have already."""

from typing import Any

import trio

from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.store import PreparedChunk

TOUCH_PATIENCE = 2.0  # seconds to wait for servers to say that they have a chunk already


class DedupChunkClient(ChunkClient):
    """A chunk client that asks first and sends only chunks that W servers do not have.

    The question costs a round trip and 50 bytes per chunk; for a copy of data that the cluster has
    seen, that is all that goes over the network.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        """As `ChunkClient`."""
        super().__init__(*args, **options)
        self.known_bytes = 0  # plain bytes that did not have to be sent

    async def put_prepared(
        self, prepared: PreparedChunk, *, durable: bool = False, least: int = 0
    ) -> int:
        """See `ChunkClient.put_prepared`."""
        stamp = -1
        with trio.move_on_after(TOUCH_PATIENCE):
            (stamp,) = await self.renew([prepared.chunk_id], least=least)
        if stamp < least:
            return await super().put_prepared(prepared, durable=durable, least=least)
        self._prepared.pop(prepared.chunk_id, None)
        self.known_bytes += prepared.length
        return stamp
