"""Reads chunks and tree nodes from another cluster, each from one server at a time."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence, Set
from functools import partial

import trio

from dfs.base.hashing import digest, partition_of
from dfs.base.ids import scheme_of, stored_ids
from dfs.chunks.header import BLOCK, ChunkHeader
from dfs.client.chunks.client import INLINE
from dfs.client.chunks.read_race import FragmentDetour
from dfs.client.chunks.reader import ChunkReader, read_failure
from dfs.client.chunks.stripe_reader import StripeReader
from dfs.cluster.map import CHUNK, METADATA
from dfs.env import Buffer
from dfs.errors import Corrupt, DfsError, NoQuorum, NotFound
from dfs.geo.line import MIN_REQUEST, LineRequest, PeerLine
from dfs.rpc.peers import peers_of
from dfs.system.scheduling.threads import Offload
from dfs.volume.trees.node import TARGET
from dfs.volume.trees.nodecache import NodeCache
from dfs.wire.methods import blob_rpc, chunk_rpc
from dfs.wire.methods.blob_rpc import BlobGetReply, BlobsRequest
from dfs.wire.methods.chunk_rpc import ChunkGetReply, ChunkGetRequest

NODES_PER_REQUEST = MIN_REQUEST // TARGET
HEADER = 4 << 10  # bytes that the header of a chunk takes of the line's window


class PeerReader:
    """Verifies all that it reads, and asks another server only after one has failed."""

    def __init__(
        self, line: PeerLine, nodes: NodeCache, offload: Offload, *, reports_losses: bool = True
    ) -> None:
        """Without `reports_losses`, it may ask for chunks that the peer has never had."""
        peer = line.peer
        self.line = line
        self._nodes = nodes
        self._replicas = _PiecewiseReader(line, offload, reports_losses=reports_losses)
        peers = peers_of(peer.rpc, peer.clock)
        self._stripes = StripeReader(self._replicas, peer.get_map, peers, offload, hedges=False)

    async def read_encoded(self, chunk_id: bytes) -> Buffer:
        """See `ChunkClient.read_encoded`."""
        reader = self._stripes if scheme_of(chunk_id) else self._replicas
        return await reader.read_encoded(chunk_id)

    async def stored_length(self, chunk_id: bytes) -> int | None:
        """The size of a chunk after compression, or None if no home supplies its header."""
        for part in stored_ids(chunk_id):
            for node in self._replicas.order(part):
                if head := await self._read_block(node, part, None):
                    header = ChunkHeader.parse(head)
                    return header.size + header.offsets[-1]
        return None

    async def read_partial_copies(self, part_id: bytes, blocks: Set[int]) -> list[bytes]:
        """Unverified copies of a chunk or fragment, with zeros but for the intact `blocks`."""
        copies = []
        for node in self._replicas.order(part_id):
            if head := await self._read_block(node, part_id, None):
                header = ChunkHeader.parse(head)
                parts = [head[: header.size]]
                for i in header.held:
                    data = await self._read_block(node, part_id, i) if i in blocks else b""
                    parts.append(data[header.size :].ljust(header.stored_length(i), b"\0"))
                copies.append(b"".join(parts))
        return copies

    async def _read_block(self, node: int, part_id: bytes, block: int | None) -> bytes:
        """A server's header, with one block unless that is None. Returns b"" if it sends none."""
        found = []

        def take(_reply: ChunkGetReply, data: Buffer) -> None:
            ChunkHeader.parse(data)  # It raises `Corrupt`.
            found.append(bytes(data))

        count = int(block is not None)
        args = ChunkGetRequest(part_id, first_block=block or 0, blocks=count)
        request = LineRequest(args, HEADER + count * BLOCK, take)
        address = self.line.peer.get_map().address(CHUNK, node)
        try:
            await self.line.transfer(address, chunk_rpc.GET, iter([request]))
        except DfsError as e:
            self.line.peer.learn(e)
        return b"".join(found)

    async def load_nodes(self, names: Sequence[bytes]) -> Mapping[bytes, bytes]:
        """The tree nodes with these hashes. Raises `NotFound` or `NoQuorum`."""
        search = _NodeSearch(self.line, names)
        try:
            await search.run()
        except DfsError:
            self._nodes.add(search.found)  # The next attempt need not fetch them again.
            raise
        return search.found


class _PiecewiseReader(ChunkReader):
    """Reads whole chunks and fragments in several requests."""

    def __init__(self, line: PeerLine, offload: Offload, *, reports_losses: bool) -> None:
        peer = line.peer
        super().__init__(
            peer.rpc, peer.get_map, peer.clock,
            random=peer.random, host="", offload=offload, inline=INLINE,
        )  # fmt: skip
        self._line = line
        self._reports_losses = reports_losses

    async def fetch[T](
        self,
        chunk_id: bytes,
        first: int,
        count: int,
        verified: Callable[[Buffer], Awaitable[T]],
        *,
        everywhere: bool = False,
        detour: FragmentDetour | None = None,
    ) -> T:
        """See `ChunkReader.fetch`. The range must be the whole chunk or fragment."""
        failures: dict[int, DfsError] = {}
        order = partial(self.order, chunk_id, everywhere=everywhere)
        while (node := next((n for n in order() if n not in failures), None)) is not None:
            try:
                return await verified(await self._read_from(node, chunk_id, first))
            except DfsError as e:
                failures[node] = e
                if isinstance(e, Corrupt):
                    self._report(node, chunk_id)
                if self._line.peer.learn(e):
                    failures.clear()
        if self._reports_losses:
            raise self._give_up(chunk_id, failures)
        raise read_failure(self._get_map(), chunk_id, failures)

    async def _read_from(self, node: int, chunk_id: bytes, first: int) -> bytes:
        """All pieces come from one server, because replicas may be compressed differently."""
        line = self._line
        address = self._get_map().address(CHUNK, node)
        pieces: dict[int, Buffer] = {}  # by first block; each begins with the header
        next_block = first

        def take(block: int, _reply: ChunkGetReply, data: Buffer) -> None:
            pieces[block] = data

        def requests(end: int) -> Iterator[LineRequest[ChunkGetRequest, ChunkGetReply]]:
            nonlocal next_block
            while (block := next_block) < end:
                count = min(line.window.request_size // BLOCK, end - block)
                next_block += count
                request = ChunkGetRequest(chunk_id, first_block=block, blocks=count)
                yield LineRequest(request, count * BLOCK, partial(take, block))

        await line.transfer(address, chunk_rpc.GET, requests(first + MIN_REQUEST // BLOCK))
        header = ChunkHeader.parse(head := pieces.pop(first))
        if next_block < header.held.stop:
            await line.transfer(address, chunk_rpc.GET, requests(header.held.stop), begun=True)
        return b"".join([head, *(memoryview(pieces[b])[header.size :] for b in sorted(pieces))])


class _NodeSearch:
    """One `load_nodes`. Each round asks one more server for every node that is still missing."""

    def __init__(self, line: PeerLine, names: Sequence[bytes]) -> None:
        self.found: dict[bytes, bytes] = {}
        self._line = line
        self._failures: dict[bytes, dict[int, DfsError]] = {name: {} for name in names}
        self._rechecked: set[bytes] = set()

    async def run(self) -> None:
        while missing := [name for name in self._failures if name not in self.found]:
            groups = defaultdict(list)
            for name in missing:
                groups[self._next_server(name)].append(name)
            cluster = self._line.peer.get_map()
            async with trio.open_nursery() as nursery:
                for server, names in groups.items():
                    nursery.start_soon(self._ask, server, cluster.address(METADATA, server), names)
            if self._line.peer.get_map().epoch > cluster.epoch:  # The nodes may have moved.
                self._failures = {name: {} for name in missing}

    def _next_server(self, name: bytes) -> int:
        cluster = self._line.peer.get_map()
        failures = self._failures[name]
        for server in cluster.preference(METADATA, partition_of(name)):
            if server not in failures:
                return server
        if name not in self._rechecked:  # A stand-in may have handed it over meanwhile.
            self._rechecked.add(name)
            for server in cluster.replicas(METADATA, partition_of(name)):
                if isinstance(failures[server], NotFound):
                    del failures[server]
            return self._next_server(name)
        reasons = "; ".join(f"{cluster.name_of(n)}: {e}" for n, e in failures.items())
        absent = all(isinstance(e, NotFound) for e in failures.values())
        text = f"tree node {name.hex()[:16]} cannot be read: {reasons}"
        raise NotFound(text) if absent else NoQuorum(text)

    async def _ask(self, server: int, address: str, names: list[bytes]) -> None:
        step = NODES_PER_REQUEST
        parts = (tuple(names[at : at + step]) for at in range(0, len(names), step))
        requests = (
            LineRequest(BlobsRequest(hashes=p), len(p) * TARGET, partial(self._take, p))
            for p in parts
        )
        error: DfsError = NotFound("it has no intact copy")
        try:
            await self._line.transfer(address, blob_rpc.GET, requests)
        except DfsError as e:
            self._line.peer.learn(error := e)
        for name in names:
            self._failures[name][server] = error

    def _take(self, names: tuple[bytes, ...], reply: BlobGetReply, data: Buffer) -> None:
        at = 0
        for name, length in zip(names, reply.lengths, strict=False):
            node = bytes(data[at : at + max(length, 0)])
            at += len(node)
            if digest(node) == name:
                self.found[name] = node
