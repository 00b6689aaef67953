"""Stores the chunks of an incoming stream, and keeps them safe from GC until they are referenced.

On a slow link, the items that refer to a chunk may arrive minutes after it. If the disks are full,
the collector may have deleted the chunk by then. Chunks therefore stay in memory until a commit
refers to them, and are stored again if necessary.
"""

from collections import OrderedDict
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
MAX_BUFFERED = 64 << 20  # bytes of unreferenced chunks; a sender needs at most half of that
REFERENCED = 0  # in place of a GC epoch: the volume's tree refers to the chunk


class IncomingChunks:
    """Stores chunks for the commits of one session, and tracks their GC epochs."""

    def __init__(self, session: Session, chunks: ChunkClient) -> None:
        self.stored = 0  # bytes that the cluster did not have, as they are stored
        self._session = session
        self._chunks = chunks
        self._known = OrderedDict[bytes, int]()  # ID -> GC epoch, the latest last
        self._buffered: dict[bytes, Buffer] = {}  # encoded, the latest last
        self._buffered_bytes = 0

    async def put(self, chunk: StreamChunk) -> None:
        """Store a chunk; raises what `ChunkClient.put` raises."""
        self._buffer(chunk)
        began = self._session.cluster.clock.elapsed_ns()
        least = self._session.min_gc_epoch
        (stamp,) = await self._chunks.reuse([chunk.chunk_id], least=least)
        if stamp < least or stamp < 0:
            prepared = PreparedChunk(chunk.chunk_id, (chunk.encoded,), ())
            stamp = await self._chunks.put_prepared(prepared, least=least)
            self.stored += len(chunk.encoded)
        self._note(chunk.chunk_id, stamp or began)

    async def make_durable(self, ids: Iterable[bytes]) -> int:
        """Make these chunks durable, and return `oldest` for the commit that refers to them.

        Raises `Corrupt` if a chunk is neither in the cluster nor in the stream.
        """
        await self._chunks.sync()
        wanted = dict.fromkeys(ids)
        others = [chunk_id for chunk_id in wanted if chunk_id not in self._known]
        if others:
            began = self._session.cluster.clock.elapsed_ns()
            least = self._session.min_gc_epoch
            stamps = await self._chunks.reuse(others, least=least)
            for chunk_id, stamp in zip(others, stamps, strict=True):
                young = stamp >= max(least, 0)
                self._note(
                    chunk_id,
                    (stamp if young else await self._store_again(chunk_id, least)) or began,
                )
        stamps = [self._known.get(chunk_id, REFERENCED) for chunk_id in wanted]
        return min((stamp for stamp in stamps if stamp != REFERENCED), default=0)

    async def _store_again(self, chunk_id: bytes, least: int) -> int:
        """Store a chunk again that has too few replicas or an old GC epoch. Return its epoch."""
        try:
            encoded = self._buffered.get(chunk_id) or await self._chunks.read_encoded(chunk_id)
        except NotFound as e:
            raise Corrupt(
                f"a file needs chunk {chunk_id.hex()[:16]}, which is neither in the stream nor in"
                " this cluster"
            ) from e
        prepared = PreparedChunk(chunk_id, (encoded,), ())
        return await self._chunks.put_prepared(prepared, durable=True, least=least)

    def mark_referenced(self, ids: Iterable[bytes]) -> None:
        """Record that a commit refers to these chunks."""
        for chunk_id in ids:
            self._note(chunk_id, REFERENCED)
            self._buffered_bytes -= len(self._buffered.pop(chunk_id, b""))

    def mark_outdated(self, ids: Iterable[bytes]) -> None:
        """Forget the GC epochs of chunks for which a commit was refused as too old."""
        for chunk_id in ids:
            self._known.pop(chunk_id, None)

    def _buffer(self, chunk: StreamChunk) -> None:
        self._buffered_bytes += len(chunk.encoded) - len(self._buffered.pop(chunk.chunk_id, b""))
        self._buffered[chunk.chunk_id] = chunk.encoded
        while self._buffered_bytes > MAX_BUFFERED:
            self._buffered_bytes -= len(self._buffered.pop(next(iter(self._buffered))))

    def _note(self, chunk_id: bytes, stamp: int) -> None:
        self._known.pop(chunk_id, None)
        self._known[chunk_id] = stamp
        if len(self._known) > MAX_REMEMBERED:
            self._known.popitem(last=False)
