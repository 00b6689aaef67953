"""Keeps a summary of every volume up to date, and asks only about volumes that are in use.

`node.status` lists the length of each journal. The monitor asks again only about volumes whose
journal has grown or that have sessions, and it reads only the new entries of the registry.

In this module, `key` is a volume ID, and a *seq* is a position in a journal. The *era* counts the
forced recoveries of the cluster. A volume's *links* connect it with mirrors and other sites.
"""

from collections import defaultdict
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import trio

from dfs.base.ids import SYSTEM_VOLUME, scheme_in
from dfs.client import states
from dfs.client.connect import Cluster
from dfs.client.registry import CREATED, SEALED_KEY, Registry, VolumeInfo
from dfs.client.volumes.links import VolumeLinks
from dfs.client.volumes.usage import BATCH, decode_usage
from dfs.cluster.eras import era_of
from dfs.cluster.map import CHUNK
from dfs.errors import DfsError, NotHome, VolumeDeleted, VolumeNotFound, from_wire
from dfs.geo.reports import ReportReader
from dfs.monitor.replicas import TIMEOUT, ReplicaPosition, peek
from dfs.monitor.report import ClientActivity, PeerState, VolumeSummary
from dfs.rpc import calls
from dfs.volume import retention
from dfs.volume.block import fs_type_of
from dfs.volume.history_budget import BUDGET
from dfs.volume.parameters import stored_problems
from dfs.volume.retention import EarlyExpiryRecord
from dfs.wire.geo_report import MIRROR, SESSION_NAME, SOURCE, GeoReport
from dfs.wire.methods import volume_rpc

if TYPE_CHECKING:
    from dfs.client.session.view.fixed import FixedSession

SESSION_TIMEOUT = 15.0  # seconds of silence after which a client counts as gone
PARALLEL = 16  # requests for replication reports


class VolumeTracker:
    """The last known state of all volumes. A cancelled update keeps what it has read."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._registry: FixedSession | None = None
        self._listed = (-1, -1)  # the era and the registry's seq, as of `_volumes`; -1 = never read
        self._volumes: dict[bytes, VolumeSummary] = {}
        self._links: dict[bytes, tuple[VolumeLinks, ReportReader]] = {}
        self._creators: dict[bytes, set[str]] = {}  # of the snapshots of each volume
        self._idle: dict[bytes, ReplicaPosition] = {}  # where a volume without sessions was read
        self.directory_quotas: dict[bytes, bytes] = {}  # encoded, for the volumes that have any
        self.expired_early: dict[str, EarlyExpiryRecord] = {}  # by name
        self._copies = 0  # the cluster's default, as of `_idle`

    def has_snapshot_by(self, volume: VolumeSummary, creator: str) -> bool:
        """Whether `creator` has made one of the volume's snapshots."""
        return creator in self._creators.get(bytes.fromhex(volume.id), ())

    def summaries(self) -> list[VolumeSummary]:
        """Return copies of the summaries, by name."""
        return [replace(volume) for volume in self._volumes.values()]

    async def update(self, replicas: dict[bytes, ReplicaPosition]) -> dict[str, DfsError]:
        """Read what has changed, and return errors by volume name. Raises those of the registry."""
        if SYSTEM_VOLUME not in replicas:
            raise VolumeNotFound("the cluster has no system volume: run `dfs cluster bootstrap`")
        await self._list(replicas[SYSTEM_VOLUME])
        if (copies := self._cluster.get_map().copies(CHUNK)) != self._copies:
            self._copies = copies
            self._idle = {}
        wanted: dict[str, list[bytes]] = defaultdict(list)
        for key, volume in self._volumes.items():
            if volume.state == CREATED and key in replicas and self._idle.get(key) != replicas[key]:
                wanted[replicas[key].address].append(key)
        failures: dict[str, DfsError] = {}
        limit = trio.CapacityLimiter(PARALLEL)
        async with trio.open_nursery() as nursery:
            for address, keys in wanted.items():
                nursery.start_soon(self._read_usage, address, keys, replicas, failures)
            for key in self._links:
                nursery.start_soon(self._read_links, key, limit)
        return failures

    async def _list(self, replica: ReplicaPosition) -> None:
        era = era_of(self._cluster.get_map().epoch)
        if self._listed == (era, replica.seq):
            return
        # A forced recovery may have replaced the end of the journal.
        known = self._registry if era == self._listed[0] else None
        self._registry = session = await peek(self._cluster, SYSTEM_VOLUME, replica, known)
        volumes = {}
        links = {}
        expired = {}
        for info in await Registry(self._cluster, session).list():
            key = info.volume_id
            volume = volumes[key] = self._volumes.get(key) or VolumeSummary(info.name, key.hex())
            volume.name, volume.state = info.name, info.state
            volume.encrypted = bool(info.params.get(SEALED_KEY))
            volume.block = fs_type_of(info.params)
            volume.invalid_settings = [*stored_problems(info.name, info.params)]
            keeps_history = info.params.get(retention.PARAMETER) != retention.NONE
            volume.lacks_budget = keeps_history and BUDGET not in info.params
            expired[info.name] = EarlyExpiryRecord.of(info.params)
            snapshots = await session.read(partial(states.snapshots, volume_id=key))
            self._creators[key] = {name for snapshot in snapshots for name in snapshot.made_by}
            volume.snapshots = sum(states.until(snapshot.name) is None for snapshot in snapshots)
            _note_claim(volume, info, snapshots)
            if info.state == CREATED and (settings := VolumeLinks.of(key, info.params)):
                links[key] = settings, ReportReader(self._cluster, key)
            else:
                volume.peers = []
                volume.paused = False
                volume.conflicts = 0
                volume.site_actors = 0
        self._volumes, self._links, self._listed = volumes, links, (era, replica.seq)
        self.expired_early = expired
        self.directory_quotas = {k: v for k, v in self.directory_quotas.items() if k in volumes}
        self._creators = {key: self._creators[key] for key in volumes}
        self._idle = {key: position for key, position in self._idle.items() if key in volumes}

    async def _read_usage(
        self,
        address: str,
        keys: list[bytes],
        replicas: dict[bytes, ReplicaPosition],
        failures: dict[str, DfsError],
    ) -> None:
        for start in range(0, len(keys), BATCH):
            batch = tuple(keys[start : start + BATCH])
            request = volume_rpc.VolumesRequest(volumes=batch)
            try:
                reply, _ = await calls.call(
                    self._cluster.rpc, address, volume_rpc.SUMMARIES, request, timeout=TIMEOUT
                )
            except DfsError as e:
                failures[replicas[batch[0]].node] = e
                return
            for key, summary in zip(batch, reply.volumes, strict=True):
                error = self._note_usage(key, summary, replicas[key])
                # With these two errors, the volume is just leaving the node.
                if error is not None and not isinstance(error, VolumeDeleted | NotHome):
                    failures[self._volumes[key].name] = error

    def _note_usage(
        self, key: bytes, summary: volume_rpc.ReplicaSummary, position: ReplicaPosition
    ) -> DfsError | None:
        """Update a volume from a replica's summary, or return the error that prevents that."""
        if summary.error:
            return from_wire(*summary.error)
        stored = volume_rpc.USAGE.reply.decode(summary.usage)
        usage = decode_usage(*stored)
        if isinstance(usage, DfsError):
            return usage
        volume = self._volumes[key]
        volume.bytes = usage.bytes
        volume.inodes = usage.inodes
        volume.quota_bytes = usage.quota_bytes
        volume.quota_inodes = usage.quota_inodes
        self.directory_quotas.pop(key, None)
        if stored.directory_quotas:
            self.directory_quotas[key] = stored.directory_quotas
        scheme = scheme_in(usage.copies)
        # A stripe with m parity fragments survives as many losses as m + 1 replicas.
        volume.copies = scheme.m + 1 if scheme else usage.copies or self._copies
        volume.erasure = str(scheme) if scheme else None
        volume.seq = position.seq
        volume.leader = position.node if position.is_leader else ""
        volume.clients = _clients(summary.sessions)
        volume.silent_writer = _silent_writer(summary.sessions)
        if not summary.sessions:
            self._idle[key] = position
        return None

    async def _read_links(self, key: bytes, limit: trio.CapacityLimiter) -> None:
        volume = self._volumes[key]
        (links, reader) = self._links[key]
        try:
            async with limit:
                report = await reader.read()
        except DfsError as e:
            report = GeoReport(links.site, conflicts=volume.conflicts, errors={links.site: str(e)})
        now = self._cluster.clock.elapsed_ns()
        volume.paused, volume.conflicts = links.paused, report.conflicts
        volume.site_actors = report.actors or volume.site_actors
        volume.peers = [
            _peer(report, name, role, now) for name, (role, _) in sorted(links.peers.items())
        ]


def _note_claim(volume: VolumeSummary, info: VolumeInfo, snapshots: list[states.State]) -> None:
    """Add what the CSI driver has recorded; see `dfs.csi.names` and `dfs.csi.deletion`."""
    is_hidden = info.name == f"csi-deleted-{volume.id}"
    record = {} if is_hidden else info.params.get("csi", {})
    volume.claim = record.get("claim") or record.get("name", "")
    volume.left_behind = is_hidden and all(
        states.until(state.name) or states.is_backup_base(state) for state in snapshots
    )


def _clients(sessions: tuple[volume_rpc.SummarizedSession, ...]) -> list[ClientActivity]:
    return [
        ClientActivity(s.sid, s.name, s.mode, s.idle, s.has_write_lease, s.transactions)
        for s in sessions
        if s.idle is not None and s.idle <= SESSION_TIMEOUT and s.name != SESSION_NAME
    ]


def _silent_writer(sessions: tuple[volume_rpc.SummarizedSession, ...]) -> str:
    silent = (s for s in sessions if s.idle is not None and s.idle > SESSION_TIMEOUT)
    return next((s.name for s in silent if s.mode == "rwx"), "")


def _peer(report: GeoReport, name: str, role: str, now: int) -> PeerState:
    """Describe a link. Its lag is that of the slower direction, or None if that is unknown.

    `role` is that of the peer. A mirror sends nothing, and a source receives nothing.
    """
    incoming = 0.0 if role == MIRROR else report.lag(name, report.site, now)
    outgoing = 0.0 if role == SOURCE else report.lag(report.site, name, now)
    lag = None if incoming is None or outgoing is None else max(incoming, outgoing)
    return PeerState(name, role, lag, report.errors.get(name) or report.errors.get(report.site, ""))
