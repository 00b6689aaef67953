"""Sending a chunk once, to a source from which its replicas pull it.

`dfs.chunkserver.relay` describes the protocol. This module only moves bytes.
The acknowledgements come from each replica, and `put.py` or `stripe_writer.py` counts them.

Bytes that move slowly do not show whether the source or the client's own link is slow. The client
therefore sends a *trial*, a short offer without takers, to the other replicas. A full link slows
the trial down as well. The client leaves the source only if the trial is clearly faster.

Latency dominates a short trial, which thus exposes only a very slow source. A long trial would be
costly on a full link, so it goes only to a server whose last offer was clearly faster.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial
from math import ceil, inf

import trio

from dfs.chunks.header import MAX_CHUNK
from dfs.client.chunks.relay_routes import OfferAnswer, RelayRoutes
from dfs.client.scheduler.lane import MAX_SILENCE
from dfs.client.scheduler.transfer import ScheduledTransfer, TransferLeg
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer, Priority
from dfs.errors import Busy, Corrupt, DfsError, NotFound, UnknownMethod
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkOfferRequest, ChunkPullRequest

MAX_DIRECT = 64 << 10  # bytes up to which a relay would cost more than the copies that it saves
RELAY_ERRORS = NotFound, Corrupt, Busy, UnknownMethod  # of a pull, after which a put can succeed
TRIAL = 65 << 10  # bytes; just too many for the connection that carries the control messages
LONG_TRIAL = 2.0  # seconds of data at the rate of the source
CLEARLY = 8  # how many times sooner another server must have the whole chunk
LONG_MARGIN = 3  # the same after a long trial, which is more exact
MIN_GAIN = 1.0  # seconds that leaving a source must be able to save
MIN_SAMPLE = 0.4  # seconds over which a rate is measured
MIN_LINK_TIMEOUT = 2  # seconds that any pull may wait for the links between the servers
STALE_AFTER = 1.0  # seconds without a report, after which a pull must be waiting for its disk


@dataclass(slots=True)
class _HopProgress:
    """The bytes of a chunk that one server has, at the first and at the latest look."""

    first: int = 0
    first_at: float = 0.0
    latest: int = 0
    latest_at: float = 0.0

    def note(self, arrived: int) -> None:
        self.latest = arrived
        self.latest_at = trio.current_time()
        if not self.first:  # Until now, the chunk has waited behind others.
            self.first = arrived
            self.first_at = self.latest_at

    def seconds_left(self, size: int) -> float:
        """The time that the remaining bytes need, or 0 if that is unknown."""
        seconds = self.latest_at - self.first_at
        if self.latest <= self.first or seconds < MIN_SAMPLE:
            return 0.0
        return (size - self.latest) * seconds / (self.latest - self.first)


class ChunkRelay:
    """The way of one chunk to its source, and from there to the other replicas."""

    def __init__(
        self, routes: RelayRoutes, transfer: ScheduledTransfer, cluster: ClusterMap, reserve: int
    ) -> None:
        """`reserve` is that of `chunk.put`."""
        self.source: int  # set by `offer`
        self._size = 0  # bytes of the offer
        self._link_timeout = MIN_LINK_TIMEOUT
        # These three stay fixed, because a repeated pull must be the same request.
        self._ticket = routes.new_ticket()
        self._reserve = reserve
        self._priority = int(transfer.priority)
        self._routes = routes
        self._transfer = transfer
        self._map = cluster
        self._hops: dict[int, _HopProgress] = {}  # by receiver
        self._supplied: dict[int, bool] = {}
        self._stalled: TransferLeg | None = None  # the offer, once it has had a trial for a stall

    async def offer(
        self, chunk_id: bytes, buffers: Sequence[Buffer], nodes: list[int], *, cost: int = 1
    ) -> bool:
        """Bring the chunk to one of its replicas. False means that all of them need a put.

        The offer has as many bytes as `cost` of these puts.
        """
        self._size = sum(memoryview(buffer).nbytes for buffer in buffers)
        if self._size <= MAX_DIRECT:
            return False
        routes = self._routes
        await routes.explore(nodes)
        tried: list[int] = []
        while (source := routes.choose(nodes, tried)) is not None:
            self.source = source
            tried.append(source)
            takers = len(routes.takers(source, nodes))
            if takers <= cost:
                break
            routes.note_use(source, self._size)
            request = ChunkOfferRequest(chunk_id, ticket=self._ticket, takers=takers, stack=b"")
            if await self._send(request, buffers, nodes, tried):
                self._transfer.note_relayed()
                return True
            routes.forget(source)
            if self._has_waited_enough():  # Only stand-ins can still help.
                break
        return False

    async def _send(
        self,
        request: ChunkOfferRequest,
        buffers: Sequence[Buffer],
        nodes: list[int],
        tried: list[int],
    ) -> bool:
        routes = self._routes
        transfer = self._transfer
        answers: list[OfferAnswer] = []
        address = self._map.address(CHUNK, self.source)
        leg = transfer.send(address, chunk_rpc.OFFER, request, buffers, on_reply=answers.append)
        routes.add_load(self.source, transfer.size)
        began = trio.current_time()
        try:
            while not (leg.stalled and self._has_waited_enough()):
                await transfer.wait()
                if answers:
                    is_accepted = not isinstance(answers[0], DfsError)
                    if is_accepted and (seconds := trio.current_time() - began):
                        self._note_rate(self._size / seconds)
                    return is_accepted
                if routes.is_demoted(self.source):
                    break
                self.note_progress(self.source, leg.sent)
                rivals = [node for node in routes.takers(self.source, nodes) if node not in tried]
                if leg.stalled and self._stalled is None:
                    self._stalled = leg
                    self._send_trials(rivals)
                elif not self._send_long_trial(rivals):
                    self._challenge(rivals)
            return False
        finally:
            routes.add_load(self.source, -transfer.size)
            transfer.cancel_legs()
            self._hops.clear()
            self._stalled = None

    def _note_rate(self, rate: float) -> None:
        """A put would be about as fast as the offer. Even a small pull waits behind full chunks."""
        self._routes.peers.chunk[self.source].offer_rate = rate
        self._link_timeout = max(MIN_LINK_TIMEOUT, ceil(CLEARLY * MAX_CHUNK / rate))

    def _has_waited_enough(self) -> bool:
        return self._transfer.standstill >= MAX_SILENCE or self._transfer.expired

    def supplies(self, node: int) -> bool:
        """Whether a server should pull the chunk. Only this relay's own events change that."""
        if node not in self._supplied:
            self._supplied[node] = self._routes.can_pull(self.source, node)
        return self._supplied[node]

    def pull_request(
        self, chunk_id: bytes, size: int, *, durable: bool, needed: bool
    ) -> ChunkPullRequest:
        """Return the request with which a server stores the chunk, or one of its fragments.

        Only a pull that is `needed` for the quorum gives way to a put if it is slow.
        """
        return ChunkPullRequest(
            chunk_id,
            ticket=self._ticket,
            source=self.source,
            size=size,
            durable=durable,
            reserve=self._reserve,
            priority=self._priority,
            link_timeout=self._link_timeout if needed else 0,
        )

    def cut(self, node: int) -> None:
        """Record that a server's pull has failed, so that it needs a put."""
        self._supplied[node] = False
        self._hops.pop(node, None)
        self._routes.cut(self.source, node)

    def note_progress(self, node: int, arrived: int) -> None:
        """Record how many bytes a server has so far."""
        self._hops.setdefault(node, _HopProgress()).note(arrived)

    def held_up(self) -> list[int]:
        """Cut off and return the servers that wait for a source that is clearly too slow."""
        waiting = [*self._receiving()]
        if self._routes.is_demoted(self.source):
            for node in waiting:
                self.cut(node)
            return waiting
        self._challenge(waiting)
        return []

    def _receiving(self) -> dict[int, _HopProgress]:
        recently = trio.current_time() - STALE_AFTER
        return {
            node: hop
            for node, hop in self._hops.items()
            if hop.latest < self._size and hop.latest_at >= recently
        }

    def _seconds_left(self) -> float:
        """The time until the next server has the chunk, or 0 if that is unknown."""
        size = self._size
        return min((hop.seconds_left(size) for hop in self._receiving().values()), default=0.0)

    def _challenge(self, rivals: Collection[int]) -> None:
        if self._seconds_left() > MIN_GAIN and self._routes.claim_trial(self.source):
            self._send_trials(rivals)

    def _send_long_trial(self, rivals: Collection[int]) -> bool:
        if (seconds := self._seconds_left()) <= MIN_GAIN:
            return False
        rate = (self._size - self._hops[self.source].latest) / seconds
        if (rival := self._routes.claim_faster(rivals, CLEARLY * rate)) is None:
            return False
        self._send_trials([rival], max(TRIAL, min(int(LONG_TRIAL * rate), self._size)))
        return True

    def _send_trials(self, rivals: Collection[int], size: int = TRIAL) -> None:
        for node in rivals:
            self._transfer.send(
                self._map.address(CHUNK, node),
                chunk_rpc.OFFER,
                self._routes.probe,
                bytes(size),
                on_reply=partial(self._judge, node, size, trio.current_time()),
                priority=Priority.NORMAL,
            )

    def _judge(self, rival: int, size: int, began: float, answer: OfferAnswer) -> None:
        if isinstance(answer, DfsError):
            return
        seconds = trio.current_time() - began
        needed = seconds * self._size / size
        margin = CLEARLY if size == TRIAL else LONG_MARGIN
        stands_still = self._stalled is not None and self._stalled.stalled
        if margin * needed < (inf if stands_still else self._seconds_left()):
            self._routes.demote(self.source, rival)
            if stands_still:  # The rival's answer shows that the client's own link works.
                self._routes.peers.failed(CHUNK, self.source)
        else:
            self._routes.confirm(self.source, seconds)
