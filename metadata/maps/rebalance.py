"""Pushes partitions from an old replica to the new ones, in the first phase of a transition.

The push begins once this node is *fenced*: no request that an older map admitted is still running.
Later writes reach both replica sets anyway, so only the existing data must be pushed. Each new
replica has its own tasks, so one that is down delays only its own partitions. Progress is stored in
the row `n` `rebalance`, and survives a restart.

A node that is being removed goes on in phase 2, because its removal waits for the push
(`departures.py`), and phase 1 may have ended without it.

Most partitions need only a comparison, so they are pushed in batches. The batch size adapts to the
speed, and failed partitions are retried.

`push(partitions, to, rest)` does the transfer. It returns the failed partitions once the others are
durable, raises if it cannot tell, and awaits `rest(bytes, backlog)` between its steps.
"""

import logging
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import chain

import trio

from dfs.base.codec import pack, unpack
from dfs.cluster.changes.joint_quorum import BITMAP_SIZE, bitmap, has
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Env
from dfs.errors import Corrupt, DfsError
from dfs.metadata.store.engine import Store
from dfs.metadata.sync.exchange import ExchangeResult
from dfs.metadata.sync.synchronise import Resting
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.reports.node_status import RebalanceStatus

log = logging.getLogger(__name__)

KEY = b"nrebalance"
FORMAT = 1
POLL_INTERVAL = 0.05  # seconds between checks whether this node is fenced
SAVE_INTERVAL = 5.0  # seconds between notes of what was pushed
RETRY_DELAY = (0.2, 5.0)  # seconds after a failed push: first, longest
STREAMS = 4  # concurrent batches per new replica
RATE = 64 << 20  # bytes per second and new replica
BATCH = (1, 64, 1024)  # partitions: least, at first, most
QUICK, SLOW = 0.3, 2.0  # seconds: a batch that took less (more) makes the next one larger (smaller)

Push = Callable[[Sequence[int], int, Resting], Awaitable[ExchangeResult]]


class Rebalance:
    """The background task that pushes. `pushed` goes into `MetadataProgress`."""

    def __init__(
        self,
        env: Env,
        number: int,
        keeper: MapKeeper,
        store: Store,
        push: Push,
        is_up: Callable[[int], bool],
    ) -> None:
        """`is_up` is gossip's view of a metadata node."""
        self._env = env
        self._number = number
        self._keeper = keeper
        self._store = store
        self.push = push
        self.is_up = is_up
        self._epoch = 0  # the result of `_beginning` to which `_done` belongs; 0: nothing to push
        self._done: dict[int, set[int]] = {}  # new replica -> partitions
        self._carried: dict[int, dict[int, set[int]]] = {}  # first epoch of phase 2 -> `_done`
        self._dirty = False  # whether `_done` has changed since it was stored
        self._saved_at = 0.0
        self.sent = 0  # bytes, since the start
        self.left = 0  # remaining (partition, new replica) pairs
        self.errors: dict[int, str] = {}  # new replica -> error of its last push
        keeper.subscribe(self._carry_over)

    @property
    def pushed(self) -> dict[int, bytes]:
        """For each new replica, the bitmap of the partitions pushed to it in this transition."""
        if self._epoch != self._beginning(self._keeper()):
            return {}
        return {node: bitmap(found) for node, found in self._done.items()}

    def unpushed(self) -> set[int]:
        """The moving partitions that this node has not pushed to a majority of the new replicas."""
        current = self._keeper()
        if self._epoch != self._beginning(current):  # `_done` is of another transition
            return set(current.changed(METADATA))
        lacking = Counter(chain.from_iterable(self.todo(current).values()))
        spare = (current.copies(METADATA) - 1) // 2  # replicas that a majority can do without
        return {partition for partition, replicas in lacking.items() if replicas > spare}

    def _beginning(self, current: ClusterMap) -> int:
        """The epoch since which this node must push, or 0."""
        if current.phase(METADATA) == 2 and self._number in current.leaving:
            return current.last_change(METADATA, current.changed(METADATA)[0])
        return beginning(current)

    def _carry_over(self, old: ClusterMap, new: ClusterMap) -> None:
        """Let the pushes of phase 1 count in phase 2, if no amendment can lie between them."""
        is_next = new.epoch == old.epoch + 1 and not new.marks.epoch
        if is_next and new.phase(METADATA) == 2 and 0 < self._epoch == beginning(old):
            self._carried = {new.epoch: self._done}

    async def run(self) -> None:
        """Push what the map asks for, until cancelled."""
        while True:
            current = self._keeper()
            began = self._beginning(current)
            if began != self._epoch:
                self._epoch, self._done = began, self._carried.get(began) or self._load(began)
                self.left = 0
                self.errors = {}
            if not began:
                await self._keeper.wait_for(current.epoch + 1)
            elif self.rule_fenced(began):
                await self._push_all(current, began)
            else:
                await trio.sleep(POLL_INTERVAL)

    def rule_fenced(self, began: int) -> bool:
        """A push counts only if no request admitted by an older map runs when it begins."""
        return self._keeper.fenced >= began

    def todo(self, current: ClusterMap) -> dict[int, list[int]]:
        """The partitions left to push to each new replica, those with fewest live copies first."""
        found: dict[int, list[int]] = {}
        me = self._number
        up = {node.number for node in current.nodes if self.is_up(node.number)}

        def copies(partition: int) -> int:
            return len(up.intersection(current.old_replicas(METADATA, partition)))

        for p in sorted(current.changed(METADATA), key=copies):
            if me not in current.old_replicas(METADATA, p):
                continue
            for node in current.replicas(METADATA, p):
                if node != me and p not in self._done.get(node, ()):
                    found.setdefault(node, []).append(p)
        return found

    async def _push_all(self, current: ClusterMap, began: int) -> None:
        """Push to all new replicas concurrently, until done or the transition changes."""
        todo = self.todo(current)
        self.left = sum(map(len, todo.values()))
        if not todo:
            await self._save(now=True)
            await self._keeper.wait_for(current.epoch + 1)
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._stop_with, nursery.cancel_scope, began)
            async with trio.open_nursery() as pushes:
                for node, partitions in sorted(todo.items()):
                    target = _PushTarget(node, deque(partitions))
                    for _ in range(STREAMS):
                        pushes.start_soon(self._push_to, target)
            nursery.cancel_scope.cancel()
        await self._save(now=True)

    async def _stop_with(self, scope: trio.CancelScope, began: int) -> None:
        """Cancel `scope` when a new map ends or replaces the push that began in epoch `began`."""
        while self._beginning(self._keeper()) == began:
            await self._keeper.wait_for(self._keeper().epoch + 1)
        scope.cancel()

    async def _push_to(self, target: _PushTarget) -> None:
        """One stream: take batches until none are left, failed ones included."""
        clock = self._env.clock
        node = target.node

        async def rest(size: int, _backlog: int) -> None:
            self.sent += size
            await trio.sleep(size * STREAMS / RATE)

        while target.queue or target.under_way:
            if not target.queue:  # the batch of another stream may fail
                await target.news.wait()
                continue
            batch = [target.queue.popleft() for _ in range(min(target.batch, len(target.queue)))]
            target.under_way += 1
            started_at = clock.monotonic()
            failed: Sequence[int] = batch
            try:
                outcome = await self.push(batch, node, rest)
            except DfsError as e:
                why = str(e)
            else:
                failed = outcome.failed
                why = outcome.errors[0] if failed else ""
            missing = set(failed)
            self._pushed(node, [p for p in batch if p not in missing])
            target.took(clock.monotonic() - started_at, len(batch), bool(failed))
            if failed:
                self.errors[node] = why
                log.info("pushing %d partitions to node %d: %s", len(failed), node, why)
                pause = target.pause
                await trio.sleep(pause * self._env.random.uniform(0.5, 1.0))
                target.queue.extend(failed)
            else:
                self.errors.pop(node, None)
            target.ended()
            await self._save()

    def _pushed(self, node: int, partitions: list[int]) -> None:
        if partitions:
            self._done.setdefault(node, set()).update(partitions)
            self._dirty = True
            self.left -= len(partitions)

    # ------------------------------------------------------------------------------------ memory

    def _load(self, began: int) -> dict[int, set[int]]:
        """The stored `_done` of the push that began in epoch `began`, or {} if there is none."""
        stored = self._store.get(KEY) if began else None
        if stored is None:
            return {}
        try:
            version, *rest = unpack(stored)
            if version != FORMAT:
                return {}  # a newer version's; pushing again costs comparisons
            epoch, pushed = rest
            if epoch != began:
                return {}  # of another transition
            if any(len(bits) != BITMAP_SIZE for _, bits in pushed):
                raise ValueError("bitmaps of another size")  # noqa: TRY301 - judged below
        except (DfsError, TypeError, ValueError) as e:
            raise Corrupt(f"the record of pushed partitions is unreadable: {e}") from e
        return {node: {p for p in range(8 * len(bits)) if has(bits, p)} for node, bits in pushed}

    async def _save(self, *, now: bool = False) -> None:
        time = self._env.clock.monotonic()
        if self._dirty and (now or time >= self._saved_at + SAVE_INTERVAL):
            self._dirty = False
            self._saved_at = time
            value = pack((FORMAT, self._epoch, tuple(sorted(self.pushed.items()))))
            await self._store.batch([(KEY, value)], essential=True)

    def statistics(self) -> RebalanceStatus:
        """For status lines."""
        return {"left": self.left, "sent": self.sent, "failing": tuple(self.errors.values())}


class _PushTarget:
    """The partitions to push to one new replica, shared by the streams to it."""

    def __init__(self, node: int, queue: deque[int]) -> None:
        self.node = node
        self.queue = queue
        self.under_way = 0  # batches
        self.batch = BATCH[1]  # partitions in the next batch
        self.pause = RETRY_DELAY[0]
        self.news = trio.Event()  # set when a batch ends

    def took(self, seconds: float, size: int, failed: bool) -> None:
        """Adapt the batch size and the pause to the result of a batch of `size` partitions."""
        least, _, most = BATCH
        if failed:
            self.pause = min(2 * self.pause, RETRY_DELAY[1])
        else:
            self.pause = RETRY_DELAY[0]
        if seconds > SLOW or failed:
            self.batch = max(least, min(self.batch, size // 2))
        elif seconds < QUICK and size >= self.batch:
            self.batch = min(most, 2 * self.batch)

    def ended(self) -> None:
        self.under_way -= 1
        news = self.news
        self.news = trio.Event()
        news.set()


def beginning(current: ClusterMap) -> int:
    """Epoch in which the metadata transition began, while in its first phase; else 0."""
    if current.phase(METADATA) != 1:
        return 0
    return current.last_change(METADATA, current.changed(METADATA)[0])
