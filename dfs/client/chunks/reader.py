"""Reading chunks over the network, with verification, hedging and failover between replicas.

A chunk on this host is read directly instead (`dfs.client.chunks.short_circuit`). Otherwise the
reader prefers this host's chunkserver, then the replicas by recent latency, then the rest of the
preference list. Some randomness spreads the load and lets a slow replica be tried again. If a
server is slow, the next one is asked too, and the first good reply wins. A corrupt reply is
reported to its server, which checks its copy.

While replicas move, the preference list has the new replicas and then the old ones, so one of the W
copies is among the first 2N nodes. A server that lacks the chunk and has a newer map returns that
map. The reader then asks all servers again. A chunk can also be handed over to its replicas during
a search, so the reader asks them once more before it gives up.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, TypeVar

import trio

from dfs.base.clock import Clock
from dfs.base.ids import WHOLE, index_of
from dfs.chunks import format as chunks
from dfs.client.chunks.short_circuit import ShortCircuitReader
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
    StaleEpoch,
)
from dfs.rpc import calls
from dfs.rpc.client import was_interrupted
from dfs.rpc.mapkeeper import MapKeeper
from dfs.rpc.unresponsive import unresponsive_nodes_of
from dfs.system.scheduling.threads import Offload
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkGetReply, ChunkGetRequest, ChunkReportRequest

if TYPE_CHECKING:
    from dfs.chunks.sealing import Sealer

T = TypeVar("T")
_GetAnswer = tuple[ChunkGetReply, Buffer] | DfsError

TIMEOUT = 30.0
HEDGE_LOW, HEDGE_HIGH = 0.1, 2.0  # seconds without a reply before another server is asked too
INITIAL_LATENCY = 0.001  # seconds, assumed for a server that was never asked


class ChunkReader:
    """Reads ranges of chunks and fragments. Its only state is the latency of each server."""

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
        self._clock = clock
        self._random = random
        self._host = host
        self._offload = offload
        self._inline = inline
        self._latency: dict[int, float] = {}
        self._unresponsive = unresponsive_nodes_of(rpc, clock)
        self._reads = self._bytes = self._hedges = self._corrupt = 0

    def order(self, chunk_id: bytes, *, everywhere: bool = False) -> list[int]:
        """Return all servers that may have the chunk, in the order in which to ask them.

        Decoding is cheaper than a search, so for a fragment these are by default only its homes.
        """
        cluster = self._get_map()
        replicas, others = chunk_replicas.preference(cluster, chunk_id)
        if replicas and not everywhere and index_of(chunk_id) != WHOLE:
            return [*replicas, *chunk_replicas.old_replicas_of(cluster, chunk_id)]
        first = len(replicas)
        random = self._random.random
        unresponsive = self._unresponsive

        def cost(item: tuple[int, int]) -> tuple[bool, bool, bool, float]:
            rank, node = item
            return (
                bool(unresponsive) and unresponsive.avoids(CHUNK, node),
                rank >= first,
                not self._host or cluster.node(node).host != self._host,
                rank
                if rank >= first
                else self._latency.get(node, INITIAL_LATENCY) * (1 + random()),
            )

        return [node for _, node in sorted(enumerate((*replicas, *others)), key=cost)]

    def read_nowait(self, chunk_id: bytes, offset: int, length: int) -> Buffer | None:
        """Return verified bytes if a local server has them at hand, otherwise None."""
        return self.short_circuit.read_nowait(chunk_id, offset, length)

    async def read(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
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
        first = offset // chunks.BLOCK
        count = chunks.block_count(offset + length) - first

        async def plain(answer: Buffer) -> Buffer:
            return await self._verified(answer, chunk_id, offset, length)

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

    async def fetch(
        self,
        chunk_id: bytes,
        first: int,
        count: int,
        verified: Callable[[Buffer], Awaitable[T]],
        *,
        everywhere: bool = False,
    ) -> T:
        """Return the first reply that passes `verified`, which raises `Corrupt` for a bad one."""
        order = partial(self.order, chunk_id, everywhere=everywhere)
        candidates = deque(order())
        answers: deque[tuple[int, _GetAnswer]] = deque()
        failures: dict[int, DfsError] = {}
        changed = trio.Event()
        waiting: set[int] = set()
        deadline = self._clock.monotonic() + TIMEOUT
        pause = HEDGE_LOW

        def answered(node: int, sent: float, answer: _GetAnswer) -> None:
            waiting.discard(node)
            self._record_latency(node, sent, answer)
            answers.append((node, answer))
            changed.set()

        def ask() -> None:
            nonlocal pause
            node = candidates.popleft()
            waiting.add(node)
            now = self._clock.monotonic()
            pause = min(HEDGE_HIGH, max(HEDGE_LOW, 4 * self._latency.get(node, INITIAL_LATENCY)))
            cluster = self._get_map()
            calls.call_with_callback(
                self._rpc,
                cluster.address(CHUNK, node),
                chunk_rpc.GET,
                ChunkGetRequest(chunk_id, first_block=first, blocks=count),
                timeout=max(0.1, deadline - now),
                on_reply=partial(answered, node, now),
                priority=Priority.BULK,
                epoch=cluster.epoch,
            )

        epoch = self._get_map().epoch
        asked_again = False
        ask()
        while True:
            while answers:
                node, answer = answers.popleft()
                try:
                    if isinstance(answer, DfsError):
                        raise answer
                    _, payload = answer
                    data = await verified(payload)
                except InvalidArgument:
                    raise
                except DfsError as e:
                    if was_interrupted(e) and node not in failures:
                        candidates.append(node)
                    failures[node] = e
                    if isinstance(e, Corrupt):
                        self._corrupt += 1
                        self._report(node, chunk_id)
                    learn_map(self._get_map, e)
                    if not candidates and self._get_map().epoch > epoch:
                        epoch = self._get_map().epoch
                        candidates += (n for n in order() if n not in waiting)
                    if not (candidates or waiting or answers or asked_again):
                        asked_again = True
                        candidates += self._possible_recipients(chunk_id, failures)
                    if candidates:
                        ask()
                else:
                    self._reads += 1
                    return data
            if not waiting:
                raise self._give_up(chunk_id, failures)
            left = deadline - self._clock.monotonic()
            if left <= 0:
                for node in waiting:
                    failures[node] = DeadlineExceeded("no answer")
                raise _failure(self._get_map(), chunk_id, failures)
            with trio.move_on_after(min(left, pause)):
                await changed.wait()
            changed = trio.Event()
            if not answers and candidates:
                for node in waiting:
                    self._unresponsive.failed(CHUNK, node)  # until it answers
                self._hedges += 1
                ask()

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
        return _failure(self._get_map(), chunk_id, failures)

    def _report(self, node: int, chunk_id: bytes) -> None:
        address = self._get_map().address(CHUNK, node)
        report = ChunkReportRequest(chunk_id)
        calls.notify(self._rpc, address, chunk_rpc.REPORT, report, priority=Priority.NORMAL)

    def _record_latency(self, node: int, sent: float, answer: _GetAnswer) -> None:
        now = self._clock.monotonic()
        if isinstance(answer, DfsError) and not isinstance(answer, NotFound | StaleEpoch):
            self._unresponsive.failed(CHUNK, node)
            return
        self._unresponsive.answered(CHUNK, node)
        old = self._latency.get(node)
        took = now - sent
        self._latency[node] = took if old is None else old * 0.9 + took * 0.1

    def statistics(self) -> dict[str, int]:
        """Return counters for metrics and tests."""
        return {
            "reads": self._reads,
            "read_bytes": self._bytes,
            "hedges": self._hedges,
            "corrupt": self._corrupt,
            **self.short_circuit.statistics(),
        }


def learn_map(get_map: Callable[[], ClusterMap], error: DfsError) -> bool:
    """Pass the map of a `StaleEpoch` to the map keeper, if any. Returns whether it was newer."""
    return isinstance(get_map, MapKeeper) and get_map.learn(error)


def _failure(cluster: ClusterMap, chunk_id: bytes, failures: dict[int, DfsError]) -> DfsError:
    what = f"chunk {chunk_id.hex()[:16]}"
    shown = failures
    if index_of(chunk_id) != WHOLE:  # Other servers are not expected to have it.
        what = f"fragment {index_of(chunk_id)}"
        replicas = chunk_replicas.replicas_of(cluster, chunk_id)
        shown = {n: e for n, e in failures.items() if n in replicas} or failures
    reasons = "; ".join(f"{cluster.name_of(n)}: {e}" for n, e in shown.items())
    text = f"{what} cannot be read: {reasons}"
    if failures and all(isinstance(e, NotFound) for e in failures.values()):
        return NotFound(text)
    if any(isinstance(e, Corrupt) for e in failures.values()):
        return Corrupt(text)
    return NoQuorum(text)
