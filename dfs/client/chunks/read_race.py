"""The requests of one read to several servers, and the decision to send another."""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from math import inf
from statistics import median
from typing import NamedTuple

import trio

from dfs.client.scheduler.speeds import CLEARLY, ServerSpeeds
from dfs.client.scheduler.transfer import ScheduledTransfer, TransferLeg
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffer
from dfs.errors import DfsError, NotFound, StaleEpoch
from dfs.rpc.peers import PeerRecords, ServedRead
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method

HEAD_START = 0.2  # seconds before a request that moves is hedged, or any for which k are needed
OVERLOADED = 2.0  # seconds at the disk, beyond which a server gets hedges only reluctantly
MAX_RESTRAINT = 15.0  # seconds of silence after which a request is hedged even to such servers
QUEUE_TIMEOUT = 600.0  # seconds for a request behind others, as long as those are being answered


class FragmentDetour(NamedTuple):
    """The way around a slow fragment: `take` requests `cost` other fragments from `nodes`."""

    nodes: Sequence[int]
    cost: int
    is_hedge: bool  # whether this fragment itself replaces a slow one
    standstill: float  # seconds that the read of the stripe has already waited in vain
    take: Callable[[float], None]  # gets the new `standstill`
    on_wide_search: Callable[[], None]  # all servers are asked, since the detour did not help


class ReadRace[RequestT: WireTuple, ReplyT: WireTuple]:
    """Sends one request to servers, collects their answers, and records how they performed.

    Silence alone does not tell one hung disk from disks that have all become slow. In the second
    case, hedges would multiply the queues, because a disk finishes even a cancelled read. A server
    therefore gets one hedge at a time, a *probe*, until it has proven to be faster.
    """

    def __init__(
        self,
        transfer: ScheduledTransfer,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        speeds: ServerSpeeds,
        peers: PeerRecords,
        size_of: Callable[[ReplyT], int] | None = None,
    ) -> None:
        """`size_of` returns the bytes that a reply delivers, if the transfer's size is a guess."""
        self.transfer = transfer
        self.waiting: dict[int, TransferLeg] = {}  # by node
        self.answers: deque[tuple[int, tuple[ReplyT, Buffer] | DfsError]] = deque()
        self._method = method
        self._request = request
        self._sent: dict[int, float] = {}  # the time of the request to each node
        self._hedged_at = -inf  # the time of the latest hedge
        self._probes: dict[int, float] = {}  # each `PeerRecord.hedged_at` that this read has set
        self._speeds = speeds
        self._peers = peers
        self._size_of = size_of

    def ask(self, cluster: ClusterMap, node: int) -> None:
        """Send the request to a server, unless its answer is still expected."""
        if node not in self.waiting:
            self._sent[node] = trio.current_time()
            self.waiting[node] = self.transfer.send(
                cluster.address(CHUNK, node),
                self._method,
                self._request,
                on_reply=partial(self._answered, node),
                epoch=cluster.epoch,
                timeout=QUEUE_TIMEOUT,  # see `wait`
            )

    async def wait(self) -> None:
        """Wait for an answer or a poll. A request moves while its server answers earlier ones.

        The connection cannot show that, because the request is then queued at the server's disk.
        """
        await self.transfer.wait()
        for node, leg in self.waiting.items():
            served = self._peers.chunk[node].last_served
            if served is not None and served.sent <= self._sent[node] < served.answered:
                self.transfer.note_progress(leg, trio.current_time() - served.answered)

    def _answered(self, node: int, answer: tuple[ReplyT, Buffer] | DfsError) -> None:
        leg = self.waiting.pop(node)
        self.answers.append((node, answer))
        self._end_probe(node, self._sent[node])
        if not isinstance(answer, DfsError):
            link_share = leg.on_link / leg.age if leg.age else 0.0
            served = ServedRead(self._sent[node], trio.current_time(), link_share)
            self._peers.chunk[node].last_served = served
            reply, _ = answer
            size = self._size_of(reply) if self._size_of else self.transfer.size
            self._speeds.note(node, size, served.answered - served.sent)
        elif not isinstance(answer, NotFound | StaleEpoch):
            self._peers.failed(CHUNK, node)
            return
        self._peers.answered(CHUNK, node)

    def accepts_hedge(self, node: int) -> bool:
        """Whether a server may be asked in addition to those that have not answered."""
        if self._peers.chunk[node].hedged_at == inf or self.transfer.standstill >= MAX_RESTRAINT:
            return True
        # The proof is a whole read within the second half of the delay.
        delay = min(leg.idle if leg.stalled else leg.age for leg in self.waiting.values())
        served = self._peers.chunk[node].last_served
        return served is not None and trio.current_time() - served.sent <= delay / 2

    def begin_probes(self, nodes: Iterable[int]) -> None:
        """Record that these servers are about to get a hedge."""
        for node in nodes:
            if self._peers.chunk[node].hedged_at == inf:
                self._peers.chunk[node].hedged_at = self._probes[node] = trio.current_time()

    def _end_probe(self, node: int, begun_by: float) -> None:
        if self._peers.chunk[node].hedged_at <= begun_by:
            self._peers.chunk[node].hedged_at = inf

    def claim_hedge(self, others: Sequence[int], cost: int = 1) -> bool:
        """Return whether to send `cost` more requests to `others` now, and pay for them."""
        if not all(self._lags(leg, others, cost) for leg in self.waiting.values()):
            return False
        accepting = [*filter(self.accepts_hedge, others)]
        if len(accepting) < min(cost, len(others)):
            return False
        # Near its deadline, a read must try all servers, so that it fails once and not in turns.
        if self.transfer.standstill < MAX_RESTRAINT and not self.transfer.may_hedge(cost):
            return False
        self._hedged_at = trio.current_time()
        self.begin_probes(accepting[:cost])
        for node in self.waiting:
            self._peers.failed(CHUNK, node)  # until it answers
        return True

    def _lags(self, leg: TransferLeg, others: Sequence[int], cost: int) -> bool:
        """Whether a request has stopped moving, or the other servers are clearly faster."""
        if leg.age < HEAD_START:
            return leg.stalled and cost == 1
        size = self.transfer.size
        estimate = self._speeds.expected_at_disk if leg.stalled else self._speeds.expected
        expected = [estimate(node, size) for node in others]
        known = [seconds for seconds in expected if seconds is not None]
        if leg.stalled:
            # A disk finishes even a cancelled read, and is silent meanwhile. Among disks that are
            # all slow, each hedge would thus cause the next.
            fastest = min(known, default=0.0)
            silence = max(leg.idle, self.transfer.standstill)
            return fastest <= OVERLOADED or silence >= min(CLEARLY * fastest, MAX_RESTRAINT)
        # A request that has half of its bytes needs less time for the rest than it has had.
        return bool(known) and 2 * leg.received < size and leg.age > CLEARLY * cost * median(known)

    def cancel_losers(self) -> None:
        """Withdraw the unanswered requests."""
        for node, began in self._probes.items():
            self._end_probe(node, began)
        for node, leg in self.waiting.items():
            # A hedge that wins so clearly has found spare capacity on the link.
            if leg.age > CLEARLY * (trio.current_time() - self._hedged_at):
                self.transfer.refund_hedges()
            if self.transfer.expired:
                self._peers.failed(CHUNK, node)
            self._speeds.note_loser(node, self.transfer.size, leg.age)
            leg.cancel()
