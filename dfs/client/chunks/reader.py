"""Reading chunks over the network, with verification, hedging and failover between replicas.

A chunk on this host is read directly instead (`dfs.client.chunks.short_circuit`). Otherwise the
reader prefers this host's chunkserver, then the replicas by recent speed, then the rest of the
preference list. Some randomness spreads the load. If a request lags, the next server is asked too
(`dfs.client.chunks.read_race`). The first good reply wins, and the other requests are cancelled. A
corrupt reply is reported to its server, which checks its copy.

On a slow link, a long range is read in pieces. An urgent read then waits for few bytes, and a hedge
wastes few.

While replicas move, the preference list has the new replicas and then the old ones, so one of the W
copies is among the first 2N nodes. A server that lacks the chunk and has a newer map returns that
map. The reader then asks all servers again. A chunk can also be handed over to its replicas during
a search, so the reader asks them once more before it gives up.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from functools import partial
from itertools import pairwise
from random import Random
from typing import TYPE_CHECKING

import trio

from dfs.base.clock import Clock
from dfs.base.ids import WHOLE, index_of, is_paged, scheme_of
from dfs.base.overrides import has_parameter
from dfs.chunks import format as chunks
from dfs.chunks.excerpts import MAX_EXCERPT
from dfs.client.chunks.damage import damage_in
from dfs.client.chunks.read_race import FragmentDetour, ReadRace
from dfs.client.chunks.short_circuit import ShortCircuitReader
from dfs.client.scheduler.demand import demand_for
from dfs.client.scheduler.scheduler import scheduler_of
from dfs.client.scheduler.speeds import CLEARLY, SLOW
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Priority, Rpc
from dfs.errors import (
    Corrupt,
    DeadlineExceeded,
    DfsError,
    InvalidArgument,
    NoQuorum,
    NotFound,
)
from dfs.rpc import calls
from dfs.rpc.client import was_interrupted
from dfs.rpc.mapkeeper import MapKeeper
from dfs.rpc.peers import peers_of
from dfs.system.scheduling.threads import Offload
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkGetReply, ChunkGetRequest, ChunkReportRequest

if TYPE_CHECKING:
    from dfs.chunks.sealing import Sealer


PIECE_TIME = 0.125  # seconds of the link that one request asks for
MIN_PIECE = 256 << 10  # bytes
RESENDS = 3  # to one server after broken connections, which a congested link causes repeatedly
_SPREAD = slice(2, 22)  # bytes of any ID that are random, and do not select the partition
WIDE_SEARCH = 10.0  # seconds of silence after which a fragment is looked for beyond its homes

# Set in a task whose reads take the place of a batch: the seconds that the batch waited in vain.
replaced_standstill: ContextVar[float | None] = ContextVar("replaced_standstill", default=None)


class ChunkReader:
    """Reads ranges of chunks and fragments, as the endpoint's scheduler admits them."""

    def __init__(
        self,
        rpc: Rpc,
        get_map: Callable[[], ClusterMap],
        clock: Clock,
        *,
        random: Random,
        host: str,
        offload: Offload,
        inline: int,
        machine: bytes = b"",
    ) -> None:
        self.short_circuit = ShortCircuitReader(rpc, get_map, clock, machine)
        self.sealer: Sealer | None = None
        self._rpc = rpc
        self._get_map = get_map
        self._random = random
        self._host = host
        self._offload = offload
        self._inline = inline
        scheduler = scheduler_of(rpc, clock)
        self._lane = scheduler.down
        self._disks = scheduler.disks
        self._speeds = scheduler.speeds
        self._typical_chunk = chunks.MAX_CHUNK  # bytes to expect when a whole chunk is requested
        self._peers = peers_of(rpc, clock)
        self._reads = self._bytes = self._hedges = self._corrupt = 0

    @property
    def takes_detours(self) -> bool:
        """COMPAT(0.5): false for a program's `reader_class` whose methods lack that argument."""
        return has_parameter(self.read, "detour") and has_parameter(self.fetch, "detour")

    def order(self, chunk_id: bytes, *, everywhere: bool = False) -> list[int]:
        """Return all servers that may have the chunk, in the order in which to ask them.

        Decoding is cheaper than a search, so for a fragment these are by default only its homes.
        """
        cluster = self._get_map()
        replicas, others = chunk_replicas.preference(cluster, chunk_id)
        if replicas and not everywhere and scheme_of(chunk_id) and index_of(chunk_id) != WHOLE:
            return [*replicas, *chunk_replicas.old_replicas_of(cluster, chunk_id)]
        first = len(replicas)
        random = self._random.random
        # The reads of a paged chunk go to the same replica while the speeds are similar. Its header
        # and pages then come from one disk, and occupy one page cache.
        dice = chunk_id[_SPREAD] if is_paged(chunk_id) else b""
        costs = self._speeds.costs(replicas)
        too_slow = max(SLOW, CLEARLY * min(costs, default=0.0))
        may_avoid = bool(self._peers or self._disks)
        keys: dict[int, tuple[bool, bool, bool, float]] = {}
        for rank, node in enumerate((*replicas, *others)):
            is_remote = not self._host or cluster.node(node).host != self._host
            is_avoided = may_avoid and self.avoids(node)
            if rank >= first:
                keys[node] = is_avoided, True, is_remote, rank
            else:
                seconds = costs[rank]
                is_ordinary = is_remote or seconds > too_slow
                spread = dice[rank] / 256 if rank < len(dice) else random()
                keys[node] = is_avoided, False, is_ordinary, seconds * (1 + spread)
        return sorted(keys, key=keys.__getitem__)

    def avoids(self, node: int) -> bool:
        """Whether a server is asked last, because it or its disk has stopped answering."""
        return self._peers.avoids(CHUNK, node) or self.short_circuit.is_hung(node)

    def read_nowait(self, chunk_id: bytes, offset: int, length: int) -> Buffer | None:
        """COMPAT(0.6): return None, which means that the caller must use `read`."""
        return None

    async def read(
        self, chunk_id: bytes, offset: int, length: int, detour: FragmentDetour | None = None
    ) -> Buffer:
        """Return the verified plain bytes `[offset, offset + length)` of a chunk.

        Raises `NotFound` if no server has it, `Corrupt` if the only copies are bad, `NoQuorum` if
        some servers did not reply, and `InvalidArgument` for a range outside the chunk.
        """
        if length <= 0 or offset < 0:
            if length == 0 and offset >= 0:
                return b""
            raise InvalidArgument(f"negative range {offset}+{length}")
        # Fetching only the first block is as fast as asking for the chunk's location.
        if offset + length > chunks.BLOCK or chunk_id in self.short_circuit:
            data = await self.short_circuit.read(
                chunk_id, offset, length, partial(self.order, chunk_id)
            )
            if data is not None:
                return data
        # A detour replaces the whole range, so one transfer must pay for it.
        if detour or length < 2 * MIN_PIECE:
            return await self._read_remote(chunk_id, offset, length, detour)
        blocks = self._lane.bytes_in(PIECE_TIME, MIN_PIECE, chunks.MAX_CHUNK) // chunks.BLOCK
        piece = blocks * chunks.BLOCK
        end = offset + length
        if length < 2 * piece or end > chunks.MAX_CHUNK:
            return await self._read_remote(chunk_id, offset, length)
        cuts = [offset, *range(offset - offset % chunks.BLOCK + piece, end, piece), end]
        reads = [partial(self._read_remote, chunk_id, a, b - a) for a, b in pairwise(cuts)]
        return await read_pieces(reads, length)

    async def _read_remote(
        self, chunk_id: bytes, offset: int, length: int, detour: FragmentDetour | None = None
    ) -> Buffer:
        first = offset // chunks.BLOCK
        count = chunks.block_count(offset + length) - first
        plain = partial(self._verified, chunk_id=chunk_id, offset=offset, length=length)
        if length <= MAX_EXCERPT and is_paged(chunk_id):
            request = ChunkGetRequest(
                chunk_id, first_block=first, blocks=count, offset=offset, length=length
            )
            size = max(length, chunks.PAGE)
            data = await self._fetch(request, size, plain, detour=detour)
        elif detour:  # see `takes_detours`
            data = await self.fetch(chunk_id, first, count, plain, detour=detour)
        else:
            data = await self.fetch(chunk_id, first, count, plain)
        self._bytes += length
        return data

    async def read_encoded(self, chunk_id: bytes) -> Buffer:
        """A whole chunk as it is stored, verified; raises what `read` raises."""

        async def whole(answer: Buffer) -> Buffer:
            await self._offload(chunks.verify, answer, chunk_id)
            return answer

        data = await self.fetch(chunk_id, 0, -1, whole)
        self._bytes += len(data)
        return data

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
        """Return the first reply that passes `verified`, which raises `Corrupt` for a bad one.

        `detour` is taken instead of a hedge when no other server is left.
        """
        request = ChunkGetRequest(chunk_id, first_block=first, blocks=count)
        most = chunks.MAX_CHUNK if count < 0 else min(count * chunks.BLOCK, chunks.MAX_CHUNK)
        return await self._fetch(request, most, verified, everywhere=everywhere, detour=detour)

    async def _fetch[T](
        self,
        request: ChunkGetRequest,
        most: int,
        verified: Callable[[Buffer], Awaitable[T]],
        *,
        everywhere: bool = False,
        detour: FragmentDetour | None = None,
    ) -> T:
        """Like `fetch`, for a request of up to `most` bytes."""
        chunk_id = request.chunk_id
        is_whole = request.blocks < 0
        size = self._typical_chunk if is_whole else most
        size_of = _plain_length if is_whole else None
        order = partial(self.order, chunk_id, everywhere=everywhere)
        inherited = replaced_standstill.get()
        is_hedge = inherited is not None or (detour is not None and detour.is_hedge)
        with await self._lane.admit(size, demand_for(most), is_hedge=is_hedge) as transfer:
            if detour:
                transfer.standstill += detour.standstill
            if inherited:
                transfer.standstill = max(transfer.standstill, inherited)
            race = ReadRace(transfer, chunk_rpc.GET, request, self._speeds, self._peers, size_of)
            try:
                reply, data = await self._search(race, chunk_id, order, verified, detour)
            finally:
                race.cancel_losers()
            delivered = min(most, reply.plain_length)
            transfer.succeed(delivered)
        if is_whole:
            self._typical_chunk = max(delivered, chunks.BLOCK, self._typical_chunk * 3 // 4)
        self._reads += 1
        return data

    async def _search[T](
        self,
        race: ReadRace[ChunkGetRequest, ChunkGetReply],
        chunk_id: bytes,
        order: Callable[[], list[int]],
        verified: Callable[[Buffer], Awaitable[T]],
        detour: FragmentDetour | None,
    ) -> tuple[ChunkGetReply, T]:
        """Ask one server after another, until a reply is good."""
        candidates = deque(order())
        failures: dict[int, DfsError] = {}
        resent: list[int] = []
        answers = race.answers
        waiting = race.waiting

        def ask(node: int) -> None:
            candidates.remove(node)
            race.ask(self._get_map(), node)

        def find_spare() -> int | None:
            return next(filter(race.accepts_hedge, candidates), None)

        epoch = self._get_map().epoch
        asked_again = detoured = False
        ask(candidates[0])
        while True:
            while answers:
                node, answer = answers.popleft()
                try:
                    if isinstance(answer, DfsError):
                        raise answer
                    reply, payload = answer
                    return reply, await verified(payload)
                except InvalidArgument:
                    raise
                except DfsError as e:
                    if was_interrupted(e) and resent.count(node) < RESENDS:
                        resent.append(node)
                        candidates.append(node)
                    failures[node] = e
                    if isinstance(e, Corrupt):
                        self.report_corrupt(node, chunk_id)
                    learn_map(self._get_map, e)
                    if not candidates and self._get_map().epoch > epoch:
                        epoch = self._get_map().epoch
                        candidates += (n for n in order() if n not in waiting)
                    if not (candidates or waiting or answers or asked_again):
                        asked_again = True
                        candidates += self._possible_recipients(chunk_id, failures)
                    if candidates and not waiting:
                        ask(candidates[0])
                    elif (spare := find_spare()) is not None:
                        race.begin_probes([spare])
                        ask(spare)
            if not waiting:
                raise self._give_up(chunk_id, failures)
            if race.transfer.expired:
                failures |= dict.fromkeys(waiting, DeadlineExceeded("no answer"))
                raise read_failure(self._get_map(), chunk_id, failures)
            await race.wait()
            if answers:
                continue
            if (spare := find_spare()) is not None and race.claim_hedge([spare]):
                self._hedges += 1
                ask(spare)
            elif detour and not detoured and race.claim_hedge(detour.nodes, detour.cost):
                self._hedges += 1
                detour.take(race.transfer.standstill)
                detoured = True
            elif detour and detoured and race.transfer.standstill >= WIDE_SEARCH:
                detour.on_wide_search()
                detour = None
                order = partial(self.order, chunk_id, everywhere=True)
                candidates += [n for n in order() if n not in waiting and n not in failures]

    async def _verified(self, answer: Buffer, chunk_id: bytes, offset: int, length: int) -> Buffer:
        """Verify a reply against the chunk's ID, and return the range. Raises `Corrupt`."""
        wanted = answer, chunk_id, offset, length, self.sealer
        if length <= self._inline:
            return chunks.decode_range(*wanted)
        plain: Buffer = await self._offload(chunks.decode_range, *wanted)
        return plain

    def _possible_recipients(self, chunk_id: bytes, failures: dict[int, DfsError]) -> list[int]:
        """Return the replicas that may have received the chunk since they reported it absent."""
        replicas = chunk_replicas.replicas_of(self._get_map(), chunk_id)
        absent = {node for node, e in failures.items() if isinstance(e, NotFound)}
        return [node for node in replicas if node in absent] if absent - {*replicas} else []

    def _give_up(self, chunk_id: bytes, failures: dict[int, DfsError]) -> DfsError:
        """Return the error for a chunk that no server has delivered."""
        if all(isinstance(e, NotFound) for e in failures.values()):
            for node in chunk_replicas.replicas_of(self._get_map(), chunk_id):
                self._report(node, chunk_id)  # No server may know of this loss.
        return read_failure(self._get_map(), chunk_id, failures)

    def report_corrupt(self, node: int, chunk_id: bytes) -> None:
        """Count a bad reply, and ask its server to verify the copy."""
        self._corrupt += 1
        self._report(node, chunk_id)

    def _report(self, node: int, chunk_id: bytes) -> None:
        address = self._get_map().address(CHUNK, node)
        report = ChunkReportRequest(chunk_id)
        calls.notify(self._rpc, address, chunk_rpc.REPORT, report, priority=Priority.NORMAL)

    def count_read(self, size: int, requests: int = 1) -> None:
        """Add a batch, or the reads of a lane, with `size` bytes to the `statistics`."""
        self._reads += requests
        self._bytes += size

    def count_hedge(self) -> None:
        """Add the hedge of a batch to the `statistics`."""
        self._hedges += 1

    def statistics(self) -> dict[str, int]:
        """Return counters for metrics and tests."""
        return {
            "reads": self._reads,
            "read_bytes": self._bytes,
            "hedges": self._hedges,
            "corrupt": self._corrupt,
            **self.short_circuit.statistics(),
        }


async def read_pieces(reads: Sequence[Callable[[], Awaitable[Buffer]]], length: int) -> bytes:
    """Run the reads that make up `length` bytes, and join them. Raises the first `DfsError`."""
    pieces: list[Buffer] = [b""] * len(reads)
    errors: list[DfsError] = []

    async def read(i: int) -> None:
        try:
            pieces[i] = await reads[i]()
        except DfsError as e:
            errors.append(e)
            nursery.cancel_scope.cancel()

    with demand_for(length).applied():  # A piece is not urgent merely because it is small.
        async with trio.open_nursery() as nursery:
            for i in range(len(reads)):
                nursery.start_soon(read, i)
    if errors:
        raise errors[0]
    return b"".join(pieces)


def learn_map(get_map: Callable[[], ClusterMap], error: DfsError) -> bool:
    """Pass the map of a `StaleEpoch` to the map keeper, if any. Returns whether it was newer."""
    return isinstance(get_map, MapKeeper) and get_map.learn(error)


def _plain_length(reply: ChunkGetReply) -> int:
    return reply.plain_length


def read_failure(cluster: ClusterMap, chunk_id: bytes, failures: dict[int, DfsError]) -> DfsError:
    """Return the error for a chunk that no server has delivered, without reporting its loss."""
    what = f"chunk {chunk_id.hex()[:16]}"
    shown = failures
    if index_of(chunk_id) != WHOLE:  # Other servers are not expected to have it.
        what = f"fragment {index_of(chunk_id)}"
        replicas = chunk_replicas.replicas_of(cluster, chunk_id)
        shown = {n: e for n, e in failures.items() if n in replicas} or failures
    reasons = "; ".join(f"{cluster.name_of(n)}: {e}" for n, e in shown.items())
    text = f"{what} cannot be read: {reasons}"
    damage = damage_in(failures.values())
    if failures and all(isinstance(e, NotFound) for e in failures.values()):
        return NotFound(text, *damage)
    if any(isinstance(e, Corrupt) for e in failures.values()):
        return Corrupt(text, *damage)
    return NoQuorum(text, *damage)
