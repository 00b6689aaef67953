"""The other chunkservers, as the background workers of one server see them."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from dfs.base.hashing import DIGEST_SIZE, PARTITIONS, partition_of
from dfs.base.ids import Redundancy, Scheme, index_in, scheme_in, whole_id
from dfs.chunks import format as chunks
from dfs.chunkserver.store.index import expand_summary
from dfs.cluster import chunk_replicas
from dfs.cluster.address import is_nowhere
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Buffers, Env, Priority
from dfs.errors import (
    Corrupt,
    DeadlineExceeded,
    DfsError,
    NoQuorum,
    NotFound,
    UnknownMethod,
    Unreachable,
)
from dfs.rpc import calls
from dfs.rpc.peers import peers_of
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method, by_name
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import (
    ChunkGetRequest,
    ChunkListRequest,
    ChunkReportRequest,
    ChunkSummaryRequest,
    ChunkSumsRequest,
)

TIMEOUT = 10.0
PAGE = 1000  # chunks per `chunk.list` request
BACKOFF = 60.0  # seconds for which a server that timed out is not asked for chunks


def id_ranges(partition: int, least: int = 1) -> list[range]:
    """Divide the IDs of a partition, as numbers, into at least `least` equal ranges.

    Their number is a power of two, so the fragments of a stripe are in the same range.
    """
    width = (1 << 8 * DIGEST_SIZE) // PARTITIONS
    first = partition * width
    size = width >> (least - 1).bit_length()
    return [range(at, at + size) for at in range(first, first + width, size)]


class FetchedChunk(NamedTuple):
    """A verified, encoded chunk that was fetched from another server."""

    data: Buffer
    plain: int  # uncompressed length
    stamp: int


class ListedChunk(NamedTuple):
    """An entry of another server's listing."""

    chunk_id: bytes
    plain: int  # uncompressed length
    stored: int  # encoded length
    stamp: int


class ChunkPeers:
    """Placement queries, and background-priority calls to the other chunkservers."""

    def __init__(self, env: Env, number: int, get_map: Callable[[], ClusterMap]) -> None:
        self._env = env
        self.number = number
        self._get_map = get_map
        self._flags: dict[int, tuple[int, bytes]] = {}  # redundancy class -> (epoch, flags)

    def map(self) -> ClusterMap:
        """The newest map known here."""
        return self._get_map()

    def own_partitions(self, redundancy: Redundancy = 0) -> bytes:
        """Return a byte per partition: 1 if this server is a replica in this redundancy class."""
        m = self._get_map()
        epoch, flags = self._flags.get(redundancy, (0, b""))
        if epoch != m.epoch:
            me = self.number
            scheme = scheme_in(redundancy)
            every = range(PARTITIONS)
            if scheme is not None and scheme in m.schemes:  # much faster, and needed k+m times
                index = index_in(redundancy)
                flags = bytes(m.fragment_homes(scheme, p)[index] == me for p in every)
            else:
                flags = bytes(
                    me in chunk_replicas.partition_replicas(m, p, redundancy) for p in every
                )
            self._flags[redundancy] = (m.epoch, flags)
        return flags

    def replicas(self, partition: int, redundancy: Redundancy) -> tuple[int, ...]:
        """Return the replicas of a partition in a redundancy class. This server may be one."""
        return chunk_replicas.partition_replicas(self._get_map(), partition, redundancy)

    def old_replicas(self, partition: int, redundancy: Redundancy) -> tuple[int, ...]:
        """Return the servers from which such chunks are pulled in the current transition."""
        m = self._get_map()
        if scheme := scheme_in(redundancy):
            return m.old_fragment_homes(scheme, partition)[index_in(redundancy) :][:1]
        return m.old_replicas(CHUNK, partition)

    def is_replica(self, chunk_id: bytes) -> bool:
        """Whether the map assigns a chunk to this server."""
        return self.number in chunk_replicas.replicas_of(self._get_map(), chunk_id)

    def others(self, chunk_id: bytes) -> list[int]:
        """Return the servers that may have a chunk: the other replicas, then the fallbacks."""
        replicas, rest = chunk_replicas.preference(self._get_map(), chunk_id)
        return [n for n in (*replicas, *rest) if n != self.number]

    def numbers(self) -> list[int]:
        """All other chunkservers."""
        return [n.number for n in self._get_map().nodes if n.chunk_addr and n.number != self.number]

    def addressable(self) -> list[int]:
        """All chunkservers, including this one, except those that were replaced."""
        nodes = self._get_map().nodes
        return [n.number for n in nodes if n.chunk_addr and not is_nowhere(n.chunk_addr)]

    @contextmanager
    def backoff(self, number: int, *, insist: bool = False) -> Iterator[None]:
        """Note a timeout in the block. Raises `Unreachable` soon after one, unless `insist`."""
        peers = peers_of(self._env.rpc, self._env.clock)
        server = peers.chunk[number]
        is_recent = self._env.clock.monotonic() < server.failed_at + BACKOFF
        if server.outage and is_recent and not insist:
            raise Unreachable(server.outage)
        try:
            yield
        except DeadlineExceeded:
            peers.failed(CHUNK, number, outage="did not answer a moment ago")
            raise

    def end_backoff(self, number: int) -> None:
        """Note that a server answers again."""
        peers_of(self._env.rpc, self._env.clock).answered(CHUNK, number)

    async def call[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        number: int,
        method: Method[RequestT, ReplyT],
        args: RequestT = (),  # type: ignore[assignment]  # for a method without fields
        data: Buffers = b"",
        *,
        epoch: int = 0,
    ) -> tuple[ReplyT, Buffer]:
        """Call a peer, which refuses a write with an outdated `epoch`. Raises as `Rpc.call`."""
        if isinstance(method, str):  # COMPAT(0.5)
            method = by_name(method)
        return await calls.call(
            self._env.rpc,
            self._get_map().address(CHUNK, number),
            method,
            args,
            data,
            timeout=TIMEOUT,
            priority=Priority.BACKGROUND,
            epoch=epoch,
        )

    async def summary(
        self, number: int, redundancy: Redundancy
    ) -> tuple[tuple[Redundancy, ...], bytes]:
        """Return the redundancy classes that a peer has, and its summary of one class."""
        try:
            sums, data = await self.call(
                number, chunk_rpc.SUMS, ChunkSumsRequest(copies=redundancy)
            )
        except UnknownMethod:  # COMPAT(0.3); the oldest servers also know only one class
            request = ChunkSummaryRequest(copies=redundancy or None)
            summary, data = await self.call(number, chunk_rpc.SUMMARY, request)
            return summary.classes, bytes(data)
        return sums.classes, expand_summary(bytes(data))

    async def list_page(self, number: int, ids: range) -> tuple[list[ListedChunk], range]:
        """Return a peer's first chunks in one of the `id_ranges`, and the rest of that range."""
        after = (ids.start - 1).to_bytes(DIGEST_SIZE) if ids.start else b""
        partition = partition_of(ids.start.to_bytes(DIGEST_SIZE))
        request = ChunkListRequest(after_id=after, limit=PAGE, last_partition=partition)
        page, _ = await self.call(number, chunk_rpc.LIST, request)
        listed = map(ListedChunk._make, page.chunks)
        found = [c for c in listed if int.from_bytes(c.chunk_id) < ids.stop]
        start = int.from_bytes(found[-1].chunk_id) + 1 if len(found) >= PAGE else ids.stop
        return found, range(start, ids.stop)

    async def list_partition(self, number: int, partition: int) -> list[ListedChunk]:
        """COMPAT(0.3): all chunks that a peer stores in a partition."""
        found = []
        (ids,) = id_ranges(partition)
        while ids:
            page, ids = await self.list_page(number, ids)
            found += page
        return found

    async def list_stripe(self, number: int, stripe_id: bytes, scheme: Scheme) -> list[ListedChunk]:
        """Return a server's fragments of a stripe. Their IDs differ only in the last byte."""
        with self.backoff(number):
            request = ChunkListRequest(
                after_id=stripe_id[:-1], limit=scheme.width, last_partition=partition_of(stripe_id)
            )
            page, _ = await self.call(number, chunk_rpc.LIST, request)
        return [c for c in map(ListedChunk._make, page.chunks) if whole_id(c.chunk_id) == stripe_id]

    async def fetch_from(self, number: int, chunk_id: bytes) -> FetchedChunk:
        """Return one server's copy, verified. A corrupt copy is reported, and raises `Corrupt`."""
        request = ChunkGetRequest(chunk_id, first_block=0, blocks=-1)
        try:
            reply, data = await self.call(number, chunk_rpc.GET, request)
            header = await self._env.disk.run(chunks.verify, data, chunk_id)
        except Corrupt:
            address = self._get_map().address(CHUNK, number)
            report = ChunkReportRequest(chunk_id)
            calls.notify(self._env.rpc, address, chunk_rpc.REPORT, report, priority=Priority.NORMAL)
            raise
        return FetchedChunk(data, header.length, reply.stamp)

    async def fetch(self, chunk_id: bytes, sources: Iterable[int] | None = None) -> FetchedChunk:
        """Return a verified copy from the first of `sources` (default: all) that has one.

        A corrupt copy is reported to its server. Raises `NotFound` if all servers reply that they
        lack the chunk. Otherwise raises `NoQuorum`, whose details are the servers that may have it.
        A server whose address went to its replacement is skipped. So is a server that timed out
        recently, unless `sources` names it.
        """
        name = self._get_map().name_of
        replies: list[str] = []
        may_have: list[int] = []
        for number in self.others(chunk_id) if sources is None else sources:
            if is_nowhere(self._get_map().address(CHUNK, number)):
                replies.append(f"{name(number)}: replaced")
                continue
            try:
                with self.backoff(number, insist=sources is not None):
                    return await self.fetch_from(number, chunk_id)
            except NotFound:
                replies.append(f"{name(number)}: absent")
            except DfsError as e:
                may_have.append(number)
                replies.append(f"{name(number)}: {e}")
        why = "; ".join(replies) or "no other node"
        text = f"no good replica of chunk {chunk_id.hex()[:16]}: {why}"
        raise NoQuorum(text, *may_have) if may_have else NotFound(text)
