"""Reading many small ranges of many chunks with one `chunk.gather` for each server.

A *batch* is one transfer of the scheduler, and a `ReadRace` judges it like any read. If it fails or
lags, its ranges are divided among their other replicas. A range for which no replica is left
becomes a single read, which searches all servers, follows new maps, and decodes stripes. Only
single reads deliver errors, so batching never changes which data is readable.

Until a range is delivered, some batch or single read is responsible for it. A batch that was
hedged has passed that on, but its reply still counts if it comes first. A successor inherits the
standstill, so that all attempts together fail as soon as one read would.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import trio

from dfs.base.clock import Clock
from dfs.base.ids import fragment_id, rows_of, scheme_of
from dfs.chunks import format as chunks
from dfs.client.chunks.read_race import MAX_RESTRAINT, ReadRace
from dfs.client.chunks.reader import MIN_PIECE, PIECE_TIME, ChunkReader, replaced_standstill
from dfs.client.scheduler.demand import demand_for
from dfs.client.scheduler.ranges import ChunkRange, Deliver, ReadRange, read_each
from dfs.client.scheduler.scheduler import scheduler_of
from dfs.client.scheduler.speeds import CLEARLY
from dfs.cluster.chunk_replicas import replicas_of
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Rpc
from dfs.errors import Corrupt, DfsError, UnknownMethod
from dfs.rpc.peers import peers_of
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkGatherReply, ChunkGatherRequest

MAX_RANGES = 256  # of one batch
MAX_BYTES = 2 << 20  # of one batch, whose verification takes the event loop a few milliseconds
OLD_SERVER_DELAY = 60.0  # seconds before a server that lacks the method gets another batch

_BatchRace = ReadRace[ChunkGatherRequest, ChunkGatherReply]


class _Attempt(NamedTuple):
    """What has happened to some ranges so far."""

    tried: frozenset[int] = frozenset()  # the servers that have not delivered them
    standstill: float | None = None  # of the transfer whose place in the window this one takes


@dataclass(slots=True)
class _Gathering:
    """One call of `read_many`."""

    nursery: trio.Nursery
    pending: dict[ChunkRange, ChunkRange | None]  # undelivered ranges, and their `_as_stored`
    on_result: Deliver

    def deliver(self, wanted: ChunkRange, result: Buffer | DfsError) -> None:
        """Pass on the first result for a range. The last range cancels all losers."""
        if wanted in self.pending:
            del self.pending[wanted]
            self.on_result(wanted, result)
            if not self.pending:
                self.nursery.cancel_scope.cancel()


class BatchReader:
    """Reads ranges of replicated and erasure-coded chunks in batches."""

    def __init__(
        self,
        rpc: Rpc,
        get_map: Callable[[], ClusterMap],
        clock: Clock,
        reader: ChunkReader,
        read_single: ReadRange,
    ) -> None:
        self._get_map = get_map
        self._reader = reader
        self._read_single = read_single
        scheduler = scheduler_of(rpc, clock)
        self._lane = scheduler.down
        self._speeds = scheduler.speeds
        self._peers = peers_of(rpc, clock)
        self._old_until: dict[int, float] = {}  # COMPAT(0.5): by node, on trio's clock

    async def read_many(self, ranges: Sequence[ChunkRange], deliver: Deliver) -> None:
        """See `ReadRanges`. The errors are those of `ChunkReader.read`."""
        pending = {wanted: _as_stored(wanted) for wanted in ranges}
        with demand_for(_size(ranges)).applied():  # A batch is not urgent merely for being small.
            async with trio.open_nursery() as nursery:
                self._start(_Gathering(nursery, pending, deliver), ranges, _Attempt())

    def _start(
        self,
        call: _Gathering,
        ranges: Sequence[ChunkRange],
        attempt: _Attempt,
        preferred: Sequence[int] = (),
    ) -> None:
        """Divide ranges among few servers: each joins a batch if that has one of its replicas."""
        cluster = self._get_map()
        groups: dict[int, list[ChunkRange]] = {n: [] for n in preferred if self._takes(n, attempt)}
        singles: list[ChunkRange] = []
        for wanted in ranges:
            if (stored := call.pending.get(wanted)) is None:
                singles.append(wanted)
                continue
            stored_id, _, _ = stored
            replicas = replicas_of(cluster, stored_id)
            for node in groups:
                if node in replicas:
                    groups[node].append(wanted)
                    break
            else:
                if usable := [n for n in replicas if self._takes(n, attempt)]:
                    groups[min(usable, key=self._reader.order(stored_id).index)] = [wanted]
                else:
                    singles.append(wanted)
        most = self._lane.bytes_in(PIECE_TIME, MIN_PIECE, MAX_BYTES)
        for node, group in groups.items():
            for batch in _split(group, most):
                call.nursery.start_soon(self._read_batch, call, batch, attempt, node)
        if singles:
            call.nursery.start_soon(self._read_singly, call, singles, attempt.standstill)

    def _takes(self, node: int, attempt: _Attempt) -> bool:
        """Whether a server may get a batch."""
        is_old = node in self._old_until and trio.current_time() < self._old_until[node]
        return not (is_old or node in attempt.tried or self._reader.avoids(node))

    async def _read_singly(
        self, call: _Gathering, ranges: Sequence[ChunkRange], standstill: float | None
    ) -> None:
        replaced_standstill.set(standstill)  # for this task and its children
        await read_each(self._read_single, [r for r in ranges if r in call.pending], call.deliver)

    async def _read_batch(
        self, call: _Gathering, ranges: list[ChunkRange], attempt: _Attempt, node: int
    ) -> None:
        """Ask one server, and pass on the ranges that it does not deliver."""
        tried = attempt.tried | {node}
        is_hedge = attempt.standstill is not None
        with await self._lane.admit(_size(ranges), is_hedge=is_hedge) as transfer:
            transfer.standstill = max(transfer.standstill, attempt.standstill or 0.0)
            # The server may have failed while this batch was queued.
            if not self._takes(node, attempt):
                self._start(call, ranges, _Attempt(tried, transfer.standstill))
                return
            asked = {r: stored for r in ranges if (stored := call.pending.get(r))}
            ranges = [*asked]
            request = ChunkGatherRequest(tuple(asked.values()))
            race = ReadRace(transfer, chunk_rpc.GATHER, request, self._speeds, self._peers)
            is_responsible = may_sample = True
            try:
                race.ask(self._get_map(), node)
                await race.wait()
                while not race.answers:
                    if call.pending.keys().isdisjoint(ranges):
                        return
                    if is_responsible and self._hedge(call, ranges, tried, race):
                        is_responsible = may_sample = False
                    leg = race.waiting[node]
                    is_slow = leg.age * self._lane.rate > CLEARLY * self._lane.window
                    if may_sample and is_slow and not leg.stalled:
                        may_sample = False
                        self._sample(call, ranges[-1], tried)
                    await race.wait()
            finally:
                race.cancel_losers()
            _, answer = race.answers.popleft()
            if isinstance(answer, DfsError):
                if isinstance(answer, UnknownMethod):  # COMPAT(0.5)
                    self._old_until[node] = trio.current_time() + OLD_SERVER_DELAY
                    self._peers.answered(CHUNK, node)
                if is_responsible:
                    self._start(call, ranges, _Attempt(tried, transfer.standstill))
                return
            reply, payload = answer
            transfer.succeed(self._deliver(call, asked, node, reply.sizes, memoryview(payload)))
        if is_responsible:
            served = len(reply.sizes) or len(ranges)  # An empty reply must not be asked for again.
            if lacking := [r for r in ranges[:served] if r in call.pending]:
                self._start(call, lacking, _Attempt(tried))
            # The disk is slow, so a long rest is spread over more of its threads, or more disks.
            middle = max(2 * served, (served + len(ranges)) // 2)
            for rest in filter(None, (ranges[served:middle], ranges[middle:])):
                self._start(call, rest, _Attempt(attempt.tried))

    def _sample(self, call: _Gathering, wanted: ChunkRange, tried: frozenset[int]) -> None:
        """Read one range of a slow batch from another replica too, if none has a known speed.

        A request that moves is hedged only to a server that is known to be faster. Batches favour
        few servers, so nothing else may ever measure the others.
        """
        if (stored := call.pending.get(wanted)) is not None:
            stored_id, _, _ = stored
            others = {*replicas_of(self._get_map(), stored_id)} - tried
            if others and all(self._speeds.expected(node) is None for node in others):
                self._start(call, [wanted], _Attempt(tried, standstill=0.0))

    def _hedge(
        self, call: _Gathering, ranges: list[ChunkRange], tried: frozenset[int], race: _BatchRace
    ) -> bool:
        """Request the ranges elsewhere too if their batch lags, and return whether it does."""
        standstill = race.transfer.standstill
        if standstill >= MAX_RESTRAINT or race.transfer.expired:
            call.nursery.start_soon(self._read_singly, call, ranges, standstill)
            return True
        cluster = self._get_map()
        ids = [*dict.fromkeys(chunk_id for chunk_id, _, _ in ranges)]
        holders = {n for chunk_id in ids for n in replicas_of(cluster, chunk_id)} - {*race.waiting}
        others = [n for n in self._reader.order(ids[0]) if n in (holders - tried or holders)]
        accepting = [*filter(race.accepts_hedge, others)]
        cost = max([scheme.k for scheme in map(scheme_of, ids) if scheme], default=1)
        if not accepting or not race.claim_hedge(others, cost):
            return False
        self._reader.count_hedge()
        self._start(call, ranges, _Attempt(tried, standstill), accepting[:1])
        return True

    def _deliver(
        self,
        call: _Gathering,
        asked: dict[ChunkRange, ChunkRange],
        node: int,
        sizes: Sequence[int],
        payload: memoryview,
    ) -> int:
        """Deliver the ranges of a reply that pass verification, and return their bytes.

        A thread would not help, because it would have to win the GIL back after each page.
        """
        sealer = self._reader.sealer
        at = delivered = 0
        for (wanted, (stored_id, offset, length)), size in zip(asked.items(), sizes, strict=False):
            if not size:
                continue
            answer = payload[at : at + size]
            at += size
            try:
                data = chunks.decode_range(answer, stored_id, offset, length, sealer)
            except Corrupt:
                self._reader.report_corrupt(node, stored_id)
            except DfsError:  # The range is invalid or needs a key. A single read will say so.
                continue
            else:
                delivered += length
                call.deliver(wanted, bytes(data))  # A view would keep the whole reply in memory.
        self._reader.count_read(delivered)
        return delivered


def _as_stored(wanted: ChunkRange) -> ChunkRange | None:
    """Return a range with the ID under which a server has it, or None if no one server does."""
    chunk_id, offset, length = wanted
    if not 0 <= offset < offset + length <= chunks.MAX_CHUNK:
        return None
    if (scheme := scheme_of(chunk_id)) is None:
        return wanted
    span = rows_of(chunk_id) * chunks.BLOCK
    index, within = divmod(offset, span)
    if index >= scheme.k or within + length > span:
        return None
    return fragment_id(chunk_id, index), offset, length


def _size(ranges: Sequence[ChunkRange]) -> int:
    return sum([length for _, _, length in ranges])


def _split(ranges: list[ChunkRange], most: int) -> Iterator[list[ChunkRange]]:
    """Cut ranges into batches of about `most` bytes."""
    first = size = 0
    for end, (_, _, length) in enumerate(ranges, 1):
        size += length
        if size >= most or end - first == MAX_RANGES or end == len(ranges):
            yield ranges[first:end]
            first = end
            size = 0
