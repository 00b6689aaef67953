"""Expires history early if that helps a disk.

A volume's *history* is its restore points (`State`), and its *minimum* is the recent part that must
not expire early. A *family* is a volume and its clones. A disk's *level* is the highest usage
threshold that it has reached. A *note* is a named integer that `RefCounts` keeps between cycles,
and is 0 if it is not set.

History expires only if that takes a disk out of its level. The collector then frees what the disk
needs, or 1 % of the disk if that is more. The newest trees, the snapshots and each volume's minimum
are no candidates. It spares all restore points that it can: first the families that hold least, and
within a family those that thinning would keep longest. The others are reported as at risk, and
expire after the warning period.

The collector then rests until the garbage is deleted and compacted, because the disk would ask for
the same space again. While a disk refuses writes, it waits only for the deletion.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from dfs.base.disk_limits import DiskLevel, DiskLimits
from dfs.base.formatting import count, human_size, local_time
from dfs.base.hashing import partition_of
from dfs.base.ids import SYSTEM_VOLUME, stored_ids
from dfs.client import states
from dfs.client.capacity import MIN_FREE_BYTES, is_full
from dfs.client.connect import Cluster
from dfs.client.registry import Registry, VolumeInfo, change_params
from dfs.client.session.session import open_session
from dfs.client.states import State
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK, METADATA
from dfs.errors import DfsError, InvalidArgument
from dfs.metadata.gc import refcounts as table
from dfs.metadata.gc.history import HistoryChange, batch_transaction, inherit_writers
from dfs.metadata.gc.history_space import GcDisk, HeldSpace, Scales, measure, spare, total_of
from dfs.metadata.gc.refcounts import RefCounts
from dfs.metadata.gc.report import GcReport
from dfs.metadata.leader.clients.exclusion import COLLECTOR_SESSION
from dfs.volume import retention
from dfs.volume.retention import EarlyExpiryRecord
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

SECOND = 10**9
# Seconds for which health warns before history expires. At `FULL`, writers are waiting.
WARNING = {DiskLevel.NEAR: 900, DiskLevel.BACKFILL: 60, DiskLevel.FULL: 0}
SETTLE_CYCLES = 3  # after an expiry, in which its garbage is deleted
SETTLE_SECONDS = 120  # the same for compaction, unless writers are waiting
REST_FACTOR = 10  # the pause after a measurement without a result, as a multiple of its length
LOCATE_LIMIT = 1000  # chunks in one request
TIMEOUT = 30.0  # seconds for tree nodes, and for a commit

# Notes
WARNED = "history is at risk since"  # ns
EXPIRED_IN = "history expired early in cycle"
RESTS_UNTIL = "no early expiry before"  # ns

Call = Callable[[int, int, str, tuple[Any, ...]], Awaitable[Any]]  # kind, number, method, arguments


class DiskShortage(NamedTuple):
    """What one disk needs, in bytes."""

    level: DiskLevel
    least: int  # to leave that level, so that freeing less is useless
    wanted: int  # what the collector tries to free: `least`, or 1 % of the disk if that is more

    @classmethod
    def of(cls, role: str, space: Mapping[str, Any]) -> "DiskShortage | None":
        """Judge the reply to `node.space`."""
        limits = DiskLimits(*space.get("disk_limits", ()))  # COMPAT(0.4): the defaults
        total = space["disk_total"]
        free = space["disk_free"]
        level = DiskLevel[space["disk_level"].upper()]
        if level is DiskLevel.OK:
            return None
        least = limits.free_to_leave(level, total) - free
        if is_full(role, dict(space)):  # A chunkserver refuses writes just before that level.
            for_a_chunk = total - limits.room(total, total) + MIN_FREE_BYTES - free
            least = max(least if level is DiskLevel.FULL else 0, for_a_chunk * (role == CHUNK))
            level = DiskLevel.FULL
        least = max(least, MIN_FREE_BYTES if role == CHUNK else 1)  # Less would hold no chunk.
        return cls(level, least, max(least, total // 100))


@dataclass(slots=True)
class _Family:
    """Volumes that share data, and the roots that only their expirable history retains."""

    dates: dict[bytes, int] = field(default_factory=dict)  # by root
    space: HeldSpace = field(default_factory=dict)

    @property
    def roots(self) -> list[bytes]:
        return sorted(self.dates, key=lambda root: self.dates[root])


@dataclass(slots=True)
class EarlyExpiry:
    """The last step of one GC cycle. The counts must be complete, and the garbage deleted."""

    cluster: Cluster
    counts: RefCounts
    report: GcReport
    call: Call
    now: int  # on the retention clock

    async def run(
        self, disks: Collection[GcDisk], lasting: Collection[bytes], order: Sequence[bytes]
    ) -> None:
        """Help those of `disks` that history can help. Raises `DfsError`.

        `lasting` has the roots that something else retains. `order` has the families whose history
        may expire, beginning with those that probably hold most.
        """
        counts = self.counts
        report = self.report
        shortages = await self._shortages(disks)
        writers_wait = any(shortage.level is DiskLevel.FULL for shortage in shortages.values())
        if counts.note(EXPIRED_IN) and report.round - counts.note(EXPIRED_IN) < SETTLE_CYCLES:
            report.expiring = True
            return
        rest_left_ns = counts.note(RESTS_UNTIL) - self.now
        if not shortages or (0 < rest_left_ns < retention.EXPIRY_SHOWN and not writers_wait):
            counts.put_note(WARNED, 0)
            return
        async with open_session(
            self.cluster, SYSTEM_VOLUME, name=COLLECTOR_SESSION, deadline=TIMEOUT
        ) as session:
            volumes = Registry(self.cluster, session)
            began = self.cluster.clock.elapsed_ns()
            histories = [
                (info, await session.read(partial(states.history, volume_id=info.volume_id)))
                for info in await volumes.list()
            ]
            candidates = self._candidates(histories, lasting)
            families = await self._measure(
                [candidates[f] for f in order if f in candidates], shortages
            )
            helped, roots = _choose(families, shortages, self.now)
            if not helped:
                counts.put_note(WARNED, 0)
                took = self.cluster.clock.elapsed_ns() - began
                counts.put_note(RESTS_UNTIL, self.now + REST_FACTOR * took)
                return
            counts.put_note(WARNED, since := min(counts.note(WARNED) or self.now, self.now))
            due = {d: s for d, s in helped.items() if self.now - since >= WARNING[s.level] * SECOND}
            if due:
                _, roots = _choose(families, due, self.now)
            cause = self._describe(due or helped)
            for info, history in histories:
                gone = [state for state in history if state.root in roots]
                if gone and due:
                    await self._expire(volumes, info, history, gone, cause)
                elif gone:
                    report.at_risk.append((info.name, f"{_describe_points(gone)}, {cause}"))
            report.expiring = True
            if due:
                counts.put_note(EXPIRED_IN, report.round)
                counts.put_note(RESTS_UNTIL, self.now + SETTLE_SECONDS * SECOND)

    async def _shortages(self, disks: Collection[GcDisk]) -> dict[GcDisk, DiskShortage]:
        found = {}
        for disk in sorted(disks):
            try:
                (space,), _ = await self.call(*disk, "node.space", ())
            except DfsError as e:
                self.report.held_up.append(f"free space of node {disk.number}: {e}")
                continue
            if shortage := DiskShortage.of(CHUNK if disk.kind == table.CHUNK else METADATA, space):
                found[disk] = shortage
        return found

    def _candidates(
        self, histories: Sequence[tuple[VolumeInfo, list[State]]], lasting: Collection[bytes]
    ) -> dict[bytes, _Family]:
        """Group the roots that may expire by family."""
        stays = set(lasting)
        counted = self.counts.roots()
        for info, history in histories:
            stays.update(state.root for state in protected_states(info, history, self.now))
        families: dict[bytes, _Family] = defaultdict(_Family)
        for _, history in histories:
            for state in history:
                if state.root in counted and state.root not in stays:
                    families[counted[state.root]].dates[state.root] = state.time
        return families

    async def _measure(
        self, families: Sequence[_Family], shortages: Mapping[GcDisk, DiskShortage]
    ) -> list[_Family]:
        """Measure families until they hold enough for all disks, and return these."""
        fetch = partial(self.cluster.blobs.get_many, timeout=TIMEOUT)
        scales = Scales(
            partial(self._weigh_chunks, shortages), partial(self._weigh_node, shortages)
        )
        held = Counter[GcDisk]()
        measured = []
        for family in families:
            family.space = await measure(self.counts, fetch, family.roots, scales)
            held += total_of(family.space)
            measured.append(family)
            if all(held[disk] >= shortage.wanted for disk, shortage in shortages.items()):
                break
        return measured

    def _weigh_node(self, disks: Collection[GcDisk], name: bytes, size: int) -> Counter[GcDisk]:
        replicas = self.cluster.get_map().replicas(METADATA, partition_of(name))
        homes = (GcDisk(table.NODE, number) for number in replicas)
        return Counter({disk: size for disk in homes if disk in disks})

    async def _weigh_chunks(
        self, disks: Collection[GcDisk], ids: Sequence[bytes]
    ) -> dict[bytes, Counter[GcDisk]]:
        """Ask the servers, because only they know how well a chunk was compressed."""
        known = self.cluster.get_map()
        asked: dict[GcDisk, list[tuple[bytes, bytes]]] = defaultdict(list)
        for chunk_id in ids:
            for stored in stored_ids(chunk_id):
                for number in chunk_replicas.replicas_of(known, stored):
                    if (disk := GcDisk(table.CHUNK, number)) in disks:
                        asked[disk].append((chunk_id, stored))
        found: dict[bytes, Counter[GcDisk]] = defaultdict(Counter)
        for disk, pairs in asked.items():
            for start in range(0, len(pairs), LOCATE_LIMIT):
                page = pairs[start : start + LOCATE_LIMIT]
                names = tuple(stored for _, stored in page)
                (_, places), _ = await self.call(*disk, "chunk.locate", (names,))
                for (chunk_id, _), place in zip(page, places, strict=True):
                    if place is not None:
                        _, _, size, _ = place
                        found[chunk_id][disk] += size
        return found

    def _describe(self, shortages: Mapping[GcDisk, DiskShortage]) -> str:
        known = self.cluster.get_map()
        disk, worst = max(shortages.items(), key=lambda pair: pair[1])
        others = f" and on {count(len(shortages) - 1, 'other disk')}" if len(shortages) > 1 else ""
        return f"to free {human_size(worst.least)} on {known.name_of(disk.number)}{others}"

    async def _expire(
        self,
        volumes: Registry,
        info: VolumeInfo,
        history: list[State],
        gone: list[State],
        cause: str,
    ) -> None:
        log.warning("volume %s: expiring %s, %s", info.name, _describe_points(gone), cause)
        successors = inherit_writers(history, {state.seq for state in gone})
        for change in HistoryChange(info, successors, gone, ()).parts():
            await volumes.session.transact(partial(self._commit, change, cause))
        self.report.states -= len(gone)
        self.report.dropped += len(gone)

    def _commit(self, change: HistoryChange, cause: str, txn: Txn) -> None:
        def noted(params: dict[str, Any]) -> dict[str, Any]:
            if params.get(retention.MINIMUM) != change.info.params.get(retention.MINIMUM):
                raise InvalidArgument(f"the minimum of volume {change.info.name} has just changed")
            dates = [state.time for state in change.gone]
            record = EarlyExpiryRecord.of(params).extended(self.now, dates, cause)
            return {**params, retention.EXPIRED_EARLY: tuple(record)} if dates else params

        change_params(txn, change.info, noted)
        batch_transaction([change], in_round=lambda: False)(txn)


def protected_states(info: VolumeInfo, history: Sequence[State], now: int) -> Sequence[State]:
    """The restore points that a volume's minimum protects. An invalid policy protects all."""
    try:
        retention.policy_of(info.params)
        minimum = retention.minimum_of(info.params)
    except InvalidArgument:  # Health reports it.
        return history
    return history[retention.first_protected([state.time for state in history], now, minimum) :]


def _choose(
    families: Sequence[_Family], shortages: Mapping[GcDisk, DiskShortage], now: int
) -> tuple[dict[GcDisk, DiskShortage], set[bytes]]:
    """Return the disks that can be helped, and the roots that must expire for them."""
    held = sum((total_of(family.space) for family in families), Counter[GcDisk]())
    helped = {disk: need for disk, need in shortages.items() if held[disk] >= need.least}
    # Each disk can keep this many bytes of history, and still get what it wants.
    slack = {disk: max(0, held[disk] - need.wanted) for disk, need in helped.items()}
    gone: set[bytes] = set()
    # The families that hold least come first, so that they keep all their history.
    for family in sorted(families, key=lambda f: sum(total_of(f.space)[d] for d in helped)):
        roots = family.roots
        dates = [family.dates[root] for root in roots]
        # `spare` takes and returns indexes into `roots`, and subtracts what it keeps from `slack`.
        kept = spare(family.space, retention.least_useful(dates, now, len(dates))[::-1], slack)
        gone.update(root for bit, root in enumerate(roots) if bit not in kept)
    return helped, gone


def _describe_points(gone: Sequence[State]) -> str:
    first = local_time(gone[0].time)
    last = local_time(gone[-1].time)
    return f"{count(len(gone), 'restore point')} from {first} to {last}"
