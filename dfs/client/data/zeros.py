"""The chunk of zeros to which the ranges that `fallocate` reserves refer."""

from typing import TYPE_CHECKING

from dfs.client.chunks.store import ChunkStore
from dfs.client.data.writing.uploads import ChunkUploader
from dfs.client.session.session import Session
from dfs.errors import DfsError, FsError
from dfs.volume.items import MAX_EXTENT

if TYPE_CHECKING:
    from collections.abc import Sequence

    from dfs.base.codec import Buffer

REUSE = 10 * 10**9  # ns for which a stored chunk is used without another put


class ZeroChunk:
    """Stores that chunk for one session, since some programs allocate before each write."""

    def __init__(self, session: Session, chunks: ChunkStore, uploads: ChunkUploader) -> None:
        self._session = session
        self._chunks = chunks
        self._uploads = uploads
        self._chunk_id = b""
        self.encoded: Sequence[Buffer] = ()  # of the last result of `store`
        self._oldest = 0
        self._stored_at = 0
        self._stored_in = 0, 0  # the session's generation and lowest GC epoch

    async def store(self) -> tuple[bytes, int]:
        """Return the ID of the durable chunk, and the `oldest` for its commit. Raises `FsError`."""
        began = self._session.cluster.clock.elapsed_ns()
        state = self._session.generation, self._session.min_gc_epoch
        if self._chunk_id and state == self._stored_in and began < self._stored_at + REUSE:
            return self._chunk_id, self._oldest
        try:
            chunk = await self._chunks.prepare([bytes(MAX_EXTENT)])
            gc_epoch = await self._uploads.put(chunk, durable=True)
        except FsError:
            raise
        except DfsError as e:
            raise FsError(f"space cannot be reserved: {e}", e.errno) from e
        self._chunk_id = chunk.chunk_id
        self.encoded = chunk.buffers
        self._oldest = gc_epoch or began
        self._stored_at = began
        self._stored_in = state
        return self._chunk_id, self._oldest
