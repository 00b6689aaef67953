"""The two phases of a GC cycle that count the volumes' histories, and keep them within bounds."""

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from functools import partial

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.connect import Cluster
from dfs.client.session.session import open_session
from dfs.errors import DfsError
from dfs.metadata.gc.anchors import first_dates, note_first_states
from dfs.metadata.gc.bookkeeping import Bookkeeper, VolumeTrees
from dfs.metadata.gc.budget import PhaseBudget
from dfs.metadata.gc.disk_survey import ROLES, DiskSurvey
from dfs.metadata.gc.early_expiry import EarlyExpiry
from dfs.metadata.gc.history_space import FamilySpace, VolumeHistory
from dfs.metadata.gc.object_ids import CHUNK, NODE
from dfs.metadata.gc.refcounts import RefCounts
from dfs.metadata.gc.report import GcReport
from dfs.volume.records.session_kinds import WorkerName

ACCOUNTING = "measuring history"  # a value of `GcReport.unfinished`
TIMEOUT = 30.0  # seconds for tree nodes, and for a commit


class HistoryLimits:
    """Call `count` between counting references and deleting garbage, and `enforce` at the end."""

    def __init__(
        self, cluster: Cluster, counts: RefCounts, report: GcReport, survey: DiskSurvey
    ) -> None:
        """Each cycle needs a new instance."""
        self._cluster = cluster
        self._counts = counts
        self._report = report
        self._survey = survey
        self._counted: dict[bytes, list[VolumeTrees]] = {}  # by family
        self._without_history: list[VolumeTrees] = []
        self._written = Counter[bytes]()
        self._deletable = {CHUNK, NODE}
        self._has_gaps = False  # A history is not counted yet, and may be the one to give way.
        self.lagging: set[bytes] = set()  # families whose ledger may still read released nodes

    async def count(
        self, volumes: Sequence[VolumeTrees], blocked: Collection[bytes], budget: PhaseBudget
    ) -> None:
        """Update the ledgers of all families that have history, except the `blocked` ones."""
        counts = self._counts
        members = defaultdict[bytes, list[VolumeTrees]](list)
        for volume in volumes:
            members[volume.info.params.get("salt", b"")].append(volume)
        wanted: dict[bytes, list[VolumeTrees]] = {family: [] for family in counts.ledger_families()}
        for family, trees in members.items():
            if any(volume.history for volume in trees):
                wanted[family] = trees
            else:
                self._without_history += trees
        fetch = partial(self._cluster.blobs.get_many, timeout=TIMEOUT)
        keeper = Bookkeeper(counts, fetch, self._survey.weigh, budget)
        sizes = counts.families()
        with counts.transaction():
            # The first count of a large family must not delay the small ones.
            for family in sorted(wanted, key=lambda family: (sizes.get(family, 0), family)):
                if family not in blocked:
                    await self._count_family(keeper, family, wanted[family])
        self._written = keeper.written
        if blocked:  # Any tree node may belong to such a family.
            self._deletable.remove(NODE)
        if self.lagging:
            self._report.unfinished.append(ACCOUNTING)

    async def _count_family(
        self, keeper: Bookkeeper, family: bytes, volumes: list[VolumeTrees]
    ) -> None:
        try:
            is_complete = await keeper.update(family, volumes)
        except DfsError as e:
            name = volumes[0].info.name if volumes else "without history"
            self._report.held_up.append(f"the history of volume {name} is not measured: {e}")
            return
        if not is_complete:
            self.lagging.add(family)
            self._has_gaps |= bool(volumes)
        elif volumes:
            self._counted[family] = volumes

    async def _note_first_states(self, families: Sequence[FamilySpace], now: int) -> None:
        volumes = (volume for family in families for volume in family.volumes)
        changed = [v for v in volumes if v.first_dates != first_dates(v.info.params, now)]
        if not changed:
            return
        async with open_session(
            self._cluster, SYSTEM_VOLUME, name=WorkerName.COLLECTOR, deadline=TIMEOUT
        ) as session:
            for volume in changed:
                await note_first_states(session, volume.info, volume.first_dates)

    async def enforce(self, now: int, *, garbage_is_left: bool) -> None:
        """Expire history early where that is needed, and complete the report."""
        report = self._report
        families = [
            FamilySpace(self._counts.ledger(family), volumes, now)
            for family, volumes in self._counted.items()
        ]
        step = EarlyExpiry(self._cluster, self._counts, report, self._survey, families, now)
        try:
            if report.swept:  # Otherwise an expiry would free nothing.
                await step.enforce_budgets()
            if report.swept and not garbage_is_left:
                await step.relieve_disks(
                    self._written, self._deletable, only_writers=self._has_gaps
                )
        except DfsError as e:
            report.held_up.append(f"history cannot expire early: {e}")
        try:
            await self._note_first_states(families, now)
        except DfsError as e:  # The next cycle finds them again.
            report.held_up.append(f"the first states of new volumes are not stored: {e}")
        step.warn_of_anchors()
        histories = [volume for family in families for volume in family.volumes]
        histories += [
            VolumeHistory(v.info, [], written=0, largest=0) for v in self._without_history
        ]
        report.history = [history.usage(now) for history in histories]
        report.reclaimable = sum(history.reclaimable[CHUNK] for history in histories)
        if stored := self._survey.stored_chunks():
            expirable = sum(history.expirable_stored[CHUNK] for history in histories)
            report.history_share = expirable / stored
        report.pressing |= self._survey.is_filling
        report.alarms = [
            (ROLES[disk.kind], disk.number, outlook.alarm)
            for disk, outlook in self._survey.outlooks.items()
        ]
