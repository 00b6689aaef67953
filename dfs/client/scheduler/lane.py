"""The queue, the window and the hedge budget of one direction of a client's link."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from weakref import proxy

import trio

from dfs.client.scheduler.demand import SMALL, Demand, Urgency, demand_for
from dfs.client.scheduler.meter import TransferMeter
from dfs.client.scheduler.server_queue import ServerQueueWatch
from dfs.client.scheduler.transfer import ScheduledTransfer
from dfs.env import Rpc

MIN_WINDOW, MAX_WINDOW = 512 << 10, 32 << 20  # bytes
MAX_BACKGROUND = 8 << 20  # bytes; the largest window of background transfers
MIN_RUNNING = 2  # transfers of any size, so that one uses the link while another is at a disk
MAX_RELAYED = 6  # further ones that servers pass on, and that no longer use the link
QUEUE_DELAY = 0.25  # seconds of data that the window holds beyond what fills the link
GAIN = 1.5  # a window that limits the rate grows by this factor in each round trip
RELAY_GAIN = 2  # transfers that share a link end together, so the relayed bytes come in bursts
YIELD_TIME = 1.0  # seconds after a program's transfer during which background ones still yield
DRAIN_POLL = 0.05  # seconds between two looks of `Lane.pausing_background`
HEDGE_SHARE = 0.05  # hedged bytes for each delivered byte
MIN_SILENCE, MAX_SILENCE = 0.2, 8.0  # seconds; the bounds of `Lane.silence_limit`
LOSS_RECOVERY = 1.0  # seconds that TCP may pause on a full link, or on one that is not measured
OUTAGE = 10.0  # seconds without any progress, after which no transfer stays queued
MAX_OUTAGE = 18.0  # the same if transfers are slow; it is less than the timeout of a request


class Lane:
    """Admits the uploads, or the downloads, of an endpoint in the order of their urgency.

    The window holds little more than what fills the link. The other transfers wait here, where
    they can be promoted or cancelled at no cost.
    """

    def __init__(
        self, rpc: Rpc, *, writes: bool, patience: tuple[float, float], max_express: float
    ) -> None:
        """`patience` has the bounds of that property.

        An urgent transfer of up to `max_express` bytes avoids the connections of bulk data.
        """
        self.rpc: Rpc = proxy(rpc)  # The endpoint keeps its scheduler alive, not the reverse.
        self.server_queues = ServerQueueWatch(self.rpc, writes=writes)
        self.max_express = max_express
        self.moved_at = -inf  # trio's time at which bytes last moved
        self.failed_at = -inf  # the same for `note_failure`, unless a transfer has succeeded since
        self.failing_since = inf  # when the first of those failed transfers fell silent
        self.stalled_at = -inf  # when a transfer was last seen to wait for silent servers
        self._patience = patience
        self._meter = TransferMeter()
        self._queued: list[dict[ScheduledTransfer, trio.Event]] = [{} for _ in Urgency]
        self._running: dict[ScheduledTransfer, Urgency] = {}  # those that occupy the window
        self._counts = [0 for _ in Urgency]  # of `_running`
        self._bytes = [0 for _ in Urgency]
        self._relayed: dict[ScheduledTransfer, float] = {}  # a part of `_running`, and since when
        self._yield_until = -inf
        self._pauses = 0  # tasks that are `pausing_background`
        self._outage = OUTAGE
        self._hedge_credit: float = MIN_WINDOW  # bytes
        self._last_hedge = 0  # bytes
        self._hedged_at = self._delivered_at = -inf

    # ------------------------------------------------------------------------------- measurements

    @property
    def rate(self) -> float:
        """The bytes a second that arrive while the lane is busy, or 0 until that is measured."""
        return self._meter.rate

    def bytes_in(self, seconds: float, low: int, high: int) -> int:
        """Return the bytes that the lane carries in this time, but within the bounds."""
        return min(high, max(low, int(self._meter.rate * seconds)))

    @property
    def window(self) -> int:
        """The bytes in flight from which further transfers are queued."""
        return self.bytes_in(QUEUE_DELAY + GAIN * self._meter.latency, MIN_WINDOW, MAX_WINDOW)

    @property
    def relay_window(self) -> int:
        """The bytes that servers must be passing on, so that the link stays busy meanwhile."""
        return int(RELAY_GAIN * self._meter.rate * self._meter.relay_time)

    @property
    def patience(self) -> float:
        """The seconds without progress after which a request is stalled."""
        low, high = self._patience
        return min(high, max(low, 4 * self._meter.duration))

    @property
    def silence_limit(self) -> float:
        """The seconds without progress that even a congested link does not explain."""
        duration = self._meter.duration
        recovery = min(LOSS_RECOVERY, 20 * duration or inf)  # Quick transfers rule out a full link.
        return max(MIN_SILENCE, self.patience, recovery, min(2 * duration, MAX_SILENCE))

    # ---------------------------------------------------------------------------------- admission

    async def admit(
        self, size: int, demand: Demand | None = None, *, is_hedge: bool = False
    ) -> ScheduledTransfer:
        """Wait until `size` bytes may be transferred. Use the result as a context manager.

        This does not yield if the window is open. The default `demand` is that of the task.
        A hedge never waits, because the transfer that it replaces may be what fills the window.
        """
        demand = demand or demand_for(size)
        transfer = ScheduledTransfer(self, size, demand)
        urgency = demand.urgency
        is_exempt = is_hedge or size <= (SMALL if urgency is Urgency.URGENT else 0)
        if is_exempt or (not self._queued[urgency] and self._has_room(urgency)):
            self._start(transfer)
            return transfer
        admitted = self._queued[urgency][transfer] = trio.Event()
        move_up = partial(self._move_up, transfer, urgency)
        demand.on_promotion.append(move_up)
        try:
            await admitted.wait()
        except BaseException:
            # The cancellation can coincide with the admission, so both are undone.
            self._queued[demand.urgency].pop(transfer, None)
            self.vacate(transfer)
            raise
        finally:
            demand.on_promotion.remove(move_up)
        return transfer

    @asynccontextmanager
    async def pausing_background(self) -> AsyncIterator[None]:
        """Let the running background transfers end, and keep the others queued during the block."""
        self._pauses += 1
        try:
            while self._counts[Urgency.BACKGROUND]:  # noqa: ASYNC110 - spares `vacate` an event
                await trio.sleep(DRAIN_POLL)
            yield
        finally:
            self._pauses -= 1
            for transfer in self._queued[Urgency.BACKGROUND]:
                transfer.began = trio.current_time()  # The pause is no standstill of its servers.
            self._dispatch()

    def _move_up(self, transfer: ScheduledTransfer, old: Urgency) -> None:
        if (admitted := self._queued[old].pop(transfer, None)) is not None:
            self._queued[Urgency.URGENT][transfer] = admitted
            self._dispatch()

    def _has_room(self, urgency: Urgency) -> bool:
        """Whether another transfer of a class may start. Less urgent ones never hold it up."""
        if self._pauses and urgency is Urgency.BACKGROUND:
            return False
        if not self._counts[urgency]:  # No class starves.
            return True
        window = self.window
        if urgency is Urgency.BACKGROUND:
            if self._serves_programs():
                return False
            # Other processes may use the link, so this class adds no queue to it.
            window = self.bytes_in(GAIN * self._meter.latency, MIN_WINDOW, MAX_BACKGROUND)
        ahead = slice(urgency + 1)
        relayed = len(self._relayed) if urgency is Urgency.BULK else 0
        return sum(self._counts[ahead]) - relayed < MIN_RUNNING or sum(self._bytes[ahead]) < window

    def note_program(self) -> None:
        """Make background transfers yield to a program whose reads need no admission."""
        self._yield_until = trio.current_time() + YIELD_TIME

    def _serves_programs(self) -> bool:
        return any(self._counts[: Urgency.BACKGROUND]) or trio.current_time() < self._yield_until

    def _dispatch(self, *, everything: bool = False) -> None:
        for urgency, queued in zip(Urgency, self._queued, strict=True):
            while queued and (everything or self._has_room(urgency)):
                transfer = next(iter(queued))
                self._start(transfer)
                queued.pop(transfer).set()

    def _start(self, transfer: ScheduledTransfer) -> None:
        now = trio.current_time()
        blocked = min(now - max(transfer.began, self.moved_at), self._outage)
        transfer.start(now, blocked, unhindered=len(self._running) < MIN_RUNNING)
        self.occupy(transfer, now)

    # ------------------------------------------------------------------- for `ScheduledTransfer`

    def occupy(self, transfer: ScheduledTransfer, now: float) -> None:
        """Count a transfer against the window, unless it counts already."""
        if transfer.size and transfer not in self._running:
            self._running[transfer] = urgency = transfer.demand.urgency
            self._counts[urgency] += 1
            self._bytes[urgency] += transfer.size
            self._meter.add_load(transfer.size, now)

    def vacate(self, transfer: ScheduledTransfer) -> None:
        """Give a transfer's part of the window to the next ones, if it has a part."""
        urgency = self._running.pop(transfer, None)
        if urgency is None:
            return
        now = trio.current_time()
        self._relayed.pop(transfer, None)
        self._counts[urgency] -= 1
        self._bytes[urgency] -= transfer.size
        self._meter.add_load(-transfer.size, now)
        if urgency is not Urgency.BACKGROUND:
            self._yield_until = now + YIELD_TIME
        if any(self._queued):
            self._dispatch()

    def note_relayed(self, transfer: ScheduledTransfer) -> None:
        """Let the next bulk transfer use the link, while servers pass this one on.

        A server forwards only whole chunks. If its link is no faster than ours, that takes several
        times as long as the way there, and our link would be idle meanwhile.
        """
        if self._running.get(transfer) is Urgency.BULK and len(self._relayed) < MAX_RELAYED:
            self._relayed[transfer] = trio.current_time()
            self._dispatch()

    def note_standstill(self, seconds: float, now: float) -> None:
        """Record that a transfer has made no progress for so long.

        In an outage, all queued transfers start, so that they fail together and not in turns.
        """
        if min(seconds, now - self.moved_at) >= self._outage:
            self._dispatch(everything=True)

    def note_failure(self, transfer: ScheduledTransfer) -> None:
        """Record an outage if a transfer has failed in silence, and none has succeeded meanwhile.

        A minority of the servers may still accept bytes, which hides it from `note_standstill`.
        """
        if transfer.wasted >= MAX_SILENCE and self._delivered_at <= transfer.began:
            self.failed_at = now = trio.current_time()
            self.failing_since = min(self.failing_since, now - transfer.wasted)
            self._dispatch(everything=True)

    def note_success(self, transfer: ScheduledTransfer, size: int) -> None:
        """Measure a transfer, and add its share to the hedge budget."""
        self._delivered_at = now = trio.current_time()
        self.failed_at = -inf
        self.failing_since = inf
        self.occupy(transfer, now)
        seconds = now - transfer.began
        self._meter.delivered(size, seconds, now, unhindered=transfer.unhindered)
        if (since := self._relayed.get(transfer)) is not None:
            self._meter.relayed(now - since)
        self._hedge_credit += HEDGE_SHARE * size
        # Slow disks are silent for long, and would never finish the whole queue in time.
        self._outage = min(MAX_OUTAGE, max(OUTAGE, 4 * self._meter.duration))

    def pay_for_hedge(self, size: int) -> bool:
        """Take bytes from the hedge budget, unless it is used up. It saves at most one window.

        A debt lapses once the link could have earned it, so that a light user can hedge too. The
        rate may be outdated, so that needs a delivery since the last hedge.
        """
        now = trio.current_time()
        if self._hedge_credit < 0:
            earnable = HEDGE_SHARE * self.rate * (now - self._hedged_at)
            if self._delivered_at <= self._hedged_at or earnable < self._last_hedge:
                return False
            self._hedge_credit = 0
        self._hedge_credit = min(self._hedge_credit, self.window) - size
        self._hedged_at = now
        self._last_hedge = size
        return True

    def refund_hedge(self, size: int) -> None:
        """Undo `pay_for_hedge`."""
        self._hedge_credit += size
