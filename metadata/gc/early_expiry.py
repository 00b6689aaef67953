"""Expires history before its time: beyond a volume's budget, and if that helps a disk.

The newest trees, the snapshots and each volume's *minimum* are no candidates. A disk is *short* if
it has reached a usage threshold, its *level*, or its margin below the first (`disk_survey.py`).
History then gives way in this order:

1. The *writers*, which have written most in this cycle, give at once what they can. If they cannot
   take the disk out of its level, they still keep the margin below the next one. Volumes that
   have lately written more than each writer, and hold more history, give before them.
2. The other volumes give only if that takes the disk out of a level or a margin. They wait until it
   is clear that garbage does not free enough. Those that have written least lately are spared
   first. If the disk has neither grown under this collector nor refused a write, they also wait
   for a warning period. The smallest histories stay if together they hold less than one cycle
   writes or deletes, because the disk would swing back at once.
3. The anchors and the state before a possible accident (`KeepingOrder.last_resort`) go only for a
   disk that refuses data, and only so that it accepts that data again. On a disk that kubelet
   watches, they also go for a level or the lasting margin. A writer's go before the history of
   others if they are far larger than all of it.

Step 3 has no warning period, because it cannot wait. `warn_of_anchors` instead reports them while
the disk is still some distance from the earliest usage at which they can go.

After an expiry, the collector waits for the deletion, and allows for the compaction that follows
(`promised_space.py`). A *note* is a named integer that `RefCounts` keeps between cycles, and is 0
if it is not set.
"""

import logging
from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial, reduce
from itertools import accumulate
from math import ceil, inf
from operator import or_
from typing import NamedTuple

from dfs.base.disk_limits import DiskLevel
from dfs.base.formatting import count, human_size, local_time
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.capacity import MIN_FREE_BYTES, is_full
from dfs.client.connect import Cluster
from dfs.client.registry import change_params
from dfs.client.session.session import Session, open_session
from dfs.client.states import State
from dfs.cluster.map import CHUNK
from dfs.errors import InvalidArgument
from dfs.metadata.gc.disk_survey import LASTING_MARGIN, ROLES, SECOND, DiskSurvey, GcDisk, limits_of
from dfs.metadata.gc.history import HistoryChange, batch_transaction, inherit_writers
from dfs.metadata.gc.history_space import FamilySpace, Holders, VolumeHistory, holders_of, total_of
from dfs.metadata.gc.promised_space import PromisedSpace
from dfs.metadata.gc.refcounts import RefCounts
from dfs.metadata.gc.report import GcReport
from dfs.volume import retention
from dfs.volume.history_budget import BUDGET
from dfs.volume.records.params import as_volume_params
from dfs.volume.records.session_kinds import WorkerName
from dfs.volume.retention import EarlyExpiryRecord, ThinnedPeriod
from dfs.volume.view import Txn
from dfs.wire.reports.node_status import NodeSpace

log = logging.getLogger(__name__)

# Seconds for which health warns before history expires. At `FULL`, writers are waiting.
WARNING = {DiskLevel.NEAR: 900, DiskLevel.BACKFILL: 60, DiskLevel.FULL: 0}
SETTLE_CYCLES = 3  # in which garbage is found and deleted
GARBAGE_WAIT = 60  # seconds after which a steady flow of garbage no longer spares other volumes
NOTABLE = 0.001  # of a disk, for the bytes that one cycle adds or deletes
WRITERS_SHARE = 0.25  # of what the heaviest writer has written
OUTWEIGHS = 3  # times the history of all other volumes
KUBELET_LEAD = 0.05  # of a disk that kubelet watches, from the warning to the lasting margin
TIMEOUT = 30.0  # seconds for a commit
_SETTINGS = (retention.MINIMUM, BUDGET, "quota_bytes")  # which decide what may expire

# Notes
WARNED = "history is at risk since"  # ns
WRITTEN_IN = "last writers in cycle"
CALM_SINCE = "no notable garbage since cycle"
EXPIRED_IN = "history expired early in cycle"


class DiskShortage(NamedTuple):
    """What one disk needs, in bytes."""

    level: DiskLevel
    least: int  # to leave that level, so that freeing less is useless
    wanted: int  # what the collector tries to free: `least`, or 1 % of the disk if that is more

    @classmethod
    def of(cls, role: str, space: NodeSpace) -> DiskShortage | None:
        """Judge the reply to `node.space`."""
        limits = limits_of(space)
        total = space["disk_total"]
        free = space["disk_free"]
        level = DiskLevel[space["disk_level"].upper()]
        if level is DiskLevel.OK:
            return None
        if limits.move_room(total, free) < MIN_FREE_BYTES:  # Moves stop just before their level.
            level = max(level, DiskLevel.BACKFILL)
        least = limits.free_to_leave(level, total) - free
        if is_full(role, space):  # A chunkserver refuses writes just before that level.
            for_a_chunk = total - limits.room(total, total) + MIN_FREE_BYTES - free
            least = max(least if level is DiskLevel.FULL else 0, for_a_chunk * (role == CHUNK))
            level = DiskLevel.FULL
        least = max(least, MIN_FREE_BYTES if role == CHUNK else 1)  # Less would hold no chunk.
        return cls(level, least, max(least, total // 100))


_Goals = Mapping[GcDisk, Sequence[int]]  # the amounts of bytes that would help each disk


class _DiskNeed(NamedTuple):
    level: DiskLevel
    goals: list[int]  # the bytes that take the disk out of each level, and its lasting margin
    margin: int  # the same for its whole margin, or 0
    next_margin: int  # the same for the margin below the level that the disk would reach next
    urgent_goals: list[int]  # those for which even anchors expire


class _Expiry(NamedTuple):
    family: FamilySpace
    volume: VolumeHistory
    bits: Collection[int]

    @property
    def states(self) -> list[State]:
        return [self.volume.points[bit] for bit in sorted(self.bits)]


class _Offer(NamedTuple):
    family: FamilySpace
    orders: dict[VolumeHistory, list[int]]  # the volumes and their bits, as they are spared
    space: dict[Holders, Counter[int]]  # stored bytes by kind


class _ExpiryPlan(NamedTuple):
    expiries: list[_Expiry]
    helped: dict[GcDisk, int]  # the bytes that each disk gains at least


@dataclass
class EarlyExpiry:
    """The last step of one GC cycle. Its methods raise `DfsError`."""

    cluster: Cluster
    counts: RefCounts
    report: GcReport
    survey: DiskSurvey
    families: Sequence[FamilySpace]
    now: int  # on the retention clock

    def __post_init__(self) -> None:
        """Note what the history holds before this step."""
        self._volumes = [volume for family in self.families for volume in family.volumes]
        self._stored_before = self._stored()
        self._promised = PromisedSpace(self.counts, self.survey, self.now)

    async def enforce_budgets(self) -> None:
        """Thin out each history that exceeds its budget."""
        expiries = [
            _Expiry(family, volume, bits)
            for family in self.families
            for volume in family.volumes
            if (bits := family.beyond_budget(volume))
        ]
        await self._expire(expiries, cause="")

    async def relieve_disks(
        self, written: Mapping[bytes, int], kinds: Container[int], *, only_writers: bool
    ) -> None:
        """Help the disks that history can help. The garbage must be deleted, and the survey new.

        `written` has the bytes that each volume has added in this cycle, and `kinds` the objects
        that the collector can delete now.
        """
        counts = self.counts
        report = self.report
        sizes = (outlook.space["disk_total"] for outlook in self.survey.outlooks.values())
        notable = NOTABLE * min(sizes, default=inf)
        heavy = max(notable, WRITERS_SHARE * max(written.values(), default=0))
        writers = {volume_id for volume_id, size in written.items() if size >= heavy}
        keeps_writing = report.round - counts.note(WRITTEN_IN) <= SETTLE_CYCLES
        if writers:
            counts.put_note(WRITTEN_IN, report.round)
        if counts.note(EXPIRED_IN) and report.round - counts.note(EXPIRED_IN) < SETTLE_CYCLES:
            report.expiring = report.pressing = True
            return
        disks = [disk for disk in self.survey.outlooks if disk.kind in kinds]
        short = [disk for disk in disks if self._is_short(disk)]
        needs = {disk: need for disk in short if (need := self._need(disk))}
        for disk in short:
            report.pressing |= await self._promised.claim(disk)
        if not needs:
            counts.put_note(WARNED, 0)
            return
        garbage_flows = report.deleted_bytes >= notable
        goals = self._for_writers(needs, with_rate=keeps_writing)
        plan = self._plan(goals, self._with_busier(writers))
        if only_writers and not plan.expiries:
            return
        if not plan.expiries and not garbage_flows and self._outweigh_others(writers):
            urgent = {disk: needs[disk].urgent_goals for disk in goals}
            plan = self._plan(urgent, writers, with_last_resort=True)
        if plan.expiries:
            counts.put_note(WARNED, 0)
        else:
            swing = max(sum(written.values()), report.deleted_bytes)
            plan = self._plan_for_all(
                needs, writers | self._beyond(swing), garbage_flows=garbage_flows
            )
        if plan.expiries:
            await self._expire(plan.expiries, self._describe(plan))
            self._promised.promise({disk: self._freed_now(disk) for disk in plan.helped})
            counts.put_note(EXPIRED_IN, report.round)
            report.expiring = report.pressing = True

    def warn_of_anchors(self) -> None:
        """Report each volume whose anchors may expire if a disk grows by a few per cent."""
        near = [disk for disk in self.survey.outlooks if self._to_warning(disk) < 0]
        if not near:
            return
        givers = {volume.info.volume_id for volume in self._volumes}
        others = [_offer(family, givers, with_last_resort=False) for family in self.families]
        spare = sum((total_of(offer.space) for offer in others), Counter[int]())
        if not (disks := [disk for disk in near if self._needs_anchors_soon(disk, spare)]):
            return
        kinds = {user.kind for disk in disks for user in self.survey.sharing(disk)}
        worst = min(disks, key=self._to_warning)
        name = self.cluster.get_map().name_of(worst.number)
        when = "before kubelet evicts pods" if self._has_kubelet(worst) else "if it refuses data"
        for offer in others:
            space = _offer(offer.family, givers, with_last_resort=True).space
            holding = reduce(
                or_, (h for h, sizes in space.items() if any(map(sizes.get, kinds))), 0
            )
            for volume, first_to_go in offer.orders.items():
                last = holding & volume.expirable & ~holders_of(first_to_go)
                dates = [local_time(s.time) for bit, s in volume.points.items() if last >> bit & 1]
                if dates:
                    what = f"its anchors ({', '.join(dates)}), to free space on {name} {when}"
                    self.report.at_risk.append((volume.info.name, what))

    # ------------------------------------------------------------------ what disks need

    def _has_kubelet(self, disk: GcDisk) -> bool:
        return bool(self.survey.outlooks[disk].space.get("kubelet_watches"))

    def _to_warning(self, disk: GcDisk) -> float:
        """Return the bytes until anchors are at risk, if no other history gives way."""
        outlook = self.survey.outlooks[disk]
        margin = LASTING_MARGIN + KUBELET_LEAD if self._has_kubelet(disk) else 0
        return outlook.room - margin * outlook.space["disk_total"]

    def _needs_anchors_soon(self, disk: GcDisk, spare: Counter[int]) -> bool:
        """Whether a disk lacks more than the `spare` history can give, and anchors would help."""

        def on_disk(stored: Counter[int]) -> float:
            users = self.survey.sharing(disk)
            return sum(stored[user.kind] * self._shares.get(user, 0) for user in users)

        held = on_disk(self._stored())
        portion = self._portion(disk)
        # A margin takes no less than a portion, and a writer may go before the history of others.
        certain = max(0, on_disk(spare) - portion - (held - on_disk(spare)) / OUTWEIGHS)
        is_useful = self.survey.outlooks[disk].room < 0 or held >= portion / 2
        return is_useful and self._to_warning(disk) + certain < 0

    def _stored(self) -> Counter[int]:
        return sum((volume.expirable_stored for volume in self._volumes), Counter[int]())

    @cached_property
    def _shares(self) -> dict[GcDisk, float]:
        return self.survey.shares()

    def _is_short(self, disk: GcDisk) -> bool:
        outlook = self.survey.outlooks[disk]
        is_in_margin = outlook.has_grown and outlook.room < outlook.margin
        has_level = DiskShortage.of(ROLES[disk.kind], outlook.space) is not None
        return (has_level or is_in_margin) and disk in self._shares

    def _need(self, disk: GcDisk) -> _DiskNeed | None:
        outlook = self.survey.outlooks[disk]
        shortage = DiskShortage.of(ROLES[disk.kind], outlook.space)
        level = shortage.level if shortage else DiskLevel.OK
        coming = sum(map(self._freed_now, self.survey.sharing(disk)))
        if level is not DiskLevel.FULL:  # Writers must not wait for compaction.
            coming += self._promised.outstanding(disk)

        def goal(margin: int) -> int:
            lacking = margin - outlook.room - coming
            return max(lacking, self._portion(disk)) if outlook.has_grown and lacking > 0 else 0

        goals = [goal(0), goal(outlook.lasting_margin)]
        if shortage and shortage.least > coming:
            goals += [shortage.least - coming, shortage.wanted - coming]
        next_level = DiskLevel(min(level + 1, DiskLevel.FULL))
        next_margin = goal(outlook.margin - outlook.beyond_near(next_level))
        goals = sorted(filter(None, goals))
        urgent_goals = self._urgent_goals(disk, shortage, coming)
        if self._has_kubelet(disk):
            urgent_goals += goals
        need = _DiskNeed(level, goals, goal(outlook.margin), next_margin, urgent_goals)
        return need if need.goals or need.margin or need.urgent_goals else None

    def _urgent_goals(self, disk: GcDisk, shortage: DiskShortage | None, coming: int) -> list[int]:
        """Return the bytes with which a disk would accept the data that it refuses."""
        if shortage is None:
            return []
        outlook = self.survey.outlooks[disk]
        lacking = []
        refusing = outlook.refusing_levels
        # At `FULL`, writers wait for space instead of sending data that would be refused.
        if shortage.level in (*refusing, DiskLevel.FULL) and shortage.least > coming:
            lacking += [shortage.least, shortage.wanted]
        for level in refusing:
            if DiskLevel.OK < level < shortage.level:
                lacking.append(-outlook.room - outlook.beyond_near(level))
        return [size - coming for size in lacking if size > coming]

    def _portion(self, disk: GcDisk) -> int:
        """The least that helps a margin. Without it, slow growth would eat each small history."""
        return ceil(int(self.survey.outlooks[disk].space["disk_total"]) / 100)

    def _for_writers(self, needs: Mapping[GcDisk, _DiskNeed], *, with_rate: bool) -> _Goals:
        """Return goals that include each part of the margin, since it delays the level.

        A single write says nothing about a rate, so only continued growth needs the whole margin.
        """
        goals = {}
        for disk, need in needs.items():
            is_growing = with_rate and disk in self.survey.growing
            last = need.margin if is_growing else max(need.goals, default=0)
            if need.margin and last:
                part = self._portion(disk)
                first = part if need.level is DiskLevel.OK else min(need.goals, default=part)
                goals[disk] = [*need.goals, *range(first, last, part), last]
                if is_growing and need.next_margin:  # Live data may keep the disk at its level.
                    goals[disk] += [*range(part, need.next_margin, part), need.next_margin]
        return goals

    def _freed_now(self, disk: GcDisk) -> int:
        """The bytes that the expiries of this cycle will free on a disk."""
        freed = self._stored_before[disk.kind] - self._stored()[disk.kind]
        return int(freed * self._shares.get(disk, 0))

    # ------------------------------------------------------------------ what gives way

    def _with_busier(self, writers: Container[bytes]) -> set[bytes]:
        """Return the writers, and the volumes that exceed them all in recent writes and history.

        The volume that has filled the disk may pause just while a quiet one is overwritten, whose
        history is then needed most.
        """
        volumes = self._volumes
        writing = [volume for volume in volumes if volume.info.volume_id in writers]
        written = max((volume.written for volume in writing), default=inf)
        held = max((volume.held.total() for volume in writing), default=0)
        busier = [v for v in volumes if v.written > written and v.held.total() > held]
        return {volume.info.volume_id for volume in (*writing, *busier)}

    def _outweigh_others(self, writers: Container[bytes]) -> bool:
        """Whether all other history could only briefly delay the expiry of the writers' own."""
        own = sum(v.expirable_stored.total() for v in self._volumes if v.info.volume_id in writers)
        return own > OUTWEIGHS * (self._stored().total() - own)

    def _beyond(self, swing: int) -> set[bytes]:
        """Return all volumes but the smallest histories that together hold less than `swing`."""
        volumes = sorted(self._volumes, key=lambda volume: volume.reclaimable.total())
        totals = [*accumulate(volume.reclaimable.total() for volume in volumes)]
        spared = bisect_left(totals, swing)
        empty = bisect_left(totals, 1)  # These may still share their holdings with a clone.
        return {volume.info.volume_id for volume in (*volumes[:empty], *volumes[spared:])}

    def _plan_for_all(
        self, needs: Mapping[GcDisk, _DiskNeed], givers: Container[bytes], *, garbage_flows: bool
    ) -> _ExpiryPlan:
        """Plan for the disks that have waited long enough, or else report what is at risk."""
        counts = self.counts
        report = self.report
        plan = self._plan_in_order(needs, givers)
        if not plan.expiries:
            counts.put_note(WARNED, 0)
            return plan
        if garbage_flows or not counts.note(WARNED):
            counts.put_note(CALM_SINCE, report.round)
        since = min(counts.note(WARNED) or self.now, self.now)
        counts.put_note(WARNED, since)
        is_calm = report.round - counts.note(CALM_SINCE) >= SETTLE_CYCLES
        due = {}
        # The warning period of one disk must not delay the last resort for another.
        urgent = [disk for disk, need in needs.items() if need.urgent_goals]
        for disk in dict.fromkeys([*plan.helped, *urgent]):
            if self.survey.outlooks[disk].has_grown or self.survey.has_refused(disk):
                report.pressing |= disk in plan.helped
                wait = 0 if is_calm else GARBAGE_WAIT
            else:
                wait = WARNING[needs[disk].level]
            if self.now - since >= wait * SECOND:
                due[disk] = needs[disk]
        report.expiring = True
        ready = plan if due.keys() == plan.helped.keys() else self._plan_in_order(due, givers)
        if not ready.expiries:
            cause = self._describe(plan)
            for expiry in plan.expiries:
                what = f"{_describe_points(expiry.states)}, {cause}"
                report.at_risk.append((expiry.volume.info.name, what))
        return ready

    def _plan_in_order(
        self, needs: Mapping[GcDisk, _DiskNeed], givers: Container[bytes]
    ) -> _ExpiryPlan:
        firm = {disk: need.goals for disk, need in needs.items()}
        growing = {
            disk: [*need.goals, need.margin]
            for disk, need in needs.items()
            if need.margin and disk in self.survey.growing
        }
        plan = self._plan(firm | growing, givers)
        if plan.expiries:
            return plan
        urgent = {disk: need.urgent_goals for disk, need in needs.items()}
        return self._plan(urgent, givers, with_last_resort=True)

    def _plan(
        self, goals: _Goals, givers: Container[bytes], *, with_last_resort: bool = False
    ) -> _ExpiryPlan:
        """Reach each disk's furthest goal that these volumes allow, and spare all that is left."""
        if not self._reachable(goals, self._stored()):
            return _ExpiryPlan([], {})
        offers = [_offer(f, givers, with_last_resort=with_last_resort) for f in self.families]
        offers.sort(key=lambda offer: max((volume.written for volume in offer.orders), default=0))
        held = sum((total_of(offer.space) for offer in offers), Counter[int]())
        helped = self._reachable(goals, held)
        slack = dict(held)
        for disk, goal in helped.items():
            left = held[disk.kind] - int(goal / self._shares[disk])
            slack[disk.kind] = min(slack[disk.kind], left)
        expiries = []
        for offer in offers if helped else ():
            gone = offer.family.give_way(offer.space, offer.orders, slack)
            due = offer.family.without_doubtful(gone)
            expiries += [
                _Expiry(offer.family, volume, bits) for volume, bits in due.items() if bits
            ]
        return _ExpiryPlan(expiries, helped)

    def _reachable(self, goals: _Goals, held: Counter[int]) -> dict[GcDisk, int]:
        """Return each disk's furthest goal within its share of these stored bytes.

        On a shared file system, chunks go first, because they are freed sooner than tree nodes.
        """
        reached: dict[GcDisk, int] = {}
        for disk in goals:
            users = [user for user in self.survey.sharing(disk) if user in goals]
            offered = {user: int(held[user.kind] * self._shares[user]) for user in users}
            possible = (n for user in users for n in goals[user] if n <= sum(offered.values()))
            if goal := max(possible, default=0):
                reached |= _divide(goal, offered)
        return reached

    def _describe(self, plan: _ExpiryPlan) -> str:
        freed = Counter[GcDisk]()  # by file system
        for disk, size in plan.helped.items():
            freed[self.survey.sharing(disk)[0]] += size
        worst = max(freed, key=freed.__getitem__)
        name = self.cluster.get_map().name_of(worst.number)
        more = len(freed) - 1
        others = f" and on {count(more, 'other disk')}" if more else ""
        return f"to free {human_size(freed[worst])} on {name}{others}"

    # ------------------------------------------------------------------ the expiry

    async def _expire(self, expiries: Sequence[_Expiry], cause: str) -> None:
        """Remove restore points. `cause` names the disks, and is empty for a budget."""
        if not expiries:
            return
        async with open_session(
            self.cluster, SYSTEM_VOLUME, name=WorkerName.COLLECTOR, deadline=TIMEOUT
        ) as session:
            for expiry in expiries:
                await self._expire_one(session, expiry, cause)

    async def _expire_one(self, session: Session, expiry: _Expiry, cause: str) -> None:
        volume = expiry.volume
        gone = expiry.states
        log.log(
            logging.WARNING if cause else logging.INFO,
            "volume %s: expiring %s, %s",
            volume.info.name,
            _describe_points(gone),
            cause or "to meet its history budget",
        )
        later = (state.time for state in volume.history if state.seq > gone[-1].seq)
        thinned = ThinnedPeriod.of(volume.info.params).extended(
            gone[0].time,
            next(later, self.now),
            [state.time for state in volume.history],
            is_tolerated=not volume.usage(self.now).complete_since,
        )
        successors = inherit_writers(volume.history, {state.seq for state in gone})
        anchors = {volume.points[bit] for bit in volume.anchors if bit in expiry.bits}
        for change in HistoryChange(volume.info, successors, gone, ()).parts():
            await session.transact(partial(self._commit, change, thinned, cause, anchors))
        params = {**volume.info.params, retention.THINNED: tuple(thinned)}
        volume.info = volume.info._replace(params=as_volume_params(params))
        rewritten = {state.seq: state for state in successors}
        volume.history = [rewritten.get(state.seq, state) for state in volume.history]
        expiry.family.expired(volume, expiry.bits)
        self.report.states -= len(gone)
        self.report.dropped += len(gone)

    def _commit(
        self,
        change: HistoryChange,
        thinned: ThinnedPeriod,
        cause: str,
        anchors: Container[State],
        txn: Txn,
    ) -> None:
        def noted(params: dict[str, object]) -> dict[str, object]:
            if any(params.get(key) != change.info.params.get(key) for key in _SETTINGS):
                raise InvalidArgument(f"a setting of volume {change.info.name} has just changed")
            params = {**params, retention.THINNED: tuple(thinned)}
            if cause and change.gone:
                dates = [state.time for state in change.gone]
                record = EarlyExpiryRecord.of(params).extended(self.now, dates, cause)
                if lost := [state.time for state in change.gone if state in anchors]:
                    record = record.with_anchor(self.now, min(lost))
                params[retention.EXPIRED_EARLY] = tuple(record)
            return params

        change_params(txn, change.info, noted)
        batch_transaction([change], in_round=lambda: False)(txn)


def _divide(goal: int, offered: Mapping[GcDisk, int]) -> dict[GcDisk, int]:
    """Take a goal from the first disk that suffices, or else from all in proportion."""
    for disk, size in offered.items():
        if size >= goal:
            return {disk: goal}
    return {disk: goal * size // sum(offered.values()) for disk, size in offered.items()}


def _offer(family: FamilySpace, givers: Container[bytes], *, with_last_resort: bool) -> _Offer:
    orders = {}
    for volume in sorted(family.volumes, key=lambda volume: volume.written):
        if volume.info.volume_id in givers:
            bits, last_resort = family.keeping_order(volume)
            spared = 0 if with_last_resort else last_resort
            orders[volume] = [bit for bit in bits if not spared >> bit & 1]
    candidates = sum(map(holders_of, orders.values()))
    space = family.held_by(candidates, lambda holding: {holding.kind: holding.stored})
    return _Offer(family, orders, space)


def _describe_points(gone: Sequence[State]) -> str:
    first = local_time(gone[0].time)
    last = local_time(gone[-1].time)
    return f"{count(len(gone), 'restore point')} from {first} to {last}"
