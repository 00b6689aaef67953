"""One admitted transfer, and the progress of the requests that it sends.

Time without progress counts only while this process watches: each poll adds at most its own
interval. A client that was paused, or starved of CPU time, therefore blames no server.
"""

from collections.abc import Callable
from math import inf
from typing import Protocol, Self

import trio

from dfs.client.scheduler.demand import Demand, Urgency
from dfs.client.scheduler.server_queue import INQUIRY_INTERVAL, ServerQueueWatch
from dfs.env import Buffer, Buffers, Priority, Rpc, Transfer
from dfs.errors import DfsError
from dfs.rpc import calls
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method

REQUEST_TIMEOUT = 20.0  # seconds without progress after which a request fails
GIVE_UP = 25.0  # the same for a whole transfer, whose caller must have the error within 30 s
QUEUE_AFTER = 8.0  # seconds of standstill, after which progress in a server's queue ends it
MAX_POLL = 0.5  # seconds between two looks at the progress
_ROUNDING = 1e-6  # seconds


class TransferLane(Protocol):
    """The parts of `dfs.client.scheduler.lane.Lane` that a transfer uses."""

    rpc: Rpc
    server_queues: ServerQueueWatch
    max_express: float
    moved_at: float
    failed_at: float
    stalled_at: float

    @property
    def patience(self) -> float: ...  # noqa: D102 - see the implementation
    @property
    def silence_limit(self) -> float: ...  # noqa: D102
    def occupy(self, transfer: ScheduledTransfer, now: float) -> None: ...  # noqa: D102
    def vacate(self, transfer: ScheduledTransfer) -> None: ...  # noqa: D102
    def note_relayed(self, transfer: ScheduledTransfer) -> None: ...  # noqa: D102
    def note_standstill(self, seconds: float, now: float) -> None: ...  # noqa: D102
    def note_success(self, transfer: ScheduledTransfer, size: int) -> None: ...  # noqa: D102
    def pay_for_hedge(self, size: int) -> bool: ...  # noqa: D102
    def refund_hedge(self, size: int) -> None: ...  # noqa: D102


class TransferLeg:
    """One request of a transfer. `ScheduledTransfer.wait` updates its fields."""

    __slots__ = (
        "_open_legs", "address", "advanced_at", "age", "idle", "on_link", "received", "sent",
        "stalled",
    )  # fmt: skip

    def __init__(self, open_legs: dict[TransferLeg, Transfer], address: str) -> None:
        self.address = address
        self.advanced_at = -inf  # trio's time at which it last moved in the server's queue
        self.age = 0.0  # seconds for which it has been watched
        self.idle = 0.0  # seconds since its bytes, or those ahead of them, have moved
        self.on_link = 0.0  # the part of `age` in which they were moving
        self.sent = 0  # bytes of it that the server's host has acknowledged
        self.received = 0  # bytes of its reply
        self.stalled = False  # whether `idle` has reached the lane's patience
        self._open_legs = open_legs

    @property
    def is_queued(self) -> bool:
        """Whether the server's disk is working through a queue ahead of it."""
        return trio.current_time() < self.advanced_at + REQUEST_TIMEOUT

    def cancel(self) -> None:
        """Withdraw the request, unless it has ended. Its callback is not called."""
        if (request := self._open_legs.pop(self, None)) is not None:
            request.cancel()


class ScheduledTransfer:
    """A read, a put or a barrier, with all its copies and retries. One task drives it.

    Leaving its `with` block frees the window. Requests that were not cancelled go on.
    """

    __slots__ = (
        "_asked_at", "_changed", "_lane", "_legs", "_paid", "_polled_at", "began", "demand", "size",
        "standstill", "timeout", "unhindered", "wasted",
    )  # fmt: skip

    def __init__(self, lane: TransferLane, size: int, demand: Demand) -> None:
        self.size = size
        self.demand = demand
        self.began = trio.current_time()  # when it was queued, and then when it was admitted
        self.unhindered = False  # whether it started in a nearly empty lane
        self.standstill = 0.0  # seconds since any of its requests has made progress
        self.timeout = GIVE_UP  # the standstill at which it fails
        self.wasted = 0.0  # seconds of all its standstills that have outlasted a poll
        self._lane = lane
        self._legs: dict[TransferLeg, Transfer] = {}  # unanswered
        self._changed = trio.Event()
        self._asked_at = self._polled_at = self.began
        self._paid = 0  # bytes of the hedge budget

    def start(self, now: float, blocked: float, *, unhindered: bool) -> None:
        """Record the admission, after `blocked` seconds in a lane in which nothing moved."""
        self.began = self._polled_at = now
        self.standstill = self.wasted = blocked
        self.unhindered = unhindered

    def take_over(self, failed: ScheduledTransfer, min_timeout: float) -> None:
        """Continue a failed transfer, so that both together fail as soon as one would."""
        self._asked_at = failed._asked_at
        self.timeout = max(self.timeout - failed.wasted, min_timeout)
        self.wasted += failed.wasted

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._lane.vacate(self)

    @property
    def priority(self) -> Priority:
        """The priority of its next request."""
        urgency = self.demand.urgency
        if urgency is Urgency.URGENT and self.size <= self._lane.max_express:
            return Priority.NORMAL
        return Priority.BACKGROUND if urgency is Urgency.BACKGROUND else Priority.BULK

    def send[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        address: str,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        data: Buffers = b"",
        *,
        on_reply: Callable[[tuple[ReplyT, Buffer] | DfsError], None],
        epoch: int = 0,
        timeout: float = REQUEST_TIMEOUT,
        priority: Priority | None = None,
    ) -> TransferLeg:
        """Send a request like `calls.call_with_callback`. Its reply also ends a `wait`."""
        leg = TransferLeg(self._legs, address)

        def answered(answer: tuple[ReplyT, Buffer] | DfsError) -> None:
            if self._legs.pop(leg, None) is None:  # It was cancelled.
                return
            if not isinstance(answer, DfsError):
                self.standstill = 0.0
                self._lane.moved_at = trio.current_time()
            self._changed.set()
            on_reply(answer)

        self._legs[leg] = calls.call_with_callback(
            self._lane.rpc,
            address,
            method,
            request,
            data,
            timeout=timeout,
            on_reply=answered,
            priority=self.priority if priority is None else priority,
            epoch=epoch,
        )
        return leg

    def wake(self) -> None:
        """End the current or the next `wait`."""
        self._changed.set()

    async def wait(self) -> None:
        """Wait for a reply, for `wake`, or until it is time to look at the progress."""
        youngest = min([leg.age for leg in self._legs], default=0.0)
        interval = min(MAX_POLL, max(self._lane.patience, youngest) / 2)  # Long waits stay cheap.
        due = self._polled_at + interval
        with trio.move_on_after(max(0.0, due - trio.current_time())):
            await self._changed.wait()
        self._changed = trio.Event()
        if (now := trio.current_time()) + _ROUNDING >= due:
            self._poll(interval, now)

    def _poll(self, interval: float, now: float) -> None:
        lane = self._lane
        self.standstill += interval
        for leg, request in self._legs.items():
            progress = request.progress()
            # The kernel of a hung server acknowledges a new request too, so the first look at a
            # request proves nothing.
            if leg.age and progress.silence + _ROUNDING < now - self._polled_at:
                self.standstill = 0.0
                lane.moved_at = now
            leg.age += interval
            leg.idle = min(progress.silence, leg.idle + interval)
            leg.on_link += max(0.0, interval - progress.silence)
            leg.sent = progress.sent
            leg.received = progress.received
            leg.stalled = leg.idle + _ROUNDING >= lane.patience
            if leg.idle >= INQUIRY_INTERVAL:
                self._watch_queue(leg, request, now - progress.silence)
        self._polled_at = now
        if self.standstill > MAX_POLL:
            self.wasted += interval
            self._explain_standstill(now)
        # A hung server must not take the window from the healthy ones. A hedge is tried first.
        # Before anything has moved, all servers may just be slow, and must not get more work.
        waited = min(self.standstill, now - self.began)
        if waited >= 2 * lane.silence_limit and lane.moved_at > -inf:
            lane.vacate(self)
        else:
            lane.occupy(self, now)
        lane.note_standstill(self.standstill, now)

    def _watch_queue(self, leg: TransferLeg, request: Transfer, delivered_at: float) -> None:
        """Keep a request from timing out while it advances behind those of any client."""
        advanced_at = self._lane.server_queues.poll(leg.address, delivered_at)
        if advanced_at > leg.advanced_at:
            leg.advanced_at = advanced_at
            request.extend(advanced_at + REQUEST_TIMEOUT - trio.current_time())

    def _explain_standstill(self, now: float) -> None:
        """Count the progress of queued requests, or tell the lane that the servers are silent."""
        lane = self._lane
        standstill = self.standstill
        queued = [leg for leg in self._legs if leg.is_queued]
        if self._legs and not queued and standstill >= lane.patience:
            lane.stalled_at = now
        # Only now, so that a hedge to an idle server comes before a long wait at a busy one.
        if standstill > QUEUE_AFTER or standstill >= self.timeout:
            for leg in queued:
                self.note_progress(leg, now - leg.advanced_at)
                lane.moved_at = max(lane.moved_at, leg.advanced_at)
            self.wasted = max(0.0, self.wasted - (standstill - self.standstill))

    def note_progress(self, leg: TransferLeg, ago: float) -> None:
        """Record that a request moved so many seconds `ago`, unseen by its connection."""
        self.standstill = min(self.standstill, ago)
        leg.idle = min(leg.idle, ago)
        leg.stalled = leg.idle + _ROUNDING >= self._lane.patience

    def note_relayed(self) -> None:
        """Record that the bytes have reached a server, which passes them on."""
        self._lane.note_relayed(self)

    @property
    def silent(self) -> bool:
        """Whether nothing has moved for longer than congestion explains."""
        # Time in the queue says nothing about its servers, and each request gets its own chance.
        seconds = min([self.standstill, *(leg.age for leg in self._legs)])
        return seconds + _ROUNDING >= self._lane.silence_limit

    @property
    def in_outage(self) -> bool:
        """Whether another transfer has proven an outage since this one was queued."""
        return self._lane.failed_at > self._asked_at

    @property
    def expired(self) -> bool:
        """Whether nothing has moved for so long that the transfer must fail.

        Once another transfer has proven an outage, the time in the queue counts too, and the reply
        of a minority does not renew the patience.
        """
        waited = max(self.standstill, self.wasted) if self.standstill > MAX_POLL else 0.0
        if self.in_outage and waited >= self._lane.patience:
            return max(self.standstill, trio.current_time() - self._asked_at) >= self.timeout
        return self.standstill >= self.timeout

    def may_hedge(self, times: int = 1) -> bool:
        """Return whether the bytes may be requested or sent so many more `times`, and charge them.

        A silent transfer needs no budget, because its requests do not load the link.
        """
        if self.silent:
            return True
        if not self._lane.pay_for_hedge(times * self.size):
            return False
        self._paid += times * self.size
        return True

    def refund_hedges(self) -> None:
        """Return their cost to the budget, because the server was slow and the link was not."""
        self._lane.refund_hedge(self._paid)
        self._paid = 0

    def cancel_legs(self) -> None:
        """Withdraw all unanswered requests."""
        for leg in [*self._legs]:
            leg.cancel()

    def succeed(self, size: int | None = None) -> None:
        """Record that the bytes have arrived. Call this once, inside the `with` block.

        `size` is their number, if the admitted size was an estimate.
        """
        self._lane.note_success(self, self.size if size is None else size)
