"""One GC cycle; README.md has the protocol and explains why it is safe.

The cycle runs in its own process, as an ordinary client of the cluster. Chunkservers and metadata
nodes check each deletion themselves.

These terms recur:

- A *family* is a volume and its clones, which share data. Their common `salt` identifies it.
- To *mark* a volume is to append a MARK entry to its journal, and get the tree at that entry.
- A *head* is the root of a volume's newest tree. The root b"" is the empty tree.
- A `kind` is `table.CHUNK` or `table.NODE` (a tree node). It also selects the type of server.
- A server is *ready* if it has acknowledged this cycle and knew the previous one.
- A server's *cursor* is the position in its list of new objects. With b"", all are listed again.
- A *note* is a named integer that `RefCounts` keeps between cycles. A missing note reads as 0.
- `report.round` is the cycle's number, and `report.need` says that a disk is short of space.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import trio

from dfs.base.disk_limits import DiskLevel
from dfs.base.gc_epochs import gc_epoch_of
from dfs.base.hashing import partition_of
from dfs.base.ids import SYSTEM_VOLUME, scheme_of, stored_ids, whole_id
from dfs.client import states
from dfs.client.connect import Cluster
from dfs.client.registry import CREATED, ROOT, Registry, VolumeInfo
from dfs.client.session.requests.checkpoints import (
    ForcedCheckpoint,
    force_checkpoint,
)
from dfs.client.session.session import Session, open_session
from dfs.client.states import State
from dfs.client.volumes.links import is_mirror
from dfs.cluster import chunk_replicas, stand_ins
from dfs.cluster.map import ClusterNode
from dfs.env import Priority
from dfs.errors import DfsError, UnknownMethod, VolumeDeleted, VolumeNotFound
from dfs.metadata.gc import accounts, dead_pages, deleted_volumes, orphans
from dfs.metadata.gc import refcounts as table
from dfs.metadata.gc.bookkeeping import VolumeTrees
from dfs.metadata.gc.budget import PhaseBudget
from dfs.metadata.gc.counting import RootCounter, Unreadable
from dfs.metadata.gc.disk_survey import ROLES, DiskSurvey, GcDisk
from dfs.metadata.gc.history import HistoryUpkeep, ReadVolumes
from dfs.metadata.gc.history_limits import ACCOUNTING, HistoryLimits
from dfs.metadata.gc.quotas import QuotaEnforcer, writable
from dfs.metadata.gc.refcounts import AT_REPLICAS, Garbage, RefCounts
from dfs.metadata.gc.report import GcReport
from dfs.metadata.gc.retentionclock import CycleTime
from dfs.metadata.gc.skipping import skip_to_cycle
from dfs.rpc import calls
from dfs.volume.entries import BARRIER, NEXT
from dfs.volume.records.session_kinds import WorkerName
from dfs.volume.watching import KEPT_FOR_WATCHES
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import blob_rpc, chunk_rpc, gc_rpc, watch_rpc

log = logging.getLogger(__name__)

ANNOUNCE_TIMEOUT = 5.0  # seconds for a daemon to acknowledge a new cycle
CHECKPOINT_TIMEOUT = 600.0  # seconds for a volume's checkpoint up to its MARK
ANSWER = 30.0  # seconds for any reply from its replicas
VOLUMES = 16  # asked at once
PAGE = 1000  # names in one request
REQUEST = 30.0  # seconds for one
DAY = 24 * 3600 * 10**9  # grace period in ns of never referenced objects, unless space is low
SPREAD = 60.0  # seconds that rate-limited deletion may take in one cycle
MAX_SCALE = 32  # times the usual time limits, while trees change faster than they are counted

# Notes
USERS = "volumes that users may write"
SCALE = "scale of the time limits"  # 0 acts as 1, so a single overrun changes no limit
BEHIND = "garbage is left over"  # by the last cycle, for lack of time
BUILT = "the first count is complete"
TOOK = "seconds of the last cycle"

# Values of `GcReport.unfinished`
COUNTING = "counting references"
RELEASING = "releasing removed trees"
MEASURING = "checking quotas"
LISTING = "checking the objects on servers"
DELETING = "deleting garbage"

_ARRIVED = {table.CHUNK: chunk_rpc.ARRIVED, table.NODE: blob_rpc.ARRIVED}


class GcServer(NamedTuple):
    """A metadata node or chunkserver, as `RefCounts` identifies it."""

    kind: int
    number: int


class GcRoots(NamedTuple):
    """The trees that are retained."""

    named: dict[bytes, bytes]  # root -> family of its volume: its salt
    heads: dict[bytes, tuple[bytes, bytes]]  # volume -> newest root, and the one before
    volumes: Sequence[VolumeTrees] = ()


class GcCycle:
    """Runs one GC cycle on `counts`. Each cycle needs a new instance."""

    KNOWN = 1  # a server may delete only if it knew the cycle this many before the current one
    JUDGED = 2  # new objects are checked up to the cycle this many before the current one
    SPARED = 1  # objects that were put or touched in this many previous cycles are spared

    def __init__(
        self,
        cluster: Cluster,
        counts: RefCounts,
        *,
        urgent: bool = False,
        dry: bool = False,
        rate: float = 0.0,
        retention_time: int | None = None,
        time: CycleTime | None = None,
        paused_since: Callable[[], Awaitable[int]] | None = None,
    ) -> None:
        """Set the options of the cycle.

        `urgent` deletes all garbage at once, but no history. `dry` only counts garbage. `rate`
        limits the deletions per second unless space is low; what remains after a minute waits for
        the next cycle. `retention_time` is the time in ns for expiry, and `time` dates the restore
        points. Both default to the local wall clock. `paused_since` returns the start of the
        operator's pause, or 0.
        """
        self._cluster = cluster
        self._counts = counts
        self._clock = cluster.clock
        self._retention_time = retention_time
        self._time = time
        self._urgent = urgent
        self.report = GcReport(rate=rate)
        self._blocked: set[bytes] = set()  # volume families whose references are incomplete
        self._dry = dry
        self._read_pause = paused_since
        self._paused_since = 0  # Restore points up to this date do not expire.
        self._asked: set[bytes] = set()  # volumes that were to be marked
        self._waits = False  # this cycle deletes nothing
        self._answered: set[GcDisk] = set()  # the daemons that have acknowledged this cycle
        self._survey = DiskSurvey(cluster, counts, self._call)
        self._limits = HistoryLimits(cluster, counts, self.report, self._survey)
        self._needs_space = False  # A disk has reached a level, or is about to.
        self._may_keep_trees = True  # No metadata disk has passed its second level.
        self._kept_for_watches = 0  # tree nodes
        self._latest_cycle = 0  # of the volumes and daemons that are ahead of this cycle

    async def run(self) -> GcReport:
        """Run the cycle. Raises `DfsError` if it cannot begin with a unique number."""
        report = self.report
        clock = self._clock
        report.began, started = clock.time_ns(), clock.monotonic()
        system_mark = await force_checkpoint(
            self._cluster, SYSTEM_VOLUME, NEXT, deadline=CHECKPOINT_TIMEOUT
        )
        report.round = number = system_mark.gc_cycle
        if self._counts.note("round") != number - 1:
            self._counts.forget_cursors()  # another collector ran in between
            self._hold(
                "this is the first GC cycle on this node: it counts references and deletes nothing"
                " yet"
            )
        if number == 1:  # clients that wrote before the first cycle cannot detect deletions
            self._hold(
                "this is the cluster's first GC cycle: it counts references and deletes nothing yet"
            )
        ready = await self._announce(number)
        await self._survey.sample(self._answered, self._counts.note(TOOK))
        self._needs_space = report.need or self._survey.is_tight
        async with open_session(
            self._cluster, SYSTEM_VOLUME, name=WorkerName.COLLECTOR, deadline=ANNOUNCE_TIMEOUT
        ) as session:
            registry = Registry(self._cluster, session)
            volumes = await registry.list()
            snapshot_roots = await self._listed(session, volumes)
            marks = await self._mark_all(volumes, number)
            await self._check_pause()
            if not report.paused:
                await self._purge(volumes, marks)
            upkeep = HistoryUpkeep(
                session, report, self._expiry_time(), self._time, self._paused_since
            )
            await upkeep.run(volumes, marks, ReadVolumes(self._cluster, self._counts))
            # A client that got a tree before its volume was marked has registered it by now, or
            # must ask again (`dfs.client.snapshots`).
            await force_checkpoint(
                self._cluster, SYSTEM_VOLUME, BARRIER, deadline=CHECKPOINT_TIMEOUT
            )
            volumes = await registry.list()
            late = [info for info in volumes if info.volume_id not in self._asked]
            marks |= await self._mark_all(late, number)
            roots = await self._roots(session, volumes, marks, system_mark)
            # A clone or rollback may have used one of these trees since the marks.
            roots.named.update(snapshot_roots)
            if not self._dry:
                report.forgotten = await deleted_volumes.forget(self._cluster, registry)
        earlier_heads = self._counts.heads()
        await self._count(roots)
        if COUNTING not in report.unfinished:
            await self._limits.count(roots.volumes, self._blocked, self._budget())
        families = self._counts.families()
        due = dead_pages.candidates(
            volumes, roots.heads, earlier_heads, families, self._counts.tree_bytes, number
        )
        if due and not self._dry:
            await dead_pages.request_cleaning(self._cluster, due)
        await self._enforce_user_limits(volumes, marks, roots)
        if not self._waits:
            await self._check_new_objects(ready, number)
        if not self._waits and not self._dry:
            await self._sweep(ready, number)
            await self._check_pause()  # History expires early only after a sweep.
            report.swept = not report.paused
        self._counts.put_note("round", number)
        behind = not {COUNTING, RELEASING, DELETING}.isdisjoint(report.unfinished)
        self._counts.put_note(BEHIND, behind)
        if ACCOUNTING in report.unfinished:
            self._raise_time_limits()
        elif not behind:
            self._counts.put_note(SCALE, self._counts.note(SCALE) // 2)
        is_new = not self._counts.note(BUILT)  # The growth of this database must expire nothing.
        if is_new or self._needs_space or report.deleted_bytes:
            await self._survey.sample(self._answered, self._counts.note(TOOK), afresh=is_new)
        if {COUNTING, ACCOUNTING}.isdisjoint(report.unfinished):
            self._counts.put_note(BUILT, 1)
        await self._limits.enforce(self._expiry_time(), garbage_is_left=behind)
        report.totals = self._counts.totals()
        report.totals["waiting"] -= self._kept_for_watches  # No writer should wait for these.
        if self._latest_cycle:
            await self._skip_to(self._latest_cycle)
        report.took = clock.monotonic() - started
        self._counts.put_note(TOOK, round(report.took))
        return report

    async def _skip_to(self, number: int) -> None:
        if await skip_to_cycle(self._cluster, number):
            # A volume that is ahead accepts no chunks until the chunkservers know its cycle.
            await self._announce(number)

    async def _check_pause(self) -> None:
        """Make the rest of the cycle a dry one if the operator has paused the collection."""
        if self._read_pause is not None and (since := await self._read_pause()):
            self._paused_since = since
            self._dry = True
            self.report.paused = True

    def _raise_time_limits(self) -> None:
        self._counts.put_note(SCALE, min(2 * self._counts.note(SCALE) or 1, MAX_SCALE))

    def _budget(self) -> PhaseBudget:
        return PhaseBudget(self._clock.monotonic, self._counts.note(SCALE) or 1)

    def _expiry_time(self) -> int:
        return self._clock.time_ns() if self._retention_time is None else self._retention_time

    def _hold(self, why: str, family: bytes | None = None) -> None:
        """Block deletion for one family of volumes, or for all, and report why."""
        log.info("GC cycle %d: %s", self.report.round, why)
        self.report.held_up.append(why)
        if family is None:
            self._waits = True
        else:
            self._blocked.add(family)

    # ---------------------------------------------------------------------------- cycles and marks

    async def _announce(self, number: int) -> set[GcServer]:
        """Announce the cycle to all daemons, and return those that knew the previous one."""
        ready: set[GcServer] = set()

        async def announce_to(kind: int, node: ClusterNode) -> None:
            name = f"{ROLES[kind]} daemon of {node.name}"
            send = partial(self._call, kind, node.number, gc_rpc.ROUND, timeout=ANNOUNCE_TIMEOUT)
            try:
                reply = await send(gc_rpc.GcRoundRequest(round=number))
                if not reply.previous_cycle:  # The daemon is new, or knows a later cycle.
                    known = (await send(gc_rpc.GcRoundRequest(round=0))).previous_cycle
                    if known > number:
                        self.report.held_up.append(f"the {name} is at the later GC cycle {known}")
                        self._latest_cycle = max(self._latest_cycle, known)
            except UnknownMethod:
                self._hold(f"the {name} runs a version without garbage collection: upgrade it")
            except DfsError as e:  # it deletes nothing, and is checked again when it returns
                self.report.held_up.append(f"the {name} is skipped: {e}")
                self._counts.put_cursor(kind, node.number, b"")
            else:
                if reply.level:
                    self.report.need = True
                self._answered.add(GcDisk(kind, node.number))
                if kind == table.NODE and reply.level >= DiskLevel.BACKFILL:
                    self._may_keep_trees = False
                self.report.level = max(self.report.level, reply.level)
                if reply.previous_cycle >= number - self.KNOWN:
                    ready.add(GcServer(kind, node.number))

        async with trio.open_nursery() as nursery:
            for node in self._cluster.get_map().nodes:
                if node.metadata_addr:
                    nursery.start_soon(announce_to, table.NODE, node)
                if node.chunk_addr:
                    nursery.start_soon(announce_to, table.CHUNK, node)
        return ready

    async def _mark_all(
        self, volumes: Sequence[VolumeInfo], number: int
    ) -> dict[bytes, ForcedCheckpoint]:
        marks: dict[bytes, ForcedCheckpoint] = {}
        slots = trio.Semaphore(VOLUMES)

        async def one(info: VolumeInfo) -> None:
            self._asked.add(info.volume_id)
            async with slots:
                try:
                    found = await force_checkpoint(
                        self._cluster,
                        info.volume_id,
                        number,
                        deadline=CHECKPOINT_TIMEOUT,
                        patience=ANSWER,
                    )
                except VolumeNotFound, VolumeDeleted:
                    return  # its creation did not come to a journal, or that is forgotten
                except DfsError as e:
                    self._hold(f"volume {info.name}: {e}", info.params.get("salt", b""))
                    return
            if found.gc_cycle > number:
                # The leader marks no earlier cycle, so this tree may lack the latest commits.
                why = f"its leader is at GC cycle {found.gc_cycle}, which is ahead of {number}"
                self._hold(f"volume {info.name}: {why}", info.params.get("salt", b""))
                self._latest_cycle = max(self._latest_cycle, found.gc_cycle)
                return
            marks[info.volume_id] = found
            older = [
                name or "a session without a name" for name, reports in found.writers if not reports
            ]
            if older:
                self._hold(
                    f"volume {info.name} is open in clients of an older version"
                    f" ({', '.join(older[:3])}): nothing is deleted until they exit"
                )

        async with trio.open_nursery() as nursery:
            for info in volumes:
                nursery.start_soon(one, info)
        self.report.volumes += len(volumes)
        return marks

    async def _purge(
        self, volumes: Sequence[VolumeInfo], marks: dict[bytes, ForcedCheckpoint]
    ) -> None:
        """Purge the orphans of dead clients in volumes that have no writer."""
        for info in volumes:
            found = marks.get(info.volume_id)
            if found is None or found.writers or info.state != CREATED:
                continue  # what arrives in a volume that is received must stay as it was sent
            if is_mirror(info.volume_id, info.params):
                continue
            note = f"{table.NO_ORPHANS}{info.volume_id.hex()}"
            tree = int.from_bytes(found.root[:7])  # Seven bytes of the hash fit into a note.
            if self._counts.note(note) == tree:
                continue
            try:
                if inos := await orphans.left_in(self._cluster, found.root):
                    self.report.purged += await orphans.purge(self._cluster, info, inos)
                else:
                    self._counts.put_note(note, tree)
            except DfsError as e:
                self.report.held_up.append(f"deleted files of volume {info.name}: {e}")

    # ------------------------------------------------------------------------- what is kept

    async def _listed(self, session: Session, volumes: Sequence[VolumeInfo]) -> dict[bytes, bytes]:
        """The roots of snapshots and of the origins of clones: root -> family."""
        found: dict[bytes, bytes] = {}
        for info in volumes:
            family = info.params.get("salt", b"")
            kept = await session.read(partial(states.named_trees, volume_id=info.volume_id))
            roots = (info.params.get(ROOT, b""), *(state.root for state in kept))
            found.update((root, family) for root in roots if root)
        return found

    async def _roots(
        self,
        session: Session,
        volumes: Sequence[VolumeInfo],
        marks: dict[bytes, ForcedCheckpoint],
        own: ForcedCheckpoint,
    ) -> GcRoots:
        """All retained roots, according to the current state of the system volume."""
        before = self._counts.heads()
        heads: dict[bytes, tuple[bytes, bytes]] = {}
        roots: dict[bytes, bytes] = {}
        trees: list[VolumeTrees] = []

        def add(volume: bytes, family: bytes, root: bytes) -> None:
            last, older = before.get(volume, (b"", b""))
            heads[volume] = (root, last) if root != last else (root, older)
            # Clients may still read the previous tree, so it is kept unless space is low.
            keep = (root,) if self._needs_space else (root, last)
            roots.update((r, family) for r in keep if r)

        add(SYSTEM_VOLUME, SYSTEM_VOLUME, own.root)
        for info in volumes:
            family = info.params.get("salt", b"")
            found = marks.get(info.volume_id)
            if found is not None:
                add(info.volume_id, family, found.root)
            elif info.volume_id in before:  # it does not answer now
                last, older = heads[info.volume_id] = before[info.volume_id]
                roots.update((r, family) for r in (last, older) if r)
            elif base := info.params.get("root", b""):  # a clone that has only begun
                roots[base] = family
            history = await session.read(partial(states.history, volume_id=info.volume_id))
            named = await session.read(partial(states.named_trees, volume_id=info.volume_id))
            roots.update((state.root, family) for state in (*history, *named) if state.root)
            seq, root = (0, b"") if found is None else (found.seq, found.root)
            trees.append(VolumeTrees(info, State(seq, self._expiry_time(), root), history, named))
        return GcRoots(roots, heads, trees)

    async def _count(self, roots: GcRoots) -> None:
        try:
            await self._recount(roots)
        except Unreadable as e:  # the references of a removed tree are unknown
            self._hold(f"{e}: all references are recounted, and nothing is deleted yet")
            self._counts.reset()
            await self._recount(roots)

    async def _recount(self, roots: GcRoots) -> None:
        """Add new roots before removing old ones, so that shared nodes stay live."""

        async def fetch(names: Sequence[bytes]) -> dict[bytes, bytes]:
            return await self._cluster.blobs.get_many(names, timeout=REQUEST)

        counts = self._counts
        report = self.report
        tally = RootCounter(counts, fetch)
        with counts.transaction():
            if await self._add_roots(tally, roots):
                for root, family in counts.roots().items():
                    if root not in roots.named and family not in self._blocked:
                        tally.begin_release(root, family)
                if not await tally.release(self._budget()):
                    report.unfinished.append(RELEASING)
            else:
                self._await_count()
            for root, family in counts.queued_roots(table.COUNT).items():
                if error := tally.unreadable.get(root):
                    self._hold(f"{error}: nothing of its volumes is collected", family)
            counts.put_heads(roots.heads)
        report.read += tally.read
        report.read_bytes += tally.read_bytes

    async def _add_roots(self, tally: RootCounter, roots: GcRoots) -> bool:
        """Finish the count of earlier cycles, then count the new roots. Return whether all is done.

        Deletion needs a cycle that counts all its new roots, so repeated failures raise the limit.
        """
        counts = self._counts
        budget = self._budget()
        obsolete = counts.queued_roots(table.COUNT).keys() - roots.named.keys()
        # These come from an earlier cycle on this node, so another collector may have deleted them.
        obsolete |= {previous for _, previous in roots.heads.values()}
        obsolete |= {root for root, family in roots.named.items() if family in self._blocked}
        if not await tally.count(budget, obsolete):
            return False
        for root in sorted(roots.named.keys() - counts.roots().keys()):
            tally.begin_count(root, roots.named[root])
        if await tally.count(budget, obsolete):
            return True
        self._raise_time_limits()
        return False

    def _await_count(self) -> None:
        self.report.unfinished.append(COUNTING)
        self._hold(
            f"references are still being counted ({self._counts.totals()['nodes']} tree nodes so"
            " far): nothing is deleted until the count is complete"
        )

    async def _enforce_user_limits(
        self, volumes: Sequence[VolumeInfo], marks: dict[bytes, ForcedCheckpoint], roots: GcRoots
    ) -> None:
        try:
            users = await writable(self._cluster)
        except DfsError as e:
            self.report.held_up.append(f"cannot read the users' grants: {e}")
            return
        if not users and not self._counts.note(USERS):
            return
        # one more check follows after the last user is gone
        self._counts.put_note(USERS, len(users))

        async def ask(
            number: int, request: chunk_rpc.ChunkAccountsRequest
        ) -> accounts.AccountsPage:
            reply = await self._call(table.CHUNK, number, chunk_rpc.ACCOUNTS, request)
            return reply.at, reply.chunks

        servers = [node.number for node in self._cluster.get_map().nodes if node.chunk_addr]
        counting = COUNTING in self.report.unfinished
        believe = counting or bool(self._blocked)
        failed = await accounts.settle(self._counts, servers, ask, believe=believe)
        self.report.held_up += [f"accounts at node {number}: {e}" for number, e in failed.items()]
        quotas = QuotaEnforcer(self._cluster, self._counts, volumes, roots.named, users)
        ready = [info.volume_id for info in volumes if info.state == CREATED and not counting]
        closed = await quotas.check({v: marks[v].root for v in ready if v in marks}, self._budget())
        self.report.closed = [*closed.values()]
        self.report.held_up += quotas.errors
        if quotas.unfinished:
            self.report.unfinished.append(MEASURING)

    # ------------------------------------------------------------------------- what goes

    async def _check_new_objects(self, ready: set[GcServer], number: int) -> None:
        """Check each server's new objects, up to two cycles ago, for references.

        The servers take turns, so that the full listing of a restarted one delays no other.
        """
        budget = self._budget()
        turns = deque([s for s in sorted(ready) if await self._check_page(s, number)])
        while turns and not budget.spent:
            if await self._check_page(server := turns.popleft(), number):
                turns.append(server)
            budget.step()
        if turns:
            self.report.unfinished.append(LISTING)

    async def _check_page(self, server: GcServer, number: int) -> bool:
        """Check about `PAGE` of a server's new objects, and return whether it may have more."""
        method = _ARRIVED[server.kind]
        checked = 0
        while checked < PAGE:
            request = blob_rpc.ArrivedRequest(
                cursor=self._counts.cursor(*server), round=max(0, number - self.JUDGED), limit=PAGE
            )
            try:
                reply = await self._call(server.kind, server.number, method, request)
            except DfsError as e:
                self.report.held_up.append(f"arrivals at node {server.number}: {e}")
                return False
            with self._counts.transaction():
                self._note(server, reply.objects)
                self._counts.put_cursor(*server, reply.cursor)
            if not reply.objects:
                return False
            checked += len(reply.objects)
        return True

    def _note(self, server: GcServer, found: Sequence[tuple[bytes, int]]) -> None:
        """Record the unreferenced ones among a server's new objects as garbage.

        A dead stripe is one row, even if only one fragment was found. Its fragments thus become due
        together, and no server rebuilds one from siblings whose day of grace began later. The row
        stays while any fragment is too recent.
        """
        kind, number = server
        named = self._counts.referenced(kind, [name for name, _ in found])
        now = self._expiry_time()

        def garbage(name: bytes, size: int) -> Garbage:
            if number not in self._locations(kind, name):
                return Garbage(kind, name, number, b"", now, size)
            # A stripe is one row, because servers would rebuild fragments that go one by one.
            if scheme := scheme_of(name):
                name = whole_id(name)
                size = size * scheme.k
            return Garbage(kind, name, AT_REPLICAS, b"", now, size)

        self._counts.add_garbage(garbage(name, n) for name, n in found if name not in named)
        if kind == table.NODE:  # A new tree may have used such a node again.
            self._counts.date_released_nodes((name for name, _ in found if name not in named), 0)
        self.report.judged += len(found)

    async def _sweep(self, ready: set[GcServer], number: int) -> None:
        """Delete the garbage that is due, except what a server reports as recently used."""
        report = self.report
        rate = 0.0 if self._urgent or self._needs_space else report.rate  # 0 means no limit.
        page_size = min(PAGE, max(1, int(rate))) if rate else PAGE
        until = self._clock.monotonic() + SPREAD
        budget = self._budget()
        kinds = (table.CHUNK, table.NODE)
        first_kind, name, place = self._counts.sweep_position()
        for kind in kinds[kinds.index(first_kind) :]:
            after = (name, place) if kind == first_kind else (b"", AT_REPLICAS)
            watched = kind == table.NODE and await self._is_watched(ready)
            while page := self._counts.garbage(kind, after, page_size):
                if budget.spent and (not rate or self._clock.monotonic() > until):
                    self._counts.put_sweep_position((kind, *after))
                    report.unfinished.append(DELETING)
                    return
                budget.step()
                after = page[-1].id, page[-1].place
                named = self._counts.referenced(kind, [row.id for row in page])
                due = [row for row in page if row.id not in named and self._due(row)]
                due = self._unneeded_by_watches(due) if watched else due
                if due:  # A pause must not wait for the end of a long sweep.
                    await self._check_pause()
                if report.paused:
                    return
                stayed = await self._delete(kind, due, ready, number)
                gone = [row for row in due if row.id not in stayed]
                with self._counts.transaction():
                    self._counts.remove_garbage([*gone, *(row for row in page if row.id in named)])
                report.young += len(page) - len(gone)
                report.deleted += len(gone)
                report.deleted_bytes += sum(row.size for row in gone)
                if rate and due:
                    if self._clock.monotonic() + len(due) / rate > until:
                        return
                    await trio.sleep(len(due) / rate)
        self._counts.put_sweep_position(None)

    def _due(self, row: Garbage) -> bool:
        """Whether a piece of garbage may be deleted in this cycle.

        Nothing that may belong to a blocked family is due. An object that a tree once referenced
        (`released`) is due at once. Any other may still await its commit, or may have lived only
        between two cycles and be in the view of a suspended client. It has a day of grace unless
        the cycle is in a hurry.
        """
        if self._blocked and (
            row.kind == table.NODE or not row.family or row.family in self._blocked
        ):
            return False
        if row.kind == table.NODE and row.family in self._limits.lagging:
            return False
        hurry = self._urgent or self._needs_space
        released = not row.since or (row.kind == table.NODE and bool(row.family))
        return released or hurry or self._expiry_time() - row.since > DAY

    async def _is_watched(self, ready: set[GcServer]) -> bool:
        """Whether the cursor of a watch may need tree nodes that are garbage."""
        if not self._may_keep_trees or not self._counts.garbage(table.NODE, (b"", AT_REPLICAS), 1):
            return False
        # The other replicas of a volume answer for a node that is down or of an older release.
        for server in sorted(server for server in ready if server.kind == table.NODE):
            with suppress(DfsError):
                reply = await self._call(*server, watch_rpc.WATCHED, (), ANNOUNCE_TIMEOUT)
                if reply.watched:
                    return True
        return False

    def _unneeded_by_watches(self, nodes: Sequence[Garbage]) -> list[Garbage]:
        """Return the tree nodes that have been garbage for longer than a cursor can need them."""
        now = self._expiry_time()
        with self._counts.transaction():
            self._counts.date_released_nodes((row.id for row in nodes if not row.since), now)
        old = [row for row in nodes if 0 < row.since < now - KEPT_FOR_WATCHES * 10**9]
        self._kept_for_watches += len(nodes) - len(old)
        return old

    async def _delete(
        self, kind: int, rows: Sequence[Garbage], ready: set[GcServer], number: int
    ) -> set[bytes]:
        """Request the deletion, and return the objects that were put or touched recently."""
        stayed: set[bytes] = set()
        before = number - self.SPARED
        before = gc_epoch_of(before) if kind == table.CHUNK else before
        places: dict[int, list[bytes]] = {}
        for row in rows:
            if row.place != AT_REPLICAS:
                places.setdefault(row.place, []).append(row.id)
                continue
            for name in stored_ids(row.id):
                for node in self._locations(kind, name):
                    places.setdefault(node, []).append(name)
            if kind == table.NODE:
                for node in self._stand_ins(row.id, ready):
                    places.setdefault(node, []).append(row.id)
        for node, names in places.items():
            if GcServer(kind, node) not in ready:
                self._counts.put_cursor(kind, node, b"")  # it is checked again when it returns
                continue
            try:
                for start in range(0, len(names), PAGE):  # a row may have become many fragments
                    page = tuple(names[start : start + PAGE])
                    left = await self._delete_page(GcServer(kind, node), page, before)
                    stayed.update(left, map(whole_id, left))
            except DfsError as e:
                self.report.held_up.append(f"garbage at node {node}: {e}")
                self._counts.put_cursor(kind, node, b"")
        return stayed

    async def _delete_page(
        self, server: GcServer, names: tuple[bytes, ...], before: int
    ) -> tuple[bytes, ...]:
        """Send one request for deletion, and return the objects that the server has spared."""
        if server.kind == table.CHUNK:
            chunks = chunk_rpc.ChunkDeleteRequest(chunk_ids=names, before=before)
            return (await self._call(*server, chunk_rpc.DELETE, chunks)).spared
        blobs = blob_rpc.BlobDeleteRequest(hashes=names, before=before)
        return (await self._call(*server, blob_rpc.DELETE, blobs)).spared

    def _stand_ins(self, name: bytes, ready: set[GcServer]) -> list[int]:
        """The other nodes that may hold a tree node, while too many of its replicas are down."""
        cluster = self._cluster.get_map()
        partition = partition_of(name)
        known = self._locations(table.NODE, name)
        up = [node for node in known if GcServer(table.NODE, node) in ready]
        if stand_ins.replicas_suffice(cluster, partition, up):
            return []
        return [node for node in stand_ins.candidates(cluster, partition) if node not in known]

    def _locations(self, kind: int, name: bytes) -> tuple[int, ...]:
        """The nodes that may store an object: current and old replicas, and out nodes."""
        cluster = self._cluster.get_map()
        role = ROLES[kind]
        partition = partition_of(name)
        nodes = *cluster.replicas(role, partition), *cluster.old_replicas(role, partition)
        if scheme_of(name):
            nodes = chunk_replicas.old_replicas_of(cluster, name)
        nodes += cluster.out(role)
        if kind == table.CHUNK:
            return tuple(dict.fromkeys((*nodes, *chunk_replicas.replicas_of(cluster, name))))
        return nodes

    async def _call[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        kind: int,
        number: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        timeout: float = REQUEST,
    ) -> ReplyT:
        cluster = self._cluster.get_map()
        reply, _ = await calls.call(
            self._cluster.rpc,
            cluster.address(ROLES[kind], number),
            method,
            request,
            timeout=timeout,
            priority=Priority.BACKGROUND,
            epoch=cluster.epoch,
        )
        return reply
