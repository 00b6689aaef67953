"""The background workers that keep a node's data equal to that of its peers; see README.md.

anti-entropy     each pair of replicas every 10 min; at once for a returned peer or a new map
hints            every 10 s, for targets that are up; 0 to 10 s after a target returns
tombstones       every hour
digests          builds missing digests at the start, and recomputes all once a week
storage-repair   at once after damage or a new map; every 3 s while partitions wait

A peer is *dirty* if this node has refused or dropped hints for it (`hints.py`). A partition *waits*
while this node must pull it before serving it (`rejoin.py`). A *table* is `REGISTERS` (KV entries)
or `BLOBS`, and `where` is (table, partition). A worker with unfinished work shortens its
`_interval`, and returns to `_usual` afterwards.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from math import inf

import trio

from dfs.base import codec
from dfs.base.hashing import PARTITIONS
from dfs.base.throttle import BandwidthLimit
from dfs.cluster.changes.lost_nodes import LostNodes
from dfs.cluster.map import METADATA, ClusterMap
from dfs.daemon.workers import Worker
from dfs.env import Env
from dfs.errors import Corrupt, DeadlineExceeded, DfsError, DiskFull, Unreachable
from dfs.metadata.digests import BLOBS, REGISTERS, TABLES, OrderedRows
from dfs.metadata.store.engine import Store
from dfs.metadata.sync import patch_repair
from dfs.metadata.sync.antientropy import members
from dfs.metadata.sync.exchange import ExchangeResult
from dfs.metadata.sync.pull import pull_partition
from dfs.metadata.sync.renewals import Loss, renew_once
from dfs.metadata.sync.repair import ROW as REBUILD
from dfs.metadata.sync.repair import rebuild, recall, remember, repair_lost
from dfs.metadata.sync.steps import CorrectDigests, Ops, Steps, WriteLocal
from dfs.metadata.sync.synchronise import TIMEOUT, Synchroniser

log = logging.getLogger(__name__)
MIB = 1 << 20
SLICE = 256  # partitions exchanged under one time stamp
EXPIRY_INTERVAL = 600.0  # seconds between attempts to hand old hints to the other replicas
JITTER = 10.0  # seconds within which a node that came back gets its hints
_FIRST_BYTE = {REGISTERS: b"r", BLOBS: b"b"}  # of the keys of each table's rows
CHECK = b"ndigestcheck"  # row: (format, when the last check ended, table, partition to go on with)
RECHECK_DELAY = 45.0  # seconds until rows that were too young to compare are compared
RETURN_LAG = 30.0  # seconds after a peer's return in which writes may still leave it out
COMPARE_GRACE = 60.0  # seconds for the first exchange with a peer, before health warns
PULL_RETRY_DELAY = 3.0  # seconds until partitions that could not be compared yet are tried again
PULL_ATTEMPTS = (10.0, TIMEOUT)  # seconds; gossip notices a dead peer during the first attempt
CONCURRENT_PULLS = 16  # of intact partitions
AFTER_ERROR = 10.0  # seconds until a repair that failed is tried again
SNAPSHOT_USES = 64  # partitions recomputed on one snapshot
ACCEPTANCES = 8  # of losses in one round: the first finds more, later ones what reads just met


class SyncWorker(Worker):
    """A worker that drives protocols and pauses between their steps."""

    def __init__(
        self, env: Env, sync: Synchroniser, interval: float, *, first: float | None = None
    ) -> None:
        super().__init__(env, interval, first=first)
        self.sync = sync

    async def _rest(self, size: int, backlog: int) -> None:
        self.did(0, size)
        await self.rest(size=size, backlog=backlog)

    async def _recompute(
        self, snapshots: _Snapshots, table: int, partition: int, *, prepared: bool = False
    ) -> int:
        """Rebuild the digests of a partition (see `rebuild`); returns how many sums were wrong."""
        damaged = self.sync.digests.damaged
        where = table, partition
        was_damaged = where in damaged
        try:
            if table == BLOBS:
                await patch_repair.remove_unreadable(self.sync, partition, self._rest)
            steps = rebuild(snapshots, *where, damaged=was_damaged, prepared=prepared)
            return await self.sync.run(steps, self._rest)
        except DfsError:
            if was_damaged:  # a correction that the store refused does not count
                damaged[where] = None
            raise


class AntiEntropyWorker(SyncWorker):
    """Runs exchanges with all nodes that share a partition, dirty and returned ones first."""

    name = "anti-entropy"

    def __init__(
        self, env: Env, sync: Synchroniser, *, interval: float = 600.0, first: float = 20.0
    ) -> None:
        """Every pair is driven from both sides, each at half the rate."""
        super().__init__(env, sync, interval, first=first)
        self._usual = interval
        self._urgent: dict[int, None] = {}  # an ordered set of the peers to visit first
        self._returned_at = -inf  # when gossip last reported a peer as alive again
        self.total = ExchangeResult()
        self._uncompared: dict[int, float] = {}  # peer -> since when a complete exchange is due

    def expect_exchanges(self, cluster: ClusterMap) -> None:
        """Note that any peer may have rows that this node lacks; see `is_behind`."""
        for peer in self.sync.antientropy.peers(cluster):
            self._uncompared.setdefault(peer, self._env.clock.monotonic())

    def is_behind(self) -> bool:
        """Whether the first exchange with a live peer is overdue, after a start or new partitions.

        This node may then lack KV entries, which no audit notices.
        """
        due = self._env.clock.monotonic() - COMPARE_GRACE
        return any(since < due and self.sync.alive(p) for p, since in self._uncompared.items())

    def returned(self, node: int) -> None:
        """Gossip says that a node is alive again: exchange with it at once, and again soon.

        Writers notice the return later than gossip does, because their circuit breakers are still
        open. The first exchange misses the blobs that they write meanwhile, and no hint has them.
        """
        self._returned_at = self._env.clock.monotonic()
        self._urgent[node] = None
        if node in self._uncompared:
            self._uncompared[node] = self._env.clock.monotonic()
        self.wake()

    def map_changed(self, old: ClusterMap, new: ClusterMap) -> None:
        """Exchange with all peers at once, as replicas may have changed."""
        me = self.sync.me
        if set(new.written_to(METADATA, me)).difference(old.written_to(METADATA, me)):
            self.expect_exchanges(new)
        if old.phase(METADATA) and not new.phase(METADATA):  # Only now can an exchange count.
            self._uncompared = dict.fromkeys(self._uncompared, self._env.clock.monotonic())
        self.wake()

    def record(self, outcome: ExchangeResult) -> None:
        """Add an exchange to this worker's statistics."""
        self.total.add(outcome)
        del self.total.errors[:-10], self.total.failed[:-10]
        self.did(outcome.pulled + outcome.pushed)

    async def run_once(self) -> int:
        """Exchange with all peers that are up, and return the number of rows moved."""
        sync = self.sync
        cluster = sync.get_map()
        peers = sync.antientropy.peers(cluster)
        first = [*sync.hints.dirty(), *self._urgent]
        self._urgent.clear()
        is_early = self._env.clock.monotonic() < self._returned_at + RETURN_LAG
        self._uncompared = {p: since for p, since in self._uncompared.items() if p in peers}
        order = [p for p in dict.fromkeys((*first, *peers)) if p in peers and sync.alive(p)]
        problems: list[str] = []
        moved = 0
        young = False  # whether an exchange has skipped rows that were too recent
        for i, peer in enumerate(order):
            name = cluster.name_of(peer)
            self.progress = f"{name} ({i + 1} of {len(order)})"
            self.fraction = i / len(order)
            try:
                outcome = await self._exchange(peer)
            except DfsError as e:
                problems.append(f"{name}: {e}")
                continue
            self.record(outcome)
            problems += [f"{name}: {e}" for e in outcome.errors[:3]]
            moved += outcome.pulled + outcome.pushed
            if outcome.fresh:
                young = True
                self._urgent[peer] = None
        # Rows that were too recent to compare are compared in a later run.
        is_incomplete = not cluster.phase(METADATA) and any(p in self._uncompared for p in order)
        again = young or is_early or is_incomplete
        self._interval = min(RECHECK_DELAY, self._usual) if again else self._usual
        done = self.total
        self.progress = f"{done.pulled} pulled, {done.pushed} pushed in total"
        if problems:
            self.last_error = "; ".join(problems[:3])
        return moved

    async def _exchange(self, peer: int) -> ExchangeResult:
        try:
            return await self._compare(peer, push=True)
        except DiskFull as e:  # A full peer can still supply the rows that this node lacks.
            if peer not in self._uncompared:
                raise
            outcome = await self._compare(peer, push=False)
            outcome.errors.append(str(e))
            return outcome

    async def _compare(self, peer: int, *, push: bool) -> ExchangeResult:
        sync = self.sync
        node = sync.antientropy
        since = sync.now()
        cluster = sync.get_map()
        outcome = ExchangeResult()
        for table in TABLES:
            differing = await sync.run(node.differing(peer, table))
            for i in range(0, len(differing), SLICE):
                part = tuple(differing[i : i + SLICE])
                steps = node.exchange(peer, sync.now(), tables=(table,), partitions=part, push=push)
                outcome.add(await sync.run(steps, self._rest))
        complete = all(sync.digests.built(table) for table in TABLES) and not outcome.errors
        # A peer skips the partitions that have changed in a map which this node does not have yet.
        if complete and not cluster.phase(METADATA) and sync.get_map().epoch == cluster.epoch:
            self._uncompared.pop(peer, None)
        if complete and push and peer in sync.hints.dirty():
            await sync.run(_write(lambda: sync.hints.cleaned(peer, since)))
        return outcome


class HintDelivery(SyncWorker):
    """Delivers hints to nodes that are up again, and old hints to the other replicas."""

    name = "hints"

    def __init__(self, env: Env, sync: Synchroniser, *, interval: float = 10.0) -> None:
        super().__init__(env, sync, interval)
        self.bandwidth = BandwidthLimit(8 * MIB, deep=64 * MIB)
        self._from: dict[int, float] = {}  # target -> when to begin
        self._expire_at = 0.0

    def returned(self, node: int) -> None:
        """Gossip says that a node is alive again: begin 0 to 10 s from now."""
        if node in self.sync.hints.waiting():
            self._from[node] = self._env.clock.monotonic() + self._env.random.uniform(0, JITTER)

    async def run_once(self) -> int:
        """Deliver the hints that wait for no down replica, and return their number."""
        async with self.sync.hints_lock:
            return await self._deliver()

    async def _deliver(self) -> int:
        sync = self.sync
        delivered = 0
        cluster = sync.get_map()
        for target in sync.hints.waiting():
            # The hints for a node that was removed or marked out go to the current replicas.
            if not sync.alive(target) and any(
                target in members(cluster, p) for p in range(PARTITIONS)
            ):
                self._from.pop(target, None)
                continue
            if self._env.clock.monotonic() < self._from.get(target, 0.0):
                continue
            try:
                delivered += await sync.run(sync.hints.deliver(target, sync.now()), self._rest)
            except DfsError as e:
                self.last_error = f"{sync.get_map().name_of(target)}: {e}"
        if sync.me in cluster.leaving:  # Its hints cannot wait for their targets.
            for target in sync.hints.waiting():
                await sync.run(sync.hints.drop(target, sync.now()), self._rest)
        if self._env.clock.monotonic() >= self._expire_at:
            self._expire_at = self._env.clock.monotonic() + EXPIRY_INTERVAL
            await sync.run(sync.hints.expire(sync.now()), self._rest)
        waiting = sync.hints.waiting()
        self.progress = f"{sync.hints.size()} bytes for {len(waiting)} nodes"
        if waiting and sync.hints.obstacle:
            self.progress += f"; {sync.hints.obstacle}"
        return delivered


class TombstonePurge(SyncWorker):
    """Purges old tombstones in the partitions whose first replica is this node."""

    name = "tombstones"

    def __init__(self, env: Env, sync: Synchroniser, *, interval: float = 3600.0) -> None:
        super().__init__(env, sync, interval)

    async def run_once(self) -> int:
        """Purge the prepared batches, prepare new ones, and return the number of rows purged."""
        sync = self.sync
        tombstones = sync.tombstones
        purged = await sync.run(tombstones.purge(sync.now()), self._rest)
        for partition in range(PARTITIONS):
            self.fraction = partition / PARTITIONS
            if not sync.digests.total(0, partition):  # Table 0 is `REGISTERS`.
                continue
            try:
                await sync.run(tombstones.prepare(partition, sync.now()), self._rest)
            except DfsError as e:
                self.last_error = f"partition {partition}: {e}"
        self.progress = f"{tombstones.purged} purged, {tombstones.prepared} prepared in total"
        return purged


class _Snapshots:
    """Reuses one store snapshot for several partitions."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._uses = 0
        self._snapshot: OrderedRows | None = None

    def __call__(self, fresh: bool) -> OrderedRows:
        self._uses += 1
        if self._snapshot is None or fresh or self._uses > SNAPSHOT_USES:
            self._snapshot = self._store.snapshot()
            self._uses = 0
        return self._snapshot

    def drop(self) -> None:
        self._snapshot = None


class DigestCheck(SyncWorker):
    """Recomputes digests from the data: once for tables that have none, then every week."""

    name = "digests"

    def __init__(
        self, env: Env, sync: Synchroniser, *, interval: float = 3600.0, every: float = 7 * 86400.0
    ) -> None:
        """A check is due after `every` seconds. Its position survives a restart."""
        super().__init__(env, sync, interval, first=0.0)
        self._every = int(every * 1e6)
        self._finished = 0  # wall time in us at which the last check ended; 0 before the first run
        # An interrupted check resumes at this table and partition.
        self._table = 0
        self._next = 0
        if (raw := sync.store.get(CHECK)) is not None:
            form, self._finished, self._table, self._next = codec.unpack(raw)
            if form != 1:
                raise Corrupt(f"the state of the check of digests has format {form}: upgrade dfs")

    async def run_once(self) -> int:
        """Check the digests that are due, and return the number of wrong buckets."""
        sync = self.sync
        found = 0
        for table in TABLES:
            if not sync.digests.built(table):
                if sync.store.scan(_FIRST_BYTE[table], b"", 1):
                    found += await self._check(table, 0)
                await sync.run(_write(sync.digests.mark_built(table)))
        if not self._finished:  # what was built just now needs no check
            self._finished = sync.now()
            await self._save()
        if sync.now() - self._finished > self._every:
            for table in TABLES[self._table :]:
                found += await self._check(table, self._next)
                self._table = table + 1
                self._next = 0
            self._finished = sync.now()
            self._table = 0
            await self._save()
            await patch_repair.drop_orphans(sync, self._rest)
        drift = sync.digests.drift
        self.progress = f"{drift} sums found wrong since the start"
        if drift:
            self.last_error = (
                f"{drift} digests did not match their rows and were corrected: a defect, please "
                "report it with the node's log"
            )
            log.error("%s", self.last_error)
        return found

    async def _check(self, table: int, first: int) -> int:
        sync = self.sync
        snapshots = _Snapshots(sync.store)
        found = 0
        for partition in range(first, PARTITIONS):
            self.fraction = partition / PARTITIONS
            try:
                found += await self._recompute(snapshots, table, partition)
            except Corrupt as e:
                self.last_error = f"partition {partition}: {e}"
            if partition % SNAPSHOT_USES == 0:
                await trio.lowlevel.checkpoint()
                if sync.digests.built(table):
                    self._table = table
                    self._next = partition
                    await self._save()
        return found

    async def _save(self) -> None:
        state = codec.pack((1, self._finished, self._table, self._next))
        await self.sync.run(_write([(CHECK, state)]))


class StorageRepair(SyncWorker):
    """Repairs what the store lost, and pulls the partitions that wait."""

    name = "storage-repair"

    def __init__(
        self,
        env: Env,
        sync: Synchroniser,
        lost_registers: Callable[[], Steps[None]],
        *,
        interval: float = 60.0,
        on_rebuilt: Callable[[], None] = lambda: None,
    ) -> None:
        """`lost_registers` switches the node to a new KV actor.

        `on_rebuilt` is called when new digests show lost blobs, which only anti-entropy fetches.
        """
        super().__init__(env, sync, interval, first=1.0)
        self._usual = interval
        self._lost_registers = lost_registers
        self._on_rebuilt = on_rebuilt
        self._silence = LostNodes()
        recall(sync.store, sync.digests)
        sync.store.on_damage(self._damage)

    def _damage(self, _first: bytes, _end: bytes, _table: str) -> None:
        """Start a repair at once, because readers have one replica fewer until it is done."""
        self.wake()

    def map_changed(self, _old: ClusterMap, _new: ClusterMap) -> None:
        """Pull at once, because the new map may have marked partitions as waiting."""
        self.wake()

    async def run_once(self) -> int:
        """Repair losses, rebuild digests and pull. Return the number of completed partitions."""
        sync = self.sync
        self._interval = min(AFTER_ERROR, self._usual)
        try:
            await sync.settle_marks()
            await self._accept()
            rebuilt = await self._rebuild()
            if sync.uncleared():  # After a failure, only another write resumes the clearing.
                await sync.run(_write(()))
            done = await self._pull()
        finally:
            left = len(sync.pull_first.partitions())
            self.progress = (
                f"{left} partitions are waiting for their other replicas" if left else ""
            )
        if left:  # while they wait they are a copy less for every reader
            self._interval = min(PULL_RETRY_DELAY, self._usual)
        elif rebuilt:
            self._interval = self._usual
        return done

    async def _accept(self) -> None:
        """Accept the store's losses, so that the rows can be fetched from peers.

        The first acceptance reads the damaged tables completely and may find more losses. Nothing
        can be rebuilt until those are accepted too.
        """
        sync = self.sync
        for _ in range(ACCEPTANCES):
            losses = sync.store.lost()
            if not losses:
                break
            patch_repair.note_losses(sync, losses)
            steps = repair_lost(
                sync.antientropy,
                sync.pull_first,
                losses,
                lost_registers=partial(self._renew, losses),
            )
            await sync.run(steps)

    async def _rebuild(self) -> bool:
        """Rebuild all damaged digests, including earlier failures. Return whether none is left.

        One bad block can hold the sums of all partitions. Each rebuild needs a snapshot taken after
        its preparation. A snapshot copies the memtable, so many rebuilds share one.
        """
        sync = self.sync
        damaged = sorted(sync.digests.damaged)
        for i in range(0, len(damaged), SNAPSHOT_USES):
            self.fraction = i / len(damaged)
            prepared = [
                where
                for where in damaged[i : i + SNAPSHOT_USES]
                if await self._rebuilt(where[1], sync.run(_prepare(*where)))
            ]
            snapshots = _Snapshots(sync.store)
            for where in prepared:
                steps = self._recompute(snapshots, *where, prepared=True)
                await self._rebuilt(where[1], steps)
        ops = remember(sync.digests)
        if sync.store.get(REBUILD) != ops[0][1]:  # The stored list of damage is out of date.
            await sync.run(_write(ops))
        if any(where not in sync.digests.damaged for where in damaged):
            self._on_rebuilt()
        return not sync.digests.damaged

    async def _rebuilt(self, partition: int, work: Awaitable[object]) -> bool:
        """Run one part of a rebuild, and return whether it succeeded; other parts continue."""
        try:
            await work
        except DfsError as e:
            self.last_error = f"partition {partition}: {e}"
            return False
        return True

    def _ready(self) -> list[int]:
        """The waiting partitions without damaged digests or old rows, which may falsely match."""
        sync = self.sync
        unfit = sync.uncleared() | {p for table, p in sync.digests.damaged if table == REGISTERS}
        return [p for p in sync.pull_first.partitions() if p not in unfit]

    async def _pull(self) -> int:
        """Compare the waiting partitions with their peers, and release those that are complete."""
        sync = self.sync
        cluster = sync.get_map()
        # `away` are the nodes that are down, and `gone` those that were removed while unresponsive.
        away = {n.number for n in cluster.nodes if n.number != sync.me and not sync.alive(n.number)}
        now = self._env.clock.monotonic()
        self._silence.note(away, now)
        gone = self._silence.lost(cluster, METADATA, now)
        # A partition that only had to clear its old rows must not wait for a replica that is down.
        stalled = (p for p in self._ready() if away.intersection(members(cluster, p)))
        if cleared := [p for p in stalled if not sync.pull_first.needs_pull(p)]:
            await sync.run(_write(sync.pull_first.finish(cleared)))
        done = len(cleared) + await self._finish_equal(away, gone)
        waiting = self._ready()
        problems = [
            f"{cluster.node(n).name} was removed while unresponsive: data that only this node had"
            " is lost"
            for n in gone
        ]
        intact = [p for p in waiting if sync.pull_first.is_intact(p)]
        damaged = [p for p in waiting if not sync.pull_first.is_intact(p)]
        results: list[bool] = []

        async def pull_each(partitions: Iterable[int]) -> None:
            for partition in partitions:
                self.fraction = len(results) / len(waiting)
                results.append(await self._pull_one(partition, problems, away, gone))

        # An intact partition costs round trips and a sync, but little data. There can be thousands,
        # and their keys have no quorum meanwhile if another replica is down.
        if intact:
            queue = iter(intact)
            async with trio.open_nursery() as nursery:
                for _ in range(CONCURRENT_PULLS):
                    nursery.start_soon(pull_each, queue)
        await pull_each(damaged)
        if problems:
            self.last_error = "; ".join(problems[:3])
        return done + sum(results)

    async def _pull_one(
        self, partition: int, problems: list[str], away: set[int], gone: set[int]
    ) -> bool:
        """Run `pull_partition`, and return whether the partition was released."""
        sync = self.sync
        try:
            steps = pull_partition(sync.antientropy, partition, sync.now(), problems, away, gone)
            if not await sync.run(steps, self._rest, attempts=PULL_ATTEMPTS):
                return False
            sync.pull_first.finish([partition])
            await sync.run(_write(sync.pull_first.ops))  # Other pulls may finish before its turn.
        except DfsError as e:  # of this partition; the others may fare better
            problems.append(f"partition {partition}: {e}")
            return False
        return True

    def returned(self, _node: int) -> None:
        """Retry the waiting partitions, because a replica is up again."""
        if self.sync.pull_first.partitions():
            self.wake()

    async def _finish_equal(self, away: set[int], gone: set[int]) -> int:
        """Release the waiting partitions that are equal on all replicas, with a few calls per peer.

        This is the usual case for a returning node that has missed nothing.
        """
        sync = self.sync
        waiting = self._ready()
        if not waiting or not sync.digests.built(REGISTERS):
            return 0
        cluster = sync.get_map()
        replicas = {p: members(cluster, p) for p in waiting}
        equal: dict[int, list[int]] = {p: [] for p in waiting}  # the peers with the same digest
        # Only replicas are asked for a partition, and a node that regains one starts empty.
        foreign = [p for p in waiting if sync.me not in replicas[p]]
        for peer in sorted({x for row in replicas.values() for x in row} - {sync.me} - away):
            shared = [p for p in waiting if peer in replicas[p] and sync.me in replicas[p]]
            try:
                steps = sync.antientropy.differing(peer, REGISTERS, shared)
                differing = set(await sync.run(steps, attempts=PULL_ATTEMPTS))
                same = [p for p in shared if p not in differing]
                confirming = sync.antientropy.confirm_compared(peer, same, cluster.epoch)
                await sync.run(confirming, attempts=PULL_ATTEMPTS)
            except DfsError as e:
                if isinstance(e, (Unreachable, DeadlineExceeded)):
                    away.add(peer)
                self.last_error = f"{cluster.name_of(peer)}: {e}"
                continue
            for p in same:
                equal[p].append(peer)
        changed = sync.get_map()
        done = foreign + [
            p
            for p in waiting
            if sync.me in replicas[p]
            and {sync.me, *equal[p], *gone}.issuperset(replicas[p])
            and changed.last_change(METADATA, p) == cluster.last_change(METADATA, p)
        ]
        if done:
            await sync.run(_write(sync.pull_first.finish(done)))
        return len(done)

    def _renew(self, losses: Sequence[Loss]) -> Steps[None]:
        yield from renew_once(self.sync.store, losses, self._lost_registers)


def _prepare(table: int, partition: int) -> Steps[None]:
    """Make the lost sums of a partition readable, so that a rebuild can correct them."""
    yield CorrectDigests(table, partition, None)


def _write(ops: Ops | Callable[[], Ops]) -> Steps[None]:
    yield WriteLocal(ops)


def workers(
    env: Env, sync: Synchroniser, lost_registers: Callable[[], Steps[None]]
) -> tuple[AntiEntropyWorker, HintDelivery, TombstonePurge, DigestCheck, StorageRepair]:
    """Create all workers of this module."""
    anti_entropy = AntiEntropyWorker(env, sync)
    return (
        anti_entropy,
        HintDelivery(env, sync),
        TombstonePurge(env, sync),
        DigestCheck(env, sync),
        StorageRepair(env, sync, lost_registers, on_rebuilt=anti_entropy.wake),
    )
