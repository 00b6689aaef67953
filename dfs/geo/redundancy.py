"""Chooses the chunks with which a site's volume shows the content that other sites have written.

The redundancy class is part of a chunk's ID, and the shared state has the IDs of the writer. If the
worker applied them unchanged, an append at another site would undo this site's `dfs volume set`.

The shared state must keep those IDs, so that all sites reach the same root. The worker translates
them when it updates the volume. It keeps an equal chunk that the file already has in the site's
class, and converts replicated chunks that would survive fewer failures than the site asks for. A
file is not updated while a chunk that it would gain is lost.
"""

from collections.abc import Iterable

from dfs.base.codec import Buffer
from dfs.base.ids import Redundancy, redundancy_for, redundancy_of, scheme_in, with_copies
from dfs.client.chunks.store import PreparedChunk
from dfs.errors import NotFound
from dfs.geo.storage import ClusterTrees, FreshChunks
from dfs.volume.extents import Extent
from dfs.volume.fsck.salvage import LOST_CHUNK

MAX_COMPARED = 100_000  # pairs of chunks whose comparison is remembered
MAX_CONVERTED = 4096  # chunks whose conversion is remembered for later batches


class SiteChunks:
    """The `ArrivingChunks` of a cluster. `lost` has the chunks that a turn could not read."""

    def __init__(self, store: ClusterTrees) -> None:
        self.lost: set[bytes] = set()
        self._store = store
        self._compared: dict[tuple[bytes, bytes], bool] = {}
        self._converted: dict[bytes, bytes] = {}

    def begin_turn(self) -> None:
        """Forget the last turn, whose unused chunks may have been collected."""
        self.lost.clear()
        self._converted.clear()

    def end_batch(self) -> None:
        """See `ArrivingChunks.end_batch`."""
        if len(self._converted) >= MAX_CONVERTED:
            self._converted.clear()
            self._store.written.clear()

    async def choose(self, extent: Extent, held: Iterable[bytes], setting: Redundancy) -> bytes:
        """See `ArrivingChunks.choose`."""
        chunk_id = extent.chunk_id
        wanted = redundancy_for(setting, extent.chunk_length)
        arriving = redundancy_of(chunk_id)
        if arriving == wanted or chunk_id == LOST_CHUNK:
            return chunk_id
        for own in held:
            if redundancy_of(own) == wanted and await self._are_equal(own, chunk_id):
                return own
        if scheme_in(arriving) or self._tolerance(arriving) >= self._tolerance(wanted):
            return chunk_id
        if chunk_id not in self._converted and (encoded := await self._read(chunk_id)):
            new_id = (await self._store.chunks.prepare_encoded(encoded, setting)).chunk_id
            # Like any received chunk, it may use other servers while some of its own are down.
            await self._store.written.put(PreparedChunk(new_id, (encoded,), ()))
            self._converted[chunk_id] = new_id
        return self._converted.get(chunk_id, chunk_id)

    async def are_readable(self, ids: set[bytes], *, ask: bool) -> bool:
        """See `ArrivingChunks.are_readable`."""
        if ask:
            unknown = sorted(ids - self.lost - {LOST_CHUNK})
            for chunk_id in await self._fresh().lacking(unknown):
                await self._read(chunk_id)  # It may only have fewer replicas than a write needs.
        return self.lost.isdisjoint(ids)

    def _fresh(self) -> FreshChunks:
        return FreshChunks(self._store.volumes, self._store.chunks)

    def _tolerance(self, redundancy: Redundancy) -> int:
        """How many servers a chunk of this class may lose."""
        if scheme := scheme_in(redundancy):
            return scheme.m
        return (redundancy or self._store.volumes.cluster.get_map().n) - 1

    async def _are_equal(self, own: bytes, other: bytes) -> bool:
        """Whether two IDs of different classes name the same data. Only `own` may be read."""
        for plain, derived in ((own, other), (other, own)):
            if not redundancy_of(plain) and not scheme_in(copies := redundancy_of(derived)):
                return with_copies(plain, copies) == derived
        if (own, other) not in self._compared:
            if (encoded := await self._read(own)) is None:
                return False
            if len(self._compared) >= MAX_COMPARED:
                self._compared.clear()
            converted = await self._store.chunks.prepare_encoded(encoded, redundancy_of(other))
            self._compared[own, other] = converted.chunk_id == other
        return self._compared[own, other]

    async def _read(self, chunk_id: bytes) -> Buffer | None:
        try:
            return await self._store.chunks.read_encoded(chunk_id)
        except NotFound:
            self.lost.add(chunk_id)
            return None
