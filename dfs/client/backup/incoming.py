"""Chunks that arrive with a stream: stored unless the cluster has them, and certain to stay.

On a slow line the items that name a chunk may come minutes after it.  If disks are full, the
collector has taken it by then.  So chunks are held here until they are named, and put again.

The only place of this package that knows how old chunks may be when a commit names them.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from dfs.client.backup.format import StreamChunk
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.store import PreparedChunk
from dfs.client.session.session import Session
from dfs.errors import Corrupt, NotFound

if TYPE_CHECKING:
    from dfs.base.codec import Buffer

MAX_REMEMBERED = 100_000  # ids of chunks that are remembered
MAX_BUFFERED = 64 << 20  # bytes of chunks that nothing names yet; a sender has half of that at most
REFERENCED = 0  # instead of a stamp: the volume's tree names it, so nobody takes it away


class IncomingChunks:
    """Puts chunks for the commits of one session, and says how old they are."""

    def __init__(self, session: Session, chunks: ChunkClient) -> None:
        """Nothing has arrived."""
        self.stored = 0  # bytes that the cluster did not have, as they are stored
        self._session = session
        self._chunks = chunks
        self._known: dict[bytes, int] = {}  # id -> stamp, the latest last
        self._held: dict[bytes, Buffer] = {}  # encoded, the latest last
        self._held_bytes = 0

    async def put(self, chunk: StreamChunk) -> None:
        """Store a chunk; raises what `ChunkClient.put` raises."""
        self._hold(chunk)
        began, least = self._session.cluster.clock.elapsed_ns(), self._session.least_stamp
        (stamp,) = await self._chunks.renew([chunk.chunk_id], least=least)
        if stamp < least or stamp < 0:
            prepared = PreparedChunk(chunk.chunk_id, (chunk.encoded,), ())
            stamp = await self._chunks.put_prepared(prepared, least=least)
            self.stored += len(chunk.encoded)
        self._note(chunk.chunk_id, stamp or began)

    async def make_durable(self, ids: Iterable[bytes]) -> int:
        """Make all of these chunks durable; the `oldest` for the commit that names them.

        Raises `Corrupt` if there is one that is neither here nor has arrived.
        """
        await self._chunks.sync()
        wanted = dict.fromkeys(ids)
        others = [chunk_id for chunk_id in wanted if chunk_id not in self._known]
        if others:
            began, least = self._session.cluster.clock.elapsed_ns(), self._session.least_stamp
            stamps = await self._chunks.renew(others, least=least)
            for chunk_id, stamp in zip(others, stamps, strict=True):
                young = stamp >= max(least, 0)
                self._note(
                    chunk_id, (stamp if young else await self._again(chunk_id, least)) or began
                )
        stamps = [self._known.get(chunk_id, REFERENCED) for chunk_id in wanted]
        return min((stamp for stamp in stamps if stamp != REFERENCED), default=0)

    async def _again(self, chunk_id: bytes, least: int) -> int:
        """Put a chunk that fewer servers have than should, or with older stamps; its stamp."""
        try:
            encoded = self._held.get(chunk_id) or await self._chunks.read_encoded(chunk_id)
        except NotFound as e:
            raise Corrupt(
                f"a file needs chunk {chunk_id.hex()[:16]}, which is neither in the stream nor in"
                " this cluster"
            ) from e
        prepared = PreparedChunk(chunk_id, (encoded,), ())
        return await self._chunks.put_prepared(prepared, durable=True, least=least)

    def mark_referenced(self, ids: Iterable[bytes]) -> None:
        """The commit that names these chunks is done."""
        for chunk_id in ids:
            self._note(chunk_id, REFERENCED)
            self._held_bytes -= len(self._held.pop(chunk_id, b""))

    def mark_outdated(self, ids: Iterable[bytes]) -> None:
        """A commit was refused because these chunks are too old: look at them again."""
        for chunk_id in ids:
            self._known.pop(chunk_id, None)

    def _hold(self, chunk: StreamChunk) -> None:
        self._held_bytes += len(chunk.encoded) - len(self._held.pop(chunk.chunk_id, b""))
        self._held[chunk.chunk_id] = chunk.encoded
        while self._held_bytes > MAX_BUFFERED:
            self._held_bytes -= len(self._held.pop(next(iter(self._held))))

    def _note(self, chunk_id: bytes, stamp: int) -> None:
        self._known.pop(chunk_id, None)
        self._known[chunk_id] = stamp
        if len(self._known) > MAX_REMEMBERED:
            del self._known[next(iter(self._known))]
