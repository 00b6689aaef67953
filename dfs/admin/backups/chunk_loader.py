"""Stores the chunks of a chain for a volume whose items are committed first.

The collector finds each chunk referenced from the moment that it is stored, however long the
restore takes. No client can open the volume meanwhile.
"""

from collections.abc import Awaitable, Callable, Iterable

import trio

from dfs.admin.backups.catalog import Chain
from dfs.admin.backups.salvage.reading import DamagedParts, PartPlace
from dfs.client.backup.format import Change, StreamChunk
from dfs.client.backup.incoming import IncomingChunks
from dfs.client.backup.receiving import PUTS
from dfs.client.backup.scanning import chunks_in
from dfs.client.backup.sending import chunk_uses
from dfs.client.chunks.client import ChunkClient
from dfs.client.data.replication import admit_chunk
from dfs.client.session.session import Session
from dfs.errors import Corrupt, DfsError, NotFound
from dfs.system.scratch import Scratch, ScratchMap, ScratchSet
from dfs.volume.effects import PUT, Effect
from dfs.volume.fsck.salvage import LOST_CHUNK


class ChunkLoader:
    """Commits the items of a new volume, and stores only the chunks that they need."""

    def __init__(self, session: Session, chunks: ChunkClient, scratch: Scratch) -> None:
        self._session = session
        self._chunks = chunks
        self._landing = IncomingChunks(session, chunks)
        self._needed = ScratchSet[bytes](scratch)
        self._stored = ScratchSet[bytes](scratch)

    async def commit(self, batch: list[tuple[bytes, bytes]]) -> None:
        """Commit items, and note their chunks as needed."""
        effects: list[Effect] = [(PUT, key, value) for key, value in batch]
        await self._session.transact(lambda txn: txn.extend(effects))
        changes: list[Change] = [*batch]
        for _, chunk_id in chunk_uses(changes):
            if chunk_id != LOST_CHUNK and chunk_id not in self._stored:
                self._needed.add(chunk_id)

    def needs(self, chunk_id: bytes) -> bool:
        """Whether a committed item refers to a chunk that is not stored yet."""
        return chunk_id in self._needed

    async def store(self, chunks: Iterable[StreamChunk]) -> None:
        """Store those of the chunks that are needed."""
        await for_each([chunk for chunk in chunks if self.needs(chunk.chunk_id)], self._put)

    async def finish(
        self, parts: DamagedParts, chain: Chain, places: ScratchMap[bytes, PartPlace]
    ) -> None:
        """Read the parts that have further needed chunks, and make all chunks durable.

        A chunk that no part has must be in the cluster already. Otherwise this raises `Corrupt`.
        """
        for backup, number in sorted({place for i in self._needed if (place := places.get(i))}):
            part = await parts.read(chain[backup], number)
            await self.store(await trio.to_thread.run_sync(list, chunks_in(part)))
        await for_each([*self._needed], self._put_again)
        await self._chunks.sync()

    async def _put(self, chunk: StreamChunk) -> None:
        await admit_chunk(self._session.cluster, chunk.chunk_id)
        await self._landing.put(chunk)
        self._landing.mark_referenced([chunk.chunk_id])
        self._needed.discard(chunk.chunk_id)
        self._stored.add(chunk.chunk_id)

    async def _put_again(self, chunk_id: bytes) -> None:
        try:
            encoded = await self._chunks.read_encoded(chunk_id)
        except (NotFound, Corrupt) as e:
            raise Corrupt(f"data was lost during the restore ({e}): repeat the command") from e
        await self._put(StreamChunk(chunk_id, encoded))


async def for_each[T](values: Iterable[T], work: Callable[[T], Awaitable[None]]) -> None:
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
