"""Keeping new chunks in memory until the journal references them.

Under a write lease, a commit is local at first, and its data leaves the write buffer. If a network
partition then delays the batch by some GC cycles, the collector deletes the chunks. An ordinary
mount loses unsynced data that way, but a block volume would lose its device. Its session therefore
retains the chunks, and puts them again when it renews them.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple, Protocol

from dfs.base.codec import Buffer
from dfs.client.session.commit.write_lease import LeaseBatch
from dfs.client.session.state import SessionState

MAX_RETAINED = 32 << 20  # bytes above which the next commit of a file waits for the journal


class RetainableChunk(Protocol):
    """What a session needs of a `PreparedChunk`."""

    chunk_id: bytes
    buffers: Sequence[Buffer]
    length: int


class _RetainedChunk(NamedTuple):
    chunk: RetainableChunk
    batch: LeaseBatch


class RetainedChunks:
    """The chunks that only the local commits of one session reference. It is off by default."""

    def __init__(self, state: SessionState, commit_pending: Callable[[], Awaitable[None]]) -> None:
        self.is_enabled = False
        self.bytes = 0
        self._state = state
        self._commit_pending = commit_pending
        self._chunks: deque[_RetainedChunk] = deque()  # in the order of their batches

    def add(self, chunks: Iterable[RetainableChunk]) -> None:
        """Retain the chunks of the transaction that has just returned, if it was local."""
        batches = self._state.pending.batches
        if not (self.is_enabled and batches):
            return
        self.release_committed()
        for chunk in chunks:
            self._chunks.append(_RetainedChunk(chunk, batches[-1]))
            self.bytes += chunk.length

    def by_id(self) -> dict[bytes, Sequence[Buffer]]:
        """Return the encoded form of each chunk."""
        return {each.chunk.chunk_id: each.chunk.buffers for each in self._chunks}

    def release_committed(self) -> None:
        """Free the chunks whose batches are in the journal, or have gone to a reintegration."""
        while self._chunks and self._chunks[0].batch not in self._state.pending.batches:
            self.bytes -= self._chunks.popleft().chunk.length

    async def make_room(self) -> None:
        """Wait for the journal if too much is retained. Raises as `Session.commit_pending`."""
        self.release_committed()
        if self.bytes > MAX_RETAINED:
            await self._commit_pending()
            self.release_committed()
