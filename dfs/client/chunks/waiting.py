"""The chunk store of a mount or a hard session, which waits while chunkservers are unreachable."""

from collections.abc import Iterable, Sequence
from functools import partial

import trio

from dfs.base.codec import Buffer
from dfs.client.chunks.store import (
    ChunkStore,
    PreparedChunk,
    prepare_again,
    prepare_chunk,
    sync_chunks,
)
from dfs.client.hard.outages import DeadlineRetrier, OutageRetrier
from dfs.client.scheduler.ranges import ChunkRange, Deliver, batched_reads_of, read_each
from dfs.env import Buffers
from dfs.errors import DfsError, FsError


class WaitingChunkStore:
    """A `ChunkStore` that repeats the requests of `inner` during an outage."""

    def __init__(self, inner: ChunkStore, retrier: OutageRetrier | DeadlineRetrier) -> None:
        self.inner = inner
        self.threads = inner.threads
        self.reserve_shares = inner.reserve_shares
        self._call = retrier.call

    @property
    def encrypts(self) -> bool:
        """See `ChunkStore`."""
        return self.inner.encrypts

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """See `ChunkStore`."""
        await self.inner.run(task_status=task_status)

    async def prepare(self, data: Buffers, *, paged: bool = False) -> PreparedChunk:
        """See `prepare_chunk`."""
        return await prepare_chunk(self.inner, data, paged=paged)

    async def prepare_again(self, chunk_id: bytes, length: int) -> PreparedChunk:
        """See `dfs.client.chunks.store.prepare_again`, and wait like `read`."""
        return await self._call(partial(prepare_again, self.inner, chunk_id, length))

    async def put_prepared(
        self, prepared: PreparedChunk, *, durable: bool = False, least: int = 0
    ) -> int:
        """Wait until a write quorum has the chunk. A full disk is still an error."""
        put = partial(self.inner.put_prepared, prepared, durable=durable, least=least)
        return await self._call(put)

    async def renew(self, ids: Iterable[bytes], *, least: int = 0) -> list[int]:
        """See `ChunkStore`. The caller reads and puts what was not renewed, and waits there."""
        return await self.inner.renew(ids, least=least)

    async def keep_stripe(self, stripe_id: bytes, *, least: int = 0) -> int:
        """Wait until enough fragments are renewed."""
        return await self._call(partial(self.inner.keep_stripe, stripe_id, least=least))

    async def sync(self, ids: Iterable[bytes] | None = None) -> None:
        """Wait until the chunks are durable."""
        if ids is None:
            await self._call(self.inner.sync)
        else:
            await self._call(partial(sync_chunks, self.inner, [*ids]))

    async def read(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
        """Wait for the bytes, as long as an unreachable server may have them."""
        return await self._call(partial(self.inner.read, chunk_id, offset, length))

    async def read_many(self, ranges: Sequence[ChunkRange], deliver: Deliver) -> None:
        """See `ReadRanges`. A range whose first attempt has failed goes on like a `read`."""
        undelivered = dict.fromkeys(ranges)

        def attempted(wanted: ChunkRange, result: Buffer | DfsError) -> None:
            del undelivered[wanted]
            if isinstance(result, DfsError):
                nursery.start_soon(read_each, self.read, [wanted], deliver)
            else:
                deliver(wanted, result)

        async with trio.open_nursery() as nursery:
            try:
                await self._call(partial(batched_reads_of(self.inner), ranges, attempted))
            except FsError as e:  # The session has stopped waiting.
                for wanted in undelivered:
                    deliver(wanted, e)

    def read_nowait(self, chunk_id: bytes, offset: int, length: int) -> Buffer | None:
        """See `ChunkStore`."""
        return self.inner.read_nowait(chunk_id, offset, length)

    def statistics(self) -> dict[str, int]:
        """See `ChunkStore`."""
        return self.inner.statistics()


def without_waiting(store: ChunkStore) -> ChunkStore:
    """Return a store whose requests fail during an outage."""
    return store.inner if isinstance(store, WaitingChunkStore) else store
