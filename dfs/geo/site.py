"""The role of an active-active site, which runs a `SiteReplica` on a real cluster."""

import logging
from collections.abc import Callable, Collection, Sequence, Set
from functools import cached_property, partial
from math import inf

import trio

from dfs.base.formatting import count
from dfs.client.cluster.agreed_time import TimeTracker
from dfs.client.data.file_table import FileTable
from dfs.client.data.orphans import OrphanPurger
from dfs.client.registry import SEALED_KEY
from dfs.client.session.session import Session, open_session
from dfs.client.session.state import timeline_of
from dfs.errors import Busy, DiskFull
from dfs.geo.arrivals import MAX_OBSTACLES
from dfs.geo.converted_chunks import read_converted
from dfs.geo.fetch import ItemFilter, PeerStorage, TreeFetcher
from dfs.geo.local_writes import LocalWrites, give_up
from dfs.geo.losses.renewal import SharedLosses, renewable_inodes
from dfs.geo.losses.rewritten_files import RewrittenFileRepair
from dfs.geo.merge.applier import Contended
from dfs.geo.merge.awaited import StalledFiles, is_replaced, may_await
from dfs.geo.merge.early_deletions import PeerDeletions, find_deletions
from dfs.geo.merge.editor import EditContext, merge_namespace
from dfs.geo.merge.records import CONFLICT_KEYS, EXTENT_KEYS, VersionVector
from dfs.geo.merge.replica import BINDINGS, CAPTURED, SHARED, SiteReplica
from dfs.geo.merge.settle import unapplied_families
from dfs.geo.merge.state import SharedState, SiteActor
from dfs.geo.policy import ConflictPolicy
from dfs.geo.redundancy import SiteChunks
from dfs.geo.roles import FetchedOffer, VolumeRole
from dfs.geo.space.catch_up import StepwiseCatchUp, obstacle_to_awaiting
from dfs.geo.space.demand import PlannedFetch
from dfs.geo.storage import MARKED, ClusterTrees
from dfs.geo.trees import TreeDraft
from dfs.geo.worker_session import WorkerSession
from dfs.volume import items
from dfs.volume.commitsize import TooLarge
from dfs.volume.trees.tree import EMPTY
from dfs.volume.view import Txn
from dfs.wire.geo_report import SESSION_NAME, GeoReport

log = logging.getLogger(__name__)

LINGER = 30.0  # seconds for which an unused session stays open; each open recalls the lease on `/`
FLUSH_TIMEOUT = 20.0  # seconds; the leader has closed an unresponsive session by then
_WAY_OUT = "add capacity or delete data there, or delete files at another site"


class SiteRole(VolumeRole):
    """Captures local changes, and merges and applies those of other sites."""

    DERIVED: tuple[str, ...] = BINDINGS, CAPTURED

    def __init__(
        self, store: ClusterTrees, report: GeoReport, actor: SiteActor, nursery: trio.Nursery
    ) -> None:
        super().__init__(store, report, actor.id)
        chunks = None if SEALED_KEY in store.info.params else store.written
        self._catch_up = StepwiseCatchUp(store, report)
        policy = ConflictPolicy(*report.policy)
        self._replica = SiteReplica(store, actor, policy, chunks)
        self._volume = _SessionVolume(
            WorkerSession(store, "rw", nursery), SiteChunks(store), report.site
        )
        self._vector = VersionVector()
        self._stalled = StalledFiles()
        self._actor = actor
        self._seen_by_peers = VersionVector()  # by those that know more of this site, at the start
        self._merged: dict[str, bytes] = {}  # peer -> the last of its roots that is included
        self._peers_pending: dict[str, int] = {}  # by peer, its last `GeoReport.pending`
        self._deletions: dict[str, PeerDeletions] = {}  # by peer, for the next cycle

    async def start(self) -> None:
        """See `VolumeRole.start`."""
        await super().start()
        self._report.awaits = self._catch_up.is_active
        if self._report.awaits:  # Peers read it before the first cycle; see `_report_unapplied`.
            self._report.pending = await self._replica.bindings.count_pending()
        await self._report_state()

    @property
    def may_be_restored(self) -> bool:
        """See `VolumeRole.may_be_restored`. A restore always starts a new worker."""
        return bool(self._vector) and not self._actor.seen

    async def compare_with(self, offer: GeoReport, peer: PeerStorage) -> None:
        """See `VolumeRole.compare_with`."""
        site = self._actor.site
        if offer.newest.get(site, 0) > self._report.newest.get(site, 0):
            log.warning(
                "volume %s: %s knows later changes of this site, as after a restore",
                self._store.info.name,
                offer.site,
            )
            seen = await SharedState(peer.trees.open(offer.shared)).vector()
            known = self._seen_by_peers
            known.update({actor: max(row, known.get(actor, row)) for actor, row in seen.items()})

    @cached_property
    def _time(self) -> TimeTracker:
        """The time that decides for how long discarded versions are kept."""
        return TimeTracker(self._store.volumes.cluster)

    async def fetch(self, offer: GeoReport, peer: PeerStorage, fetcher: TreeFetcher) -> bool:
        """See `VolumeRole.fetch`."""
        if offer.shared in (EMPTY, self._store.root(SHARED), self._merged.get(offer.site)):
            return False
        ours = self._vector
        theirs = await SharedState(peer.trees.open(offer.shared)).vector()
        # Equal vectors do not prove equal states, because a merge drops things without a new dot.
        if ours != theirs and ours.includes(theirs):
            return False
        wanted = partial(self._replica.may_need, ours)
        substitute = partial(read_converted, peer, offer, self._store.chunks)
        try:
            awaited = await self._plan_space(offer, peer, fetcher, theirs, wanted)
            allow_missing = self._await_with_peer if offer.awaits else None
            source = peer._replace(substitute=substitute, allow_missing=allow_missing)
            await fetcher.fetch(source, offer.shared, SHARED, wanted, awaited)
        except DiskFull:  # The next attempt can use the space of the peer's deletions.
            store = self._store
            deletions = await find_deletions(store, store.root(SHARED), peer.trees, offer.shared)
            if deletions.families:
                self._deletions[offer.site] = deletions
            raise
        return True

    async def _await_with_peer(self) -> None:
        if obstacle := await self._obstacle_to_awaiting():
            raise Busy(
                f"it lacks the data of some changes. To receive the others, {obstacle} of this"
                " cluster"
            )
        await self._catch_up.begin()

    async def _obstacle_to_awaiting(self) -> str:
        if self._catch_up.is_active:
            return ""
        return await obstacle_to_awaiting(self._store.volumes.cluster)

    async def _plan_space(
        self,
        offer: GeoReport,
        peer: PeerStorage,
        fetcher: TreeFetcher,
        seen: VersionVector,
        wanted: ItemFilter,
    ) -> ItemFilter | None:
        """Select the extents to fetch without their chunks, or raise `DiskFull`."""
        theirs = peer.trees.open(offer.shared)

        async def loses(key: bytes) -> bool:
            return await is_replaced(self._replica.state, seen, key[len(EXTENT_KEYS) : -8])

        async def awaited(copy: TreeDraft, key: bytes) -> bool:
            file_id = key[len(EXTENT_KEYS) : -8]
            return await may_await(self._replica.state, SharedState(copy), seen, file_id)

        roots = self._store.root(SHARED), offer.shared, offer.checkpoint
        plan = PlannedFetch(peer.trees, peer.chunks, *roots, partial(wanted, theirs), loses)
        if (shortage := await fetcher.space.shortage(plan)) is None:
            return None
        await fetcher.drop_outdated(peer, offer.shared)
        if shortage.demand.stepwise > shortage.free:
            raise shortage.error(shortage.demand.stepwise, _WAY_OUT)
        if obstacle := await self._obstacle_to_awaiting():
            way_out = f"add capacity there, or {obstacle}, so that files can arrive one by one"
            raise shortage.error(shortage.demand.added, way_out)
        await fetcher.begin(SHARED)
        await self._catch_up.begin()
        return awaited

    async def fetch_awaited(self, offer: GeoReport, peer: PeerStorage, *, is_merged: bool) -> None:
        """See `VolumeRole.fetch_awaited`."""
        self._peers_pending[offer.site] = offer.pending
        substitute = partial(read_converted, peer, offer, self._store.chunks)
        source = peer._replace(substitute=substitute)
        await self._catch_up.fetch_chunks(offer, source, is_merged=is_merged)

    def take_checked(self) -> list[GeoReport]:
        """See `VolumeRole.take_checked`."""
        return self._catch_up.take_checked()

    async def cycle(self, offers: Sequence[FetchedOffer]) -> None:
        """See `VolumeRole.cycle`."""
        replica = self._replica
        report = self._report
        # An offer that lacks chunks is fetched after the catch-up has begun.
        replica.is_awaited = self._catch_up.is_awaited if self._catch_up.is_active else None
        await self._capture()
        while self._deletions:
            _, deletions = self._deletions.popitem()
            await replica.merge_deletions(deletions, await self._time.now())
            await self._report_state()
        for offer in offers:
            await replica.merge(offer.tree, await self._time.now())
            self._merged[offer.report.site] = offer.report.shared
            await self._report_state()
        self.problems = []
        self._volume.begin_turn()
        if await replica.has_work():
            report.pending = await replica.bindings.count_pending()
            token = self._store.volumes.cluster.random.randbytes(8)
            self.problems = await replica.apply(self._volume, token)
            self.problems += await self._volume.end_turn()
            await self._capture()
        unsupplied = await self._catch_up.unsupplied()
        self.problems += await self._catch_up.end_cycle(unsupplied)
        await self._report_stalled(await replica.stalled(self._volume, unsupplied))
        self.unreadable = frozenset(self._volume.chunks.lost)
        await self._report_unapplied()
        await self._volume.rest()

    async def repair(self, inos: Sequence[int], lost: Set[bytes]) -> Set[bytes]:
        """See `VolumeRole.repair`."""
        repair = RewrittenFileRepair(self._store, self._replica, self._volume, lost)
        for ino in inos:
            try:
                await repair.repair(ino)
            except (Contended, DiskFull, TooLarge) as e:  # The next search finds the file again.
                log.info("volume %s: inode %d is not repaired: %s", self._store.info.name, ino, e)
        return repair.needed

    async def renew(self, losses: SharedLosses) -> None:
        """See `VolumeRole.renew`."""
        if inos := await renewable_inodes(self._store, self._replica, losses):
            what = count(len(inos), "file")
            log.warning("volume %s: offers %s without lost chunks", self._store.info.name, what)
            await self._replica.renew(inos, await self._time.now())
            await self._report_state()

    async def _report_stalled(self, stalled: StalledFiles) -> None:
        before, self._stalled = self._stalled, stalled
        if stalled.hidden_conflicts != before.hidden_conflicts:
            await self._report_state()
        if paths := stalled.paths:
            others = f" (and {count(len(paths) - 1, 'other file')})" if paths[1:] else ""
            self.problems.append(
                f"{min(paths).decode(errors='replace')}{others} is not updated until a linked site"
                " has the data of a newer version. Only if the site that wrote that version is gone"
                " for good, delete the file here, or move a copy over it"
            )

    async def _report_unapplied(self) -> None:
        """Report the files that lack changes, and make them obstacles.

        No user can delete a hidden stalled file, so it must not keep offers from arriving for ever.
        It does so only while a peer may show an earlier version, which would be lost with that
        peer. It never counts as `pending`, or two sites would wait for each other.
        """
        state, bindings = self._replica.state, self._replica.bindings
        listed: list[bytes] = []
        pending = 0
        async for family_id in unapplied_families(state, bindings, self._stalled.hidden):
            pending += 1
            if len(listed) < MAX_OBSTACLES:
                listed.append(family_id)
        behind = [peer for peer, files in self._peers_pending.items() if files]
        if self._stalled.hidden and behind:
            listed += sorted(self._stalled.hidden)[: MAX_OBSTACLES - len(listed)]
            self.problems.append(
                f"this site lacks {count(len(self._stalled.hidden), 'file')}, whose newest data"
                f" {min(behind)} is waiting for too: see `dfs site status` there"
            )
        self.unapplied = frozenset(listed)
        self._report.pending = pending

    async def path_of(self, family_id: bytes) -> str:
        """See `VolumeRole.path_of`."""
        state = self._replica.state
        for file in (await state.family(family_id)).members.values():
            for directory, name in file.locations:
                return b"/".join([b"", *await state.path(directory), name]).decode(errors="replace")
        return "a file that was deleted elsewhere"

    async def _capture(self) -> None:
        check_rollback = partial(self._is_rolled_back_after, self._captured_seq())
        seen_by_peers = None if self._actor.id in self._vector else self._seen_by_peers
        self._seen_by_peers = VersionVector()
        now = await self._time.now()  # The checkpoint then has the commits from before its dots.
        await self._replica.capture(await self._mark(), now, check_rollback, seen_by_peers)
        self._store.written.clear()
        if self._report.shared != self._store.root(SHARED):
            await self._report_state()

    def _captured_seq(self) -> int:
        """The journal entry of the last capture, or 0 if a later capture was interrupted."""
        marked = self._store.rows.get(MARKED)
        return marked.seq if marked and marked.root == self._store.root(CAPTURED) else 0

    async def _is_rolled_back_after(self, seq: int) -> bool:
        """Ask with a new session, because an open one may not have heard of the rollback yet."""
        cluster = self._store.volumes.cluster
        volume = self._store.info.volume_id
        async with open_session(cluster, volume, mode="ro", name=SESSION_NAME) as session:
            return timeline_of(session.params) > seq

    async def _report_state(self) -> None:
        report = self._report
        state = self._replica.state
        self._vector, conflicts = await state.vector(), await state.tree.count(CONFLICT_KEYS)
        report.conflicts = max(0, conflicts - self._stalled.hidden_conflicts)
        report.shared, report.newest = self._store.root(SHARED), self._vector.by_site()
        report.actors = len(self._vector)


class _SessionVolume:
    """The `LiveVolume` of a cluster. To its mounts, the worker is one more client."""

    def __init__(self, session: WorkerSession, chunks: SiteChunks, site: str) -> None:
        self.chunks = chunks
        self._session = session
        self._site = site
        self._held: list[int] = []
        self._orphans: OrphanPurger | None = None
        self._writes = LocalWrites(FLUSH_TIMEOUT)
        self._used_at = -inf

    async def _open(self) -> Session:
        session = await self._session.open()
        if self._orphans is None:
            session.set_open_orphans_source(lambda: tuple(self._held))
            namespace = merge_namespace(session.params["salt"])
            self._orphans = OrphanPurger(session, namespace, FileTable(session))
        self._used_at = trio.current_time()
        return session

    async def transact[T](self, op: Callable[[Txn, EditContext], T]) -> T:
        session = await self._open()

        def may_be_open(txn: Txn) -> bool:
            if not session.has_peers:
                txn.reads(items.COMPANY_KEY)
            return session.has_peers

        ctx = EditContext(
            self._site, session.cluster.clock.time_ns(), session.mint_ino, may_be_open
        )
        return await self._session.transact(lambda txn: op(txn, ctx), give_up)

    async def overwrite[T](self, inos: Collection[int], op: Callable[[Txn, EditContext], T]) -> T:
        session = await self._open()

        def admitted(txn: Txn, ctx: EditContext) -> T:
            self._writes.admit(session, txn, inos)
            return op(txn, ctx)

        await self._writes.prepare(session, inos)
        result = await self.transact(admitted)
        self._writes.note_updated(inos)
        return result

    def begin_turn(self) -> None:
        self.chunks.begin_turn()
        self._writes = LocalWrites(FLUSH_TIMEOUT)

    async def end_turn(self) -> list[str]:
        """Describe the clients that have held up the turn."""
        if (session := self._session.current) is not None:
            await self._writes.withdraw(session)
        return self._writes.problems

    def hold_open(self, ino: int) -> None:
        self._held.append(ino)

    async def rest(self) -> None:
        """After a turn, purge orphans like any other writer, or close the idle session."""
        self._held.clear()
        session = self._session.current
        orphans = self._orphans
        if session is None or orphans is None:
            return
        if trio.current_time() > self._used_at + LINGER:
            self._orphans = None
            await self._session.close()
        elif not session.rights().leased_elsewhere and await orphans.scan():
            await orphans.purge()
