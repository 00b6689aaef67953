"""The single writer of a node's KV entries, with group commit.

Requests come from peers, the local coordinator and background protocols. One task turns all waiting
requests into one store batch and one sync, called a *pass*. On a fast disk, few requests share the
fixed cost of a pass, which is about half a millisecond of CPU time. After a pass with several
requests, the next one therefore waits for `GATHER`, unless as many are already queued. A lone
writer never waits. PostgreSQL's `commit_delay` and `commit_siblings` work in the same way.

Between passes, the task serves the node's connections itself (`dfs.system.scheduling.poller`) for
as long as no other task can run. A request then reaches its pass without a task switch, and the
requests of all connections that were ready together still share one pass.

A pass is *admitted* under the map that it was checked against (`MapKeeper.fenced`). A rebalance
waits for the passes of older maps before it reads the rows to push.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import nullcontext

import trio
from trio.lowlevel import Abort, Task, current_task, reschedule, wait_task_rescheduled

from dfs.base.clock import Clock
from dfs.errors import DfsError
from dfs.metadata.kv.reclaim import SpaceReclaimer
from dfs.metadata.kv.replica import GET, KvReplica, Reply, Request
from dfs.metadata.store.engine import Store
from dfs.rpc.mapkeeper import MapKeeper
from dfs.system.scheduling.poller import current_poller

log = logging.getLogger(__name__)

PASS_REQUESTS = 1024
PASS_BYTES = 8 << 20
SIBLINGS = 8  # requests of a pass that make it likely that more are on their way
GATHER = 0.002  # seconds from the end of such a pass to the next

OnReplies = Callable[[list[Reply]], None]


def _nothing(_replies: list[Reply]) -> None:
    """The callback for requests whose replies are not needed."""


class KvWriter:
    """Applies requests to `registers` and stores the result. Nothing is written before `run`."""

    def __init__(
        self,
        registers: KvReplica,
        store: Store,
        clock: Clock,
        keeper: MapKeeper | None = None,
        on_stored: Callable[[Iterable[int]], None] = lambda sizes: None,
    ) -> None:
        """`on_stored` gets the sizes of the rows that a pass has written."""
        self._on_stored = on_stored
        self.registers = registers
        self._store = store
        self._clock = clock
        self._keeper = keeper
        self._reclaimer = SpaceReclaimer(store, self._spawn)
        self._nursery: trio.Nursery  # of `run`
        self._waiting: list[tuple[int, Sequence[Request], OnReplies]] = []
        self._writer: Task | None = None  # parked: nothing waits
        self._crowd = 0  # requests of the last pass, 0 if they were few
        self._ended = 0.0  # when that was; monotonic seconds
        self.passes = 0
        self.requests = 0

    def submit(self, epoch: int, requests: Sequence[Request], on_replies: OnReplies) -> None:
        """Queue requests made with the map of `epoch`; `on_replies` is called from the writer.

        It gets a reply, or a `DfsError`, for each of them, once they are durable.
        """
        self._waiting.append((epoch, requests, on_replies))
        writer = self._writer
        if writer is not None:
            self._writer = None
            reschedule(writer)

    async def write(self, requests: Sequence[Request]) -> list[Reply]:
        """Carry out requests of this node by its own newest map; returns when they are durable.

        The replies, in order; a refused request's is its `DfsError`.  With no requests: returns
        when everything submitted before is durable.
        """
        done = trio.Event()
        replies: list[Reply] = []

        def finish(found: list[Reply]) -> None:
            replies.extend(found)
            done.set()

        self.submit(self.registers.map.epoch, requests, finish)
        await done.wait()
        return replies

    async def run(self) -> None:
        """Work until cancelled; raises `StoreFailed` when the store does."""
        async with trio.open_nursery() as self._nursery:
            await self._write_all()

    def _spawn(self, task: Callable[[], Awaitable[None]]) -> None:
        self._nursery.start_soon(task)

    async def _write_all(self) -> None:
        poller = current_poller()
        while True:
            # A task that can run may bring more requests for this pass, so it goes first.
            if not (poller.lead_until(self._has_requests) and poller.can_lead):
                await self._yield_until_requests()
            if self._crowd and sum(len(w[1]) for w in self._waiting) < self._crowd:
                pause = self._ended + GATHER - self._clock.monotonic()
                if pause > 0:
                    await trio.sleep(pause)
            await self._pass(turn=not poller.can_lead)

    def _has_requests(self) -> bool:
        return bool(self._waiting)

    async def _yield_until_requests(self) -> None:
        """Yield even if requests wait, because a pass may not, and would starve other tasks."""
        if self._waiting:
            await trio.lowlevel.checkpoint()
        else:
            self._writer = current_task()
            await wait_task_rescheduled(self._unpark)

    def _unpark(self, _: object) -> Abort:
        self._writer = None
        return Abort.SUCCEEDED

    def _take(self) -> list[tuple[int, Sequence[Request], OnReplies]]:
        waiting = self._waiting
        if len(waiting) == 1 or (len(waiting) <= 64 and sum(len(w[1]) for w in waiting) <= 64):
            self._waiting = []  # the usual case; 64 requests are 64 MiB at the very worst
            return waiting
        count = size = taken = 0
        for _, requests, _ in waiting:
            if taken and (count >= PASS_REQUESTS or size >= PASS_BYTES):
                break
            taken += 1
            count += len(requests)
            for request in requests:
                for part in request:
                    if part.__class__ is bytes:
                        size += len(part)
        self._waiting = waiting[taken:]
        return waiting[:taken]

    async def _pass(self, *, turn: bool) -> None:
        """Store the waiting requests and reply. With `turn`, other tasks run before the sync."""
        taken = self._take()
        registers = self.registers
        keeper = self._keeper
        with keeper.admitted() if keeper is not None else nullcontext():
            work = [(epoch, request) for epoch, requests, _ in taken for request in requests]
            ops, replies = registers.apply(self._clock.time_ns() // 1000, work)
            stored = True
            freed = registers.freed
            if ops:
                ops += self._reclaimer.ops(freed)
                try:
                    await self._store.batch(ops, shrinks=registers.shrinks, turn=turn)
                except DfsError as e:
                    registers.abandon(ops)
                    stored = False
                    replies = self._refused(work, e)
                    log.warning("%d requests for KV entries failed: %s", len(work), e)
                except BaseException:
                    registers.abandon(ops)
                    raise
                else:
                    self._on_stored(len(row) + len(value or b"") for row, value in ops)
            registers.stored()
        self._reclaimer.stored(freed if stored else 0)
        self._crowd = len(work) if len(work) >= SIBLINGS else 0
        self._ended = self._clock.monotonic()
        self.passes += 1
        self.requests += len(work)
        start = 0
        for _, requests, on_replies in taken:
            end = start + len(requests)
            try:
                on_replies(replies[start:end])
            except Exception:  # one bad callback must not stop the writer of all the others
                log.exception("a callback of the KV writer failed")
            start = end
        if ops and stored and registers.regained.pending and not self._waiting:
            self.submit(registers.map.epoch, (), _nothing)  # goes on clearing

    def _refused(self, work: Sequence[tuple[int, Request]], error: DfsError) -> list[Reply]:
        """Handle a pass that the store refused. Reads are answered from the stored rows."""
        replies: list[Reply] = []
        for epoch, request in work:
            if request[0] != GET:
                replies.append(type(error)(str(error), *error.details))
                continue
            try:
                replies.append(self.registers.read(epoch, request[1]))
            except DfsError as e:
                replies.append(e)
        return replies

    def statistics(self) -> dict[str, int]:
        """Return the counters since the start, and the queued work."""
        registers = self.registers
        return {
            "passes": self.passes,
            "requests": self.requests,
            "waiting": len(self._waiting),
            "merges": registers.merges,
            "mints": registers.mints,
            "stale": registers.stale,
            "siblings_max": registers.siblings_max,
            "forgotten": registers.actors.forgotten,
        }
