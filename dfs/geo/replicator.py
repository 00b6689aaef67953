"""Replicates one volume: a task for each link polls and fetches, and one task runs the cycles.

A failure of a link affects only that link. Any other failure ends all tasks, and the worker starts
them again from what is stored.

An *offer* is a peer's `GeoReport`, which names the roots that can be fetched. A *cycle* takes in
the fetched offers, and renews this cluster's own offer (`VolumeRole.cycle`). `arrivals.py` says
when an offer counts as arrived.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import trio

from dfs.client.capacity import ClusterWatch
from dfs.client.chunks.client import ChunkClient
from dfs.client.connect import Cluster
from dfs.client.volumes.links import VolumeLinks
from dfs.errors import (
    Busy,
    DfsError,
    DiskFull,
    Fenced,
    Forbidden,
    InvalidArgument,
    NotFound,
    WrongCluster,
)
from dfs.geo import topology
from dfs.geo.arrivals import ArrivalTracker
from dfs.geo.fetch import PeerStorage, TreeFetcher
from dfs.geo.line import LineWindow, PeerLine
from dfs.geo.losses.combining import read_or_combine
from dfs.geo.losses.lost_chunks import LostChunkFetcher
from dfs.geo.losses.renewal import PATIENCE, PeerDenial, SharedLosses
from dfs.geo.losses.survey import LostChunkSurvey, SurveyBasis
from dfs.geo.merge.records import FileId
from dfs.geo.merge.state import SiteActor
from dfs.geo.mirror import MirrorRole
from dfs.geo.peer_reader import PeerReader
from dfs.geo.reports import ReportReader
from dfs.geo.roles import FetchedOffer, VolumeRole
from dfs.geo.settings import change_links, load_credential
from dfs.geo.site import SiteRole
from dfs.geo.space.demand import SpaceCheck
from dfs.geo.storage import ClusterTrees
from dfs.geo.trees import TreeReader
from dfs.geo.worker_session import close_dead_sessions
from dfs.volume.records.params import VolumeParams
from dfs.volume.trees.tree import EMPTY
from dfs.wire.geo_report import FROM_PEER, MIRROR, OPPOSITE, PEER_PAUSED, SITE, SOURCE, GeoReport

log = logging.getLogger(__name__)

CYCLE = 1.5  # seconds between cycles, unless an offer has been fetched
POLL, POLL_PAUSED, POLL_FETCHING = 0.5, 3.0, 2.0  # seconds between requests for a peer's offer
RETRY, RETRY_REFUSED = 2.0, 15.0  # seconds after a failure of a link
COMPARE = 5.0  # seconds for which a starting site waits for its peers' offers
OVERDUE = 10.0  # seconds after which a file that is not updated counts as an error
ABANDON_AFTER = 7 * 24 * 3600 * 10**9  # ns without progress after which a partial fetch is dropped


class ClusterAccess(NamedTuple):
    """How the worker reaches clusters, which the simulator replaces."""

    connect: Callable[[bytes], AbstractAsyncContextManager[Cluster]]  # by a credential file
    chunks: Callable[[Cluster, VolumeParams], ChunkClient]  # by the volume's parameters


class VolumeReplicator:
    """Runs with one revision of a volume's links, and keeps `report` up to date."""

    def __init__(
        self,
        store: ClusterTrees,
        links: VolumeLinks,
        report: GeoReport,
        actor: SiteActor,
        access: ClusterAccess,
        windows: Mapping[bytes, LineWindow],
        survey: LostChunkSurvey | None = None,
    ) -> None:
        """All volumes share the `survey`, and the `windows`, which are keyed by cluster ID."""
        self._windows = windows
        self._store = store
        self._links = links
        self._report = report
        self._actor = actor
        self._access = access
        self._cluster = store.volumes.cluster
        self._offers: list[FetchedOffer] = []
        self._arrivals = ArrivalTracker(report)
        self._survey = survey or LostChunkSurvey(self._cluster)
        self._lost = LostChunkFetcher(store, self._survey)
        unasked = PeerDenial(frozenset(), {}, trio.current_time())
        self._denials = dict.fromkeys(links.named(SITE), unasked)
        self._fetch_bases: dict[str, SurveyBasis] = {}  # by tree, from when its fetch began
        self._answered: set[str] = set()  # peers whose current connection has brought a report
        self._wake = trio.Event()
        self._watch = ClusterWatch(self._cluster)
        self._why_full = ""  # why the metadata nodes have no room, or ""

    async def run(self) -> None:
        """Replicate until cancelled, or until a failure, which may be in an exception group."""
        await self._store.become_worker(self._links.revision)
        await close_dead_sessions(self._cluster, self._store.info.volume_id)
        async with trio.open_nursery() as nursery:
            role = self._role(nursery)
            await role.start()
            self._watch.tell(self._store.info.volume_id, self._note_space)
            nursery.start_soon(self._watch.run)
            if role.may_be_restored and not self._links.paused:
                await self._compare_with_sites(role)
            await self._cycle(role)
            await self._survey.refresh()
            nursery.start_soon(self._lost.run)
            if self._links.group:
                nursery.start_soon(self._remember_topology)
            for name in () if self._links.paused else self._links.peers:
                nursery.start_soon(self._follow, role, name)
            while True:
                with trio.move_on_after(CYCLE):
                    await self._wake.wait()
                await self._cycle(role)

    def _role(self, nursery: trio.Nursery) -> VolumeRole:
        store = self._store
        report = self._report
        actor = self._actor
        if source := self._links.source:
            return MirrorRole(store, report, actor.id, source, nursery)
        if self._links.group:
            return SiteRole(store, report, actor, nursery)
        return VolumeRole(store, report, actor.id)

    def _note_space(self, full: str, _full_of_data: str, /, *, coming: bool) -> None:
        self._why_full = full

    async def _cycle(self, role: VolumeRole) -> None:
        offers = self._offers
        self._offers = []
        self._wake = trio.Event()
        began = self._cluster.clock.elapsed_ns()
        self._arrivals.begin_cycle()
        for checked in role.take_checked():
            self._arrivals.include(checked)
        await role.cycle(offers)
        if any(self._fetch_bases.get(offer.tree) != self._survey.basis for offer in offers):
            self._lost.doubt()
        if damaged := self._lost.take_damaged():
            self._lost.want(await role.repair(damaged, frozenset(self._lost.in_files)))
        if by_file := self._lost.take_damaged_shared():
            await role.renew(self._shared_losses(by_file))
        self._report.own.has[self._report.site] = began
        for offer in offers:
            self._include(offer.report)
            offer.done.set()
        self._arrivals.end_cycle(role.unapplied | self._lost.obstacles, trio.current_time())
        problems = role.problems or self._lost.problems or await self._overdue_files(role)
        note_error(self._report, self._store.info.name, self._report.site, *problems[:1])

    def _shared_losses(self, by_file: dict[FileId, set[bytes]]) -> SharedLosses:
        denials = [
            denial
            for name, denial in self._denials.items()
            if name not in self._report.unreachable or trio.current_time() < denial.at + PATIENCE
        ]
        in_volume = frozenset(self._lost.in_files)
        return SharedLosses(by_file, in_volume, denials, len(denials) < len(self._denials))

    def _include(self, offer: GeoReport) -> None:
        if not self._report.awaits:  # Otherwise it counts once `take_checked` returns it.
            self._arrivals.include(offer)

    async def _overdue_files(self, role: VolumeRole) -> list[str]:
        """Name a file that has kept changes from arriving for a while."""
        files = self._arrivals.obstacles & role.unapplied
        if not files or trio.current_time() < self._arrivals.blocked_since + OVERDUE:
            return []
        return [
            f"{await role.path_of(min(files))} lacks the changes of another site, because local"
            " programs keep changing it; it is updated when they pause"
        ]

    async def _remember_topology(self) -> None:
        """Store the links between the sites whenever they change."""
        volume_id = self._store.info.volume_id
        stored: topology.Topology | None = None
        while True:
            try:
                if stored is None:
                    stored = await topology.load_topology(self._cluster, volume_id)
                current = topology.updated(stored, self._report)
                if current != stored:
                    await topology.store_topology(self._cluster, volume_id, current)
                    stored = current
            except DfsError as e:  # Full disks refuse it, and must not stop the replication.
                log.info("volume %s: the links are not stored yet: %s", self._store.info.name, e)
                await trio.sleep(RETRY_REFUSED)
            await trio.sleep(CYCLE)

    # ------------------------------------------------------------------ links

    async def _compare_with_sites(self, role: VolumeRole) -> None:
        async def compare(name: str) -> None:
            _, volume = self._links.peers[name]
            try:
                file = await load_credential(self._cluster, self._store.info.volume_id, name)
                async with self._access.connect(file) as peer:
                    reports = ReportReader(peer, bytes.fromhex(volume))
                    offer = await reports.wait_for(lambda r: bool(r.shared), COMPARE)
                    self._check(name, offer)
                    await role.compare_with(offer, self._storage_of(name, peer))
            except DfsError as e:  # `_follow` reports the errors of the link.
                log.info("volume %s, %s: no first offer: %s", self._store.info.name, name, e)

        with trio.move_on_after(COMPARE):
            async with trio.open_nursery() as nursery:
                for name in self._links.named(SITE):
                    nursery.start_soon(compare, name)

    def _storage_of(self, name: str, peer: Cluster) -> PeerStorage:
        store = self._store
        line = PeerLine(peer, self._windows[peer.get_map().cluster_id], partial(self._count, name))
        reader = PeerReader(line, store.nodes, store.chunks.offload)
        return PeerStorage(TreeReader(reader.load_nodes, store.nodes, store.salt), reader)

    async def _follow(self, role: VolumeRole, name: str) -> None:
        """Keep polling the peer `name`, and reconnect after each failure of the link."""
        store = self._store
        clear_error = partial(note_error, self._report, store.info.name, name)
        space = SpaceCheck(store, self._watch)
        fetcher = TreeFetcher(store, name, lambda: self._why_full, clear_error, space)
        while True:
            self._answered.discard(name)
            try:
                file = await load_credential(self._cluster, store.info.volume_id, name)
                async with self._access.connect(file) as peer:
                    await self._poll(role, name, peer, fetcher)
            except Fenced:
                raise
            except DfsError as e:
                if name not in self._answered:
                    self._report.unreachable |= {name}
                fetcher.failing |= isinstance(e, DiskFull)
                refused = isinstance(e, Forbidden | WrongCluster)
                text = f"{e}; {self._how_to_renew(name)}" if refused else str(e)
                note_error(self._report, store.info.name, name, text)
                await trio.sleep(RETRY_REFUSED if refused or isinstance(e, DiskFull) else RETRY)
            partial_fetch = store.rows.get(fetcher.name)
            if partial_fetch and self._cluster.clock.time_ns() > partial_fetch.time + ABANDON_AFTER:
                await store.commit({}, {fetcher.name: EMPTY})

    def _count(self, name: str, size: int) -> None:
        fetched = self._report.fetched_bytes
        fetched[name] = fetched.get(name, 0) + size

    def _how_to_renew(self, name: str) -> str:
        if self._links.peers[name][0] == SITE:
            return "renew the link with `dfs site link`, or end it with `dfs site remove`"
        return (
            "renew the link with `dfs mirror add` at the source, or end it with `dfs mirror remove`"
        )

    async def _poll(self, role: VolumeRole, name: str, peer: Cluster, fetcher: TreeFetcher) -> None:
        store = self._store
        (its_role, volume) = self._links.peers[name]
        reports = ReportReader(peer, bytes.fromhex(volume))
        storage = self._storage_of(name, peer)
        line = storage.chunks.line
        prober = PeerReader(line, store.nodes, store.chunks.offload, reports_losses=False)
        read_lost = partial(read_or_combine, store, prober)
        while True:
            # This needs no agreement about the link, which a failover has ended.
            await self._lost.fetch(name, read_lost, also=role.unreadable)
            offer = await reports.read()
            self._check(name, offer)
            if its_role == SITE:
                denied = self._lost.denied_by(name)
                self._denials[name] = PeerDenial(denied, offer.newest, trio.current_time())
            self._answered.add(name)
            self._report.unreachable -= {name}
            self._learn_progress(offer)
            if its_role == SITE and offer.policy > self._links.policy:
                await self._adopt_policy(offer)
            if not fetcher.failing:
                note_error(self._report, store.info.name, name, *_troubles(offer, self._links.site))
            if its_role != MIRROR and offer.checkpoint and not offer.paused:
                # A chunk that the peer itself awaits is not lost.
                source = storage._replace(chunks=prober) if offer.awaits else storage
                fetch_awaited = partial(role.fetch_awaited, offer, storage._replace(chunks=prober))
                try:
                    await self._take_in(role, offer, source, fetcher, reports)
                except DiskFull, NotFound, Busy:  # Earlier offers must not wait for this one.
                    await self._keeping_contact(
                        name, reports, partial(fetch_awaited, is_merged=False)
                    )
                    raise
                await self._keeping_contact(name, reports, partial(fetch_awaited, is_merged=True))
            fetcher.failing = False
            await trio.sleep(POLL_PAUSED if offer.paused else POLL)

    async def _take_in(
        self,
        role: VolumeRole,
        offer: GeoReport,
        peer: PeerStorage,
        fetcher: TreeFetcher,
        reports: ReportReader,
    ) -> None:
        """Fetch an offer, and wait for the cycle that takes it in."""
        if fetcher.name not in self._store.roots:
            self._fetch_bases[fetcher.name] = self._survey.basis
        fetch = partial(role.fetch, offer, peer, fetcher)
        if await self._keeping_contact(offer.site, reports, fetch):
            self._offers.append(fetched := FetchedOffer(offer, fetcher.name))
            self._wake.set()
            await fetched.done.wait()
        else:
            self._include(offer)
            await self._store.commit(
                {}, {fetcher.name: EMPTY}
            )  # Another peer has brought the rest.

    async def _keeping_contact[T](
        self, name: str, reports: ReportReader, fetch: Callable[[], Awaitable[T]]
    ) -> T:
        """Run a fetch, which can take hours, and keep learning the peer's progress meanwhile."""

        async def listen() -> None:
            while True:
                await trio.sleep(POLL_FETCHING)
                try:
                    self._check(name, offer := await reports.read())
                    self._learn_progress(offer)
                except DfsError as e:  # The fetch may succeed without the peer's worker.
                    log.debug("volume %s, %s: no report: %s", self._store.info.name, name, e)

        result: T | DfsError
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listen)
            try:
                result = await fetch()
            except DfsError as e:
                result = e
            nursery.cancel_scope.cancel()
        if isinstance(result, DfsError):
            raise result
        return result

    def _check(self, name: str, offer: GeoReport) -> None:
        """Raise an error unless both ends agree about the link."""
        links = self._links
        volume = self._store.info.name
        its_role = links.peers[name][0]
        our_role = offer.own.links.get(links.site)
        if its_role == our_role == MIRROR:
            raise InvalidArgument(
                "both sides are writable since a failover, so nothing is copied: run `dfs mirror"
                f" demote {volume}` on the side that is to follow the other"
            )
        if its_role == our_role == SOURCE:
            raise InvalidArgument(
                f"both sides are mirrors: run `dfs mirror promote {volume}` on one"
            )
        other_group = its_role == SITE and offer.group != links.group
        if our_role != OPPOSITE[its_role] or offer.site != name or other_group:
            raise InvalidArgument(f"it has no link to {links.site}; {self._how_to_renew(name)}")

    def _learn_progress(self, offer: GeoReport) -> None:
        """Copy the peer's progress, and what it knows of others if that is newer."""
        report = self._report
        for name, row in offer.progress.items():
            known = report.progress.get(name)
            if name != report.site and (known is None or name == offer.site or row.at > known.at):
                report.progress[name] = row
        for name in report.progress.keys() - {report.site, *report.roles()}:
            del report.progress[name]
        report.learn_upgrades(offer)

    async def _adopt_policy(self, offer: GeoReport) -> None:
        store = self._store
        await change_links(
            store.volumes,
            store.info,
            lambda old: replace(old, policy=max(old.policy, offer.policy)),
        )
        # The links now have a new revision, with which the worker must start again.
        raise Fenced("the conflict policy has changed")


def _troubles(offer: GeoReport, own_name: str) -> list[str]:
    """What keeps a reachable peer from replicating, as at most one message."""
    if offer.paused:
        return [PEER_PAUSED]
    found = [offer.errors[name] for name in (offer.site, own_name) if name in offer.errors]
    return [FROM_PEER + text for text in found if not text.startswith(FROM_PEER)][:1]


def note_error(report: GeoReport, volume: str, name: str, text: str = "") -> None:
    """Set or clear the error of a link or of this site, and log when it changes."""
    if text and text != report.errors.get(name):
        log.warning("volume %s, %s: %s", volume, name, text)
        report.errors[name] = text
    elif not text and report.errors.pop(name, ""):
        log.info("volume %s, %s: replication works again", volume, name)
