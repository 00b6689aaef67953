"""The chunk storage of the fake cluster: one dict, and a client of it for each session."""

from collections.abc import Iterable, Sequence
from weakref import WeakValueDictionary

import trio

from dfs.base.clock import Clock, SystemClock
from dfs.base.hashing import digest
from dfs.base.ids import as_paged
from dfs.client.chunks.store import PreparedChunk
from dfs.env import Buffer
from dfs.errors import DfsError, DiskFull, NotFound, Unreachable


class FakeChunkStore:
    """All chunks of the fake cluster, with switches that inject failures."""

    def __init__(self) -> None:
        self.stored: dict[bytes, bytes] = {}
        self.durable: set[bytes] = set()
        self.clock: Clock = SystemClock()
        self.stamps: dict[bytes, int] = {}  # chunk id -> when it was last put or touched
        self.full = False
        self.broken = False
        self.delay = 0.001
        self.reads = 0
        self.puts = 0


class FakeChunks:
    """A replacement for `dfs.client.chunks.client.ChunkClient` that stores chunks in a dict."""

    def __init__(self, store: FakeChunkStore) -> None:
        self.store = store
        self.encrypts = False
        self.threads = 1
        self.reserve_shares: list[int] = []
        self._mine: set[bytes] = set()
        self._prepared: WeakValueDictionary[bytes, PreparedChunk] = WeakValueDictionary()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        await trio.sleep_forever()

    def _check(self, *, writing: bool) -> None:
        if self.store.broken:
            raise Unreachable("chunkservers are down")
        if writing and self.store.full:
            raise DiskFull("chunkservers are full")

    async def put(self, data: Buffer | Sequence[Buffer], *, durable: bool = False) -> bytes:
        prepared = await self.prepare(data)
        await self.put_prepared(prepared, durable=durable)
        return prepared.chunk_id

    async def prepare(
        self, data: Buffer | Sequence[Buffer], *, paged: bool = False
    ) -> PreparedChunk:
        """Compute a chunk's ID. This client can read the chunk before it is stored."""
        parts = [data] if isinstance(data, (bytes, bytearray, memoryview)) else data
        plain = b"".join(parts)
        if not 0 < len(plain) <= 4 << 20:
            raise DfsError(f"chunk of {len(plain)} bytes")
        chunk_id = as_paged(digest(b"paged" + plain)) if paged else digest(plain)
        prepared = PreparedChunk(chunk_id, [plain], [plain])
        self._prepared[prepared.chunk_id] = prepared
        return prepared

    async def put_prepared(
        self, prepared: PreparedChunk, *, durable: bool = False, least: int = 0
    ) -> int:
        """Store a prepared chunk. The GC epoch is always 0, because no GC cycle runs here."""
        await trio.sleep(self.store.delay)
        self._check(writing=True)
        chunk_id = prepared.chunk_id
        self.store.stored[chunk_id] = b"".join(prepared.buffers)
        self.store.stamps[chunk_id] = self.store.clock.elapsed_ns()
        self.store.puts += 1
        self._mine.add(chunk_id)
        self._prepared.pop(chunk_id, None)
        if durable:
            self.store.durable.add(chunk_id)
        return 0

    async def renew(self, ids: Iterable[bytes], *, least: int = 0) -> list[int]:
        """Touch chunks, and return -1 for each one that is not durable."""
        return [0 if yes else -1 for yes in await self.touch(list(ids))]

    async def keep_stripe(self, stripe_id: bytes, *, least: int = 0) -> int:
        """Raise `NotFound`, because this store never erasure-codes a chunk."""
        raise NotFound(f"chunk {stripe_id.hex()}")

    async def sync(self, ids: Iterable[bytes] | None = None) -> None:
        await trio.sleep(self.store.delay)
        self._check(writing=True)
        synced = self._mine.intersection(self._mine if ids is None else ids)
        self.store.durable |= synced
        self._mine -= synced

    def statistics(self) -> dict[str, int]:
        """Return the counters that a mount exports. The fake stores no stripes."""
        return {"erasure_fallbacks": 0, "degraded_reads": 0}

    def read_nowait(self, chunk_id: bytes, offset: int, length: int) -> Buffer | None:
        """Read only from chunks that are prepared but not yet stored."""
        prepared = self._prepared.get(chunk_id)
        return None if prepared is None else bytes(prepared.read(offset, length))

    async def touch(self, chunk_ids: Sequence[bytes]) -> list[bool]:
        """Refresh the chunks' timestamps, and return whether each one is durable."""
        await trio.sleep(self.store.delay)
        held = [c in self.store.durable for c in chunk_ids]
        self.store.stamps.update(
            (c, self.store.clock.elapsed_ns())
            for c, yes in zip(chunk_ids, held, strict=True)
            if yes
        )
        return held

    async def read(self, chunk_id: bytes, offset: int, length: int) -> bytes:
        prepared = self._prepared.get(chunk_id)
        if prepared is not None:
            return bytes(prepared.read(offset, length))
        await trio.sleep(self.store.delay)
        self._check(writing=False)
        self.store.reads += 1
        plain = self.store.stored.get(chunk_id)
        if plain is None:
            raise NotFound(f"chunk {chunk_id.hex()}")
        return plain[offset : offset + length]
