"""Batches the coordinator's requests to other nodes.

The requests of one pass of the event loop leave in one `reg.batch` per peer. Reads and writes go in
separate batches, because the reply to a write waits for the peer's disk. While operations come one
at a time, there is nothing to combine, and their requests leave without a task switch.

Unanswered writes are charged to the `WriteBudget`. Writes to a peer that has used up its share
wait here for its replies. If the peer stays full for five seconds, they fail with `Busy`, and the
coordinator stores hints instead.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from trio.lowlevel import Abort, Task, current_task, reschedule, wait_task_rescheduled

from dfs.base.clock import Clock
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Buffer, Rpc
from dfs.errors import Busy, DfsError, ProtocolError, from_wire
from dfs.metadata.kv.coordinator import ATTEMPT_TIMEOUT
from dfs.metadata.kv.operation import Ticket
from dfs.metadata.kv.replica import GET, Reply
from dfs.rpc import calls
from dfs.rpc.budget import WriteBudget, WriteCharge
from dfs.wire.methods import reg_rpc
from dfs.wire.methods.reg_rpc import PeerRequest

# Fields of a request (`replica.py`). Only writes have a register.
_KIND: Final = 0
_REGISTER: Final = 2

BATCH_REQUESTS = 256
BATCH_READS = 16  # so that the reply fits into one message, even if all registers are large
BATCH_BYTES = 4 << 20
ERROR: Final = "!"  # first of the reply to a request that was refused: code, text, details

BatchAnswer = tuple[reg_rpc.RegBatchReply, Buffer] | DfsError
_Lane = tuple[int, int, bool]  # node, map epoch, whether it is for reads
_Held = tuple[int, list[PeerRequest], list[Ticket]]  # map epoch


class Outbox:
    """Sends for node `number`, and calls `on_reply(now, ticket, reply or DfsError)` per request.

    `now` is monotonic, and the same for all replies of a batch.
    """

    def __init__(
        self,
        rpc: Rpc,
        clock: Clock,
        number: int,
        get_map: Callable[[], ClusterMap],
        *,
        on_reply: Callable[[float, Ticket, Reply], None],
        observe: Callable[[int, float], None],
        inflight: WriteBudget | None = None,
        on_written: Callable[[int, BatchAnswer], None] = lambda node, answer: None,
        is_sequential: Callable[[], bool] = lambda: False,
    ) -> None:
        """`observe(node, seconds)` receives the latency of each batch.

        `on_written(node, answer)` receives the whole answer to each batch of writes.
        `is_sequential()` says whether operations come one at a time.
        """
        self._is_sequential = is_sequential
        self._on_written = on_written
        self.inflight = inflight or WriteBudget()
        self._held: dict[int, list[_Held]] = {}  # peer at its limit -> waiting requests
        self.inflight.on_ended(self._release)
        self._rpc = rpc
        self._clock = clock
        self._number = number
        self._get_map = get_map
        self._on_reply = on_reply
        self._observe = observe
        self._lanes: dict[_Lane, tuple[list[PeerRequest], list[Ticket]]] = {}
        self._flusher: Task | None = None  # parked: nothing is queued
        self.batches = 0
        self.refused = 0  # requests for peers that were slow
        self.requests = 0

    def put(self, node: int, epoch: int, request: PeerRequest, ticket: Ticket) -> None:
        """Queue or send a request. If it is refused, `on_reply` may run before this returns."""
        lane = self._lanes.get((node, epoch, request[_KIND] == GET))
        if lane is None:
            lane = self._lanes[node, epoch, request[_KIND] == GET] = ([], [])
        requests, tickets = lane
        requests.append(request)
        tickets.append(ticket)
        if self._is_sequential():
            # The messages that arrived together with the current one may start more operations.
            if not self._rpc.later(self._flush):
                self._flush()
        elif self._flusher is not None:
            flusher = self._flusher
            self._flusher = None
            reschedule(flusher)

    async def run(self) -> None:
        """Send until cancelled."""
        while True:
            if not self._lanes:
                self._flusher = current_task()
                await wait_task_rescheduled(self._unpark)
            self._flush()

    def _flush(self) -> None:
        lanes = self._lanes
        self._lanes = {}
        for (node, epoch, _), (requests, tickets) in lanes.items():
            self._send(node, epoch, requests, tickets)

    def _unpark(self, _: object) -> Abort:
        self._flusher = None
        return Abort.SUCCEEDED

    def _send(
        self, node: int, epoch: int, requests: list[PeerRequest], tickets: list[Ticket]
    ) -> None:
        if node in self._held and requests[0][_KIND] != GET:
            self._held[node].append((epoch, requests, tickets))
            self.inflight.has_room(node, BATCH_BYTES, self._clock.monotonic())  # still wanted
            self._refuse_if_slow(node)
            return
        start = 0
        most = BATCH_READS if requests[0][_KIND] == GET else BATCH_REQUESTS
        while start < len(requests):
            end = start
            size = 0
            while end < len(requests) and end - start < most and size < BATCH_BYTES:
                request = requests[end]
                if len(request) > _REGISTER:
                    size += len(request[_REGISTER])
                end += 1
            if size and not self.inflight.has_room(node, size, self._clock.monotonic()):
                held = epoch, requests[start:], tickets[start:]
                self._held.setdefault(node, []).append(held)
                self._refuse_if_slow(node)
                return
            self._send_one(node, epoch, tuple(requests[start:end]), tickets[start:end], size)
            start = end

    def _refuse_if_slow(self, node: int) -> None:
        now = self._clock.monotonic()
        if not self.inflight.slow(node, now):
            return
        name = self._get_map().name_of(node)
        error = Busy(f"{name} is slow: too many bytes have been queued for it for too long")
        for _, _, tickets in self._held.pop(node):
            self.refused += len(tickets)
            for ticket in tickets:
                self._on_reply(now, ticket, error)

    def _release(self, node: int) -> None:
        """Send the waiting requests for which a reply has freed budget."""
        if node in self._held:
            for epoch, requests, tickets in self._held.pop(node):
                self._send(node, epoch, requests, tickets)

    def _send_one(
        self,
        node: int,
        epoch: int,
        requests: tuple[PeerRequest, ...],
        tickets: list[Ticket],
        size: int,
    ) -> None:
        sent = self._clock.monotonic()
        flight: WriteCharge | None = None
        if size:
            flight = self.inflight.charge(size)
            flight.send(node)
            flight.close()
        done = partial(self._answered, node, tickets, sent, flight)
        self.batches += 1
        self.requests += len(requests)
        calls.call_with_callback(
            self._rpc,
            self._get_map().address(METADATA, node),
            reg_rpc.BATCH,
            reg_rpc.RegBatchRequest(from_node=self._number, requests=requests),
            timeout=ATTEMPT_TIMEOUT,
            on_reply=done,
            epoch=epoch,
        )

    def _answered(
        self,
        node: int,
        tickets: list[Ticket],
        sent: float,
        flight: WriteCharge | None,
        answer: BatchAnswer,
    ) -> None:
        if flight is not None:
            flight.ended(node)
            self._on_written(node, answer)
        on_reply = self._on_reply
        now = self._clock.monotonic()
        self._observe(node, now - sent)
        if isinstance(answer, DfsError):
            for ticket in tickets:
                on_reply(now, ticket, answer)
            return
        result, _ = answer
        replies = result.replies
        if len(replies) != len(tickets):
            name = self._get_map().name_of(node)
            error = ProtocolError(f"{name} gave {len(replies)} replies to {len(tickets)}")
            for ticket in tickets:
                on_reply(now, ticket, error)
            return
        for ticket, reply in zip(tickets, replies, strict=True):
            on_reply(now, ticket, from_wire(*reply[1:]) if isinstance(reply, tuple) else reply)

    def statistics(self) -> dict[str, int]:
        """Counters since the start."""
        return {
            "batches": self.batches,
            "batched": self.requests,
            "inflight_bytes": self.inflight.used,
            "held_back": sum(len(t) for held in self._held.values() for _, _, t in held),
            "refused_slow": self.refused,
        }
