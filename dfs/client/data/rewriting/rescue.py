"""Rescuing: moving the intact parts of lost chunks into new chunks.

Backups, mirrors, sites and health all work with whole chunks. An extent whose chunk has no good
copy is therefore split. Its intact parts then refer to the chunk's remnant (`dfs.chunks.remnant`),
and only its lost parts to the old chunk, which a peer or a returning disk can still repair.
Contents and times never change, and no key is needed.

The cluster does this for all volumes, except that an exclusive mount does it for its own.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator

import trio

from dfs.base.ids import scheme_of, stored_ids
from dfs.chunks.remnant import Remnant, make_remnant
from dfs.client.capacity import chunkservers
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.replica_check import find_missing
from dfs.client.connect import Cluster
from dfs.client.data.contents import FileContents
from dfs.client.data.replication import read_copies
from dfs.client.data.rewriting.recopy import (
    BATCH,
    ChunkExtentScan,
    ExtentRecopier,
    ExtentToRecopy,
)
from dfs.client.session.session import Session
from dfs.cluster.chunk_replicas import replicas_of
from dfs.cluster.map import CHUNK
from dfs.env import Buffer
from dfs.errors import Corrupt, DfsError, NotFound
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.volume.extents import Extent
from dfs.volume.fsck.salvage import LOST_CHUNK
from dfs.wire.methods import chunk_rpc

log = logging.getLogger(__name__)

TIMEOUT = 30.0  # seconds for the copy of one server
POLL_INTERVAL = 60.0  # seconds between questions whether the cluster has damaged chunks
REPEAT_AFTER = 3600.0  # seconds, because a rollback can bring a lost chunk back into use
REST_FACTOR = 10.0  # the least pause after a pass, relative to its duration
REMEMBERED = 10_000  # chunks whose intact ranges a search keeps


def split(extent: Extent, intact: list[range], remnant_id: bytes) -> list[Extent]:
    """Return extents with the same bytes, of which those in `intact` refer to the remnant."""
    shift = extent.offset - extent.chunk_offset
    parts = []
    at = extent.offset
    for saved in intact:
        start = max(saved.start + shift, at)
        end = min(saved.stop + shift, extent.end)
        if start < end:
            parts += [extent.part(at, start)] if at < start else []
            parts.append(extent.part(start, end)._replace(chunk_id=remnant_id))
            at = end
    return parts + ([extent.part(at, extent.end)] if at < extent.end else [])


def _batches(found: list[ExtentToRecopy]) -> Iterator[list[ExtentToRecopy]]:
    """Group extents for transactions, each of which concerns one chunk."""
    by_chunk: dict[bytes, list[ExtentToRecopy]] = {}
    for each in found:
        by_chunk.setdefault(each.extent.chunk_id, []).append(each)
    for uses in by_chunk.values():
        for start in range(0, len(uses), BATCH):
            yield uses[start : start + BATCH]


class ChunkRescue:
    """One rescue in one volume. Its methods raise `DfsError`."""

    def __init__(self, cluster: Cluster, chunks: ChunkClient) -> None:
        self._cluster = cluster
        self._chunks = chunks
        self._silent: set[int] = set()  # servers that are not asked again
        self._intact: dict[bytes, list[range]] = {}

    async def is_needed(self, session: Session) -> bool:
        """Whether any extent has intact bytes in a lost chunk."""
        async for found in ChunkExtentScan(session):
            if await self._select(found):
                return True
        return False

    async def run(
        self,
        session: Session,
        contents: FileContents,
        replaced: Callable[[int], None] = lambda _ino: None,
    ) -> int:
        """Split all such extents, and return their number. `replaced` gets their inodes."""
        work = _RemnantCopier(self, session, contents, self._chunks, await read_copies(session))
        total = 0
        async for found in ChunkExtentScan(session):
            for batch in _batches(await self._select(found)):
                try:
                    await work.replace(batch)
                finally:
                    for ino, _ in batch:
                        replaced(ino)
                total += len(batch)
        return total

    async def _select(self, found: list[ExtentToRecopy]) -> list[ExtentToRecopy]:
        ids = {extent.chunk_id for _, extent in found} - {LOST_CHUNK}
        missing = await find_missing(self._cluster, ids)
        self._silent.update(*missing.values())
        return [x for x in found if x.extent.chunk_id in missing and await self.helps(x.extent)]

    async def helps(self, extent: Extent) -> bool:
        """Whether the servers have intact bytes of an extent."""
        chunk_id = extent.chunk_id
        if chunk_id not in self._intact:
            remnant = await self.read_remnant(chunk_id)
            if len(self._intact) >= REMEMBERED:
                self._intact.clear()
            self._intact[chunk_id] = remnant.intact if remnant else []
        start = extent.chunk_offset
        return any(
            r.start < start + extent.length and start < r.stop for r in self._intact[chunk_id]
        )

    async def read_remnant(self, chunk_id: bytes) -> Remnant | None:
        """Return what the responsive servers have of a chunk, or None if that is nothing.

        The result is also None for a stripe with a silent server, as in any short outage.
        """
        copies = {part_id: await self.read_copies(part_id) for part_id in stored_ids(chunk_id)}
        servers = replicas_of(self._cluster.get_map(), chunk_id)
        if not any(copies.values()) or (scheme_of(chunk_id) and self._silent.intersection(servers)):
            return None
        remnant: Remnant | None = await self._chunks.offload(make_remnant, chunk_id, copies)
        return remnant

    async def read_copies(self, part_id: bytes) -> list[bytes]:
        """Return the responsive servers' unverified copies of a chunk or fragment."""
        cluster = self._cluster
        node_map = cluster.get_map()

        async def ask(number: int) -> bytes:
            address = node_map.address(CHUNK, number)
            request = chunk_rpc.ChunkSalvageRequest(part_id)
            _, data = await calls.call(
                cluster.rpc, address, chunk_rpc.SALVAGE, request, timeout=TIMEOUT
            )
            return bytes(data)

        servers = {node.number for node in node_map.nodes if node.chunk_addr} - self._silent
        copies = []
        for number, answer in sorted((await all_answers(sorted(servers), ask)).items()):
            if not isinstance(answer, DfsError):
                copies.append(answer)
            elif not isinstance(answer, NotFound | Corrupt):
                log.info("%s did not send its copy: %s", node_map.name_of(number), answer)
                self._silent.add(number)
        return copies


class _RemnantCopier(ExtentRecopier):
    def __init__(
        self,
        rescue: ChunkRescue,
        session: Session,
        contents: FileContents,
        chunks: ChunkClient,
        copies: int,
    ) -> None:
        super().__init__(session, contents, chunks, copies, lambda _size: None)
        self._rescue = rescue
        self._intact: list[range] = []  # of the one chunk that a batch has

    async def read_chunk(self, chunk_id: bytes) -> Buffer:
        if (remnant := await self._rescue.read_remnant(chunk_id)) is None:
            raise NotFound(f"nothing is left of chunk {chunk_id.hex()[:16]}")
        self._intact = remnant.intact
        return remnant.encoded

    def replacement(self, extent: Extent, new_id: bytes) -> list[Extent]:
        return split(extent, self._intact, new_id)


async def rescue_when_damaged(
    cluster: Cluster, rescue: Callable[[], Awaitable[object]], interval: float = POLL_INTERVAL
) -> None:
    """Call `rescue` whenever the servers have other corrupt copies that they cannot repair.

    A call that raises `DfsError` is repeated.
    """
    handled: object = None
    repeat_at = 0.0
    while True:
        await trio.sleep(interval)
        damage = {
            name: (status.get("run"), status["quarantined"], status.get("lost"))
            for name, status in (await chunkservers(cluster)).items()
            if status.get("quarantined")
            and (status.get("lost") or any(status.get("unavailable", ())))
        }
        began = trio.current_time()
        if not damage or (damage == handled and began < repeat_at):
            continue
        try:
            await rescue()
        except DfsError as e:
            log.warning("the intact parts of lost chunks are not rescued now: %s", e)
        else:
            handled = damage
            repeat_at = trio.current_time() + REPEAT_AFTER
        await trio.sleep(REST_FACTOR * (trio.current_time() - began))
