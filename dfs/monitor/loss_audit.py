"""Keeps the result of a census for each volume, and repeats those that may be out of date.

A result is valid only for its *basis*: the map, the chunkserver processes and the faults with which
it was made. A restart therefore cannot hide a loss, although nothing is stored. It only makes the
state of the volumes unknown until they have been audited again.

A *census* (`dfs.monitor.census`) locates the copies of a volume's chunks and tree nodes. An *audit*
takes a census and judges it. A missing object is *away* if a *silent* daemon, one whose contents
are unknown, may have it. Otherwise the object is *lost*. A result is *clean* if no copy is missing.
"""

import logging
from collections.abc import Iterator
from itertools import groupby

import trio

from dfs.admin.status import ask_daemons
from dfs.base.codec import pack, unpack
from dfs.base.hashing import digest
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client import states
from dfs.client.capacity import is_full
from dfs.client.chunks.replica_check import check_replicas
from dfs.client.connect import Cluster
from dfs.client.registry import CREATED
from dfs.cluster.map import CHUNK, METADATA
from dfs.errors import DfsError
from dfs.monitor.census import CensusTaker, VolumeCensus
from dfs.monitor.missing_objects import MissingUse
from dfs.monitor.observation import AuditResult, ClusterObservation
from dfs.monitor.replicas import TIMEOUT
from dfs.monitor.report import VolumeSummary
from dfs.rpc import calls
from dfs.wire.methods import node_rpc

log = logging.getLogger(__name__)

FORMAT = 1  # of the results that the `health` worker shares
PARALLEL = 8  # volumes
MAX_LOST = 1000  # IDs in the result of one volume
REST_FACTOR = 10  # audits that found a problem are repeated after this many times their duration
MAX_AGE = 86400.0  # seconds after which clean audits are repeated
OUTAGE_AGE = 60.0  # The minimum of that interval while a daemon cannot store its share of new data.


class LossAudit:
    """The audits of one observer, together with those of the cluster's `health` worker."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._results: dict[str, AuditResult] = {}  # by volume ID
        # By volume ID: until when `update` skips a volume whose audit took too long for a poll.
        self._rest_until: dict[str, float] = {}
        # The basis and the lost chunks, as of the last report to the chunkservers.
        self._reported: tuple[bytes, set[bytes]] = b"", set()
        self._work_left = trio.Event()

    def encode(self) -> bytes:
        """The results, as the reply to `health.audits`."""
        return pack((FORMAT, tuple((key, *result) for key, result in self._results.items())))

    async def update(self, seen: ClusterObservation, seconds: float) -> None:
        """Audit for at most `seconds`, and put the results into the observation."""
        errors: dict[str, DfsError] = {}
        with trio.move_on_after(seconds):
            if self._due(seen):
                await self._adopt_shared(seen)
            now = trio.current_time()
            due = [key for key in self._due(seen) if self._rest_until.get(key, now) <= now]
            await self._audit(seen, due, errors)
        basis = _basis(seen)
        self._results = {v.id: self._results[v.id] for v in seen.volumes if v.id in self._results}
        self._rest_until = {k: t for k, t in self._rest_until.items() if t > trio.current_time()}
        # Damage is reported until an audit shows that it is gone.
        seen.audits = {k: r for k, r in self._results.items() if r.basis == basis or r.damaged}
        seen.unaudited = {
            v.id: str(errors.get(v.id, "its audit has not finished"))
            for v in seen.volumes
            if v.state == CREATED and v.id not in seen.audits
        }
        if self._due(seen) or self._reported != (basis, self._lost_in_files()):
            self._work_left.set()

    async def wait_due(self) -> None:
        """Wait until an `update` has left work for `run_if_due`."""
        await self._work_left.wait()
        self._work_left = trio.Event()

    async def run_if_due(self, volumes: list[VolumeSummary]) -> None:
        """Audit without a time limit, and report lost chunks to their servers."""
        seen = ClusterObservation(0.0, 0.0, *await ask_daemons(self._cluster), volumes)
        if not seen.availability().can_commit(SYSTEM_VOLUME):
            return
        await self._audit(seen, self._due(seen), {})
        lost = self._lost_in_files()
        if self._reported != (news := (_basis(seen), lost)):
            try:
                await check_replicas(self._cluster, sorted(lost)[:MAX_LOST])
                self._reported = news
            except DfsError as e:
                log.info("lost chunks were not reported to their servers yet: %s", e)

    def _lost_in_files(self) -> set[bytes]:
        return {name for result in self._results.values() for name in result.lost_in_files}

    def _now(self) -> float:
        return self._cluster.clock.time_ns() / 1e9

    def _due(self, seen: ClusterObservation) -> list[str]:
        """The volumes to audit: first those without a valid result, and small ones before large."""
        basis = _basis(seen)
        now = self._now()
        rest = REST_FACTOR * sum(r.seconds for r in self._results.values() if not r.clean)
        max_age = MAX_AGE
        if _has_outage(seen):
            max_age = max(OUTAGE_AGE, REST_FACTOR * sum(r.seconds for r in self._results.values()))
        due = []  # (time of the valid result or 0, inodes or 0, volume ID)
        for volume in seen.volumes:
            known = self._results.get(volume.id)
            if volume.state != CREATED:
                continue
            if known is None or known.basis != basis:
                due.append((0.0, volume.inodes or 0, volume.id))
            elif abs(now - known.time) >= (max_age if known.clean else rest):
                due.append((known.time, 0, volume.id))
        return [key for *_, key in sorted(due)]

    async def _adopt_shared(self, seen: ClusterObservation) -> None:
        """Merge in the results of the `health` worker. A valid result wins, then the newer one."""
        basis = _basis(seen)
        for daemon in seen.serving():
            if not daemon.status.get("has_audits"):
                continue
            address = seen.map.address(METADATA, daemon.number)
            try:
                _, data = await calls.call(
                    self._cluster.rpc, address, node_rpc.HEALTH_AUDITS, (), timeout=TIMEOUT
                )
                version, rows = unpack(data)
            except DfsError as e:
                log.debug("%s did not share its audits: %s", daemon.node, e)
                continue
            for key, *fields in rows if version == FORMAT else ():
                theirs = AuditResult(*fields)
                ours = self._results.get(key, theirs)
                self._results[key] = max(ours, theirs, key=lambda r: (r.basis == basis, r.time))

    async def _audit(
        self, seen: ClusterObservation, due: list[str], errors: dict[str, DfsError]
    ) -> None:
        if not due:
            return
        taker = CensusTaker(self._cluster, seen)
        basis = _basis(seen)
        deadline = trio.current_effective_deadline()

        async def work(keys: Iterator[str]) -> None:
            for key in keys:
                began = trio.current_time()
                time = self._now()
                try:
                    found = await taker.take(bytes.fromhex(key))
                except DfsError as e:
                    errors[key] = e
                    continue
                finally:
                    took = trio.current_time() - began
                    if trio.current_time() >= deadline:
                        self._rest_until[key] = deadline + REST_FACTOR * took
                empty = AuditResult(basis, time, took)
                self._results[key] = _judge(empty, found, taker, self._results.get(key, empty))

        keys = iter(due)  # The tasks share this iterator, so each volume is audited once.
        async with trio.open_nursery() as nursery:
            for _ in range(PARALLEL):
                nursery.start_soon(work, keys)


def _has_outage(seen: ClusterObservation) -> bool:
    """Whether a daemon cannot store its share of new data."""
    idle = seen.answers.keys() - seen.availability().working
    return bool(idle) or any(is_full(d.role, d.status) for d in seen.serving())


def _basis(seen: ClusterObservation) -> bytes:
    """A digest of everything that changes when copies may have been lost or left out."""
    working = seen.availability().working
    daemons = tuple(
        (
            d.number,
            d.role,
            (d.number, d.role) in working,
            is_full(d.role, d.status),
            "REPLICA_CORRUPT" in dict(d.status.get("problems", ())),
            # `run` is a random ID that a chunkserver draws at each start.
            d.status.get("run"),
            d.status.get("lost"),
            d.status.get("quarantined"),
            d.status.get("fragments_unobtainable"),
        )
        for d in seen.serving()
    )
    return digest(pack((seen.map.epoch, daemons)))


def _judge(
    result: AuditResult, found: VolumeCensus, taker: CensusTaker, previous: AuditResult
) -> AuditResult:
    """Tell lost objects from those that a silent daemon may have, and fill in `result`."""
    silent = {role: taker.silent(role) for role in (CHUNK, METADATA)}
    known = set(previous.lost)  # These stay lost, even if a daemon has gone silent since.

    def is_lost(use: MissingUse) -> bool:
        return use.id in known or not silent[use.role]

    in_files: list[bytes] = []
    others: list[bytes] = []
    away: set[str] = set()  # roles
    lost_chunks = 0
    lost_tree = False
    files_away = False
    for _, uses in groupby(found.missing, key=lambda use: use.id):
        use = max(uses)  # a current one, if there is any
        if not is_lost(use):
            away.add(use.role)
            files_away |= bool(use.current)
            continue
        in_file = bool(use.current) and use.role == CHUNK
        lost_chunks += in_file
        lost_tree |= bool(use.current) and not in_file
        if len(named := in_files if in_file else others) < MAX_LOST:
            named.append(use.id)
    damaged = found.points_with(filter(is_lost, found.missing))
    snapshots = _snapshot_names(damaged)
    return result._replace(
        lost=(*in_files, *others)[:MAX_LOST],
        lost_chunks=lost_chunks,
        lost_tree=lost_tree,
        damaged_snapshots=snapshots,
        damaged_history=len(damaged) - len(snapshots),
        files_away=files_away,
        snapshots_away=_snapshot_names(
            found.points_with(x for x in found.missing if not is_lost(x))
        ),
        awaited=tuple((number, role) for role in sorted(away) for number in silent[role]),
        short=found.short,
        exposed=found.exposed,
        lacking=tuple(sorted(found.lacking.items())),
    )


def _snapshot_names(points: list[states.State]) -> tuple[str, ...]:
    """Return the names of the snapshots among restore points.

    Pins are snapshots that expire by themselves, so they count as history and are left out.
    """
    return tuple(p.name for p in points if p.name and states.until(p.name) is None)
