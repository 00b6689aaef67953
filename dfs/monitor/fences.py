"""Finds the fenced hosts and the pods with fenced mounts, without disturbing any volume."""

import logging
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from dfs.admin.status import ask_daemons
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.connect import Cluster
from dfs.client.volumes.usage import BATCH
from dfs.cluster.map import CHUNK
from dfs.errors import DfsError, from_wire
from dfs.monitor.observation import ClusterObservation
from dfs.monitor.replicas import TIMEOUT, ReplicaPosition, best_replicas
from dfs.mounts.conflict_sessions import fenced_pod
from dfs.rpc import calls
from dfs.volume.grants.evictions import host_of
from dfs.wire.methods import volume_rpc

log = logging.getLogger(__name__)

_RELEASES_WITHOUT_FENCES = {"0.1", "0.2", "0.3", "0.4"}  # COMPAT(0.4)


@dataclass(slots=True)
class FenceSurvey:
    """The fences of all volumes.  Hosts are named as in sessions (`session_host`)."""

    available: bool  # every volume works
    has_quorum: bool  # the cluster works, apart from single volumes
    all_enforce: bool  # no metadata node that answers is too old to know fences
    ended_at: float  # on the monotonic clock
    volumes: frozenset[bytes]  # all but the system volume
    unread: frozenset[bytes]  # those of them whose fences may be missing below
    # By host and volume: the journal entry of each active fence.
    fences: dict[str, dict[bytes, int]] = field(default_factory=dict)
    # By host and pod UID: the volumes on which a fenced mount is reported.
    fenced_pods: dict[str, dict[str, set[bytes]]] = field(default_factory=dict)


class _VolumeFences(NamedTuple):
    position: ReplicaPosition  # from which the rest was read
    fences: tuple[tuple[str, int], ...]  # as in `vol.fences`
    readers: tuple[str, ...]


class FenceTracker:
    """Repeats the survey, and asks only about the volumes whose journals have grown."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._known: dict[bytes, _VolumeFences] = {}

    async def survey(self) -> FenceSurvey:
        """Read what has changed.  Raises `DfsError`."""
        seen = ClusterObservation(0.0, 0.0, *await ask_daemons(self._cluster))
        replicas = best_replicas(seen)
        replicas.pop(SYSTEM_VOLUME, None)
        self._known = {
            volume: known
            for volume, known in self._known.items()
            if known.position == replicas.get(volume)
        }
        changed: dict[str, list[bytes]] = defaultdict(list)
        for volume in sorted(replicas.keys() - self._known.keys()):
            changed[replicas[volume].address].append(volume)
        async with trio.open_nursery() as nursery:
            for address, volumes in changed.items():
                nursery.start_soon(self._read, address, volumes, replicas)
        stores_chunks = not seen.status["partitions_without_quorum"][CHUNK]
        daemons = (node["roles"].get("metadata") for node in seen.status["nodes"])
        releases = {daemon.get("release") for daemon in daemons if daemon}
        survey = FenceSurvey(
            available=seen.status["available"],
            has_quorum=seen.status["registry_available"] and stores_chunks,
            all_enforce=_RELEASES_WITHOUT_FENCES.isdisjoint(releases),
            ended_at=self._cluster.clock.monotonic(),
            volumes=frozenset(replicas),
            unread=frozenset(replicas.keys() - self._known.keys()),
        )
        for volume, known in self._known.items():
            for host, seq in known.fences:
                survey.fences.setdefault(host, {})[volume] = seq
            for name in known.readers:
                if pod := fenced_pod(name):
                    pods = survey.fenced_pods.setdefault(host_of(name) or "", {})
                    pods.setdefault(pod, set()).add(volume)
        return survey

    async def _read(
        self, address: str, volumes: list[bytes], replicas: dict[bytes, ReplicaPosition]
    ) -> None:
        for start in range(0, len(volumes), BATCH):
            batch = tuple(volumes[start : start + BATCH])
            request = volume_rpc.VolumesRequest(volumes=batch)
            try:
                reply, _ = await calls.call(
                    self._cluster.rpc, address, volume_rpc.FENCES, request, timeout=TIMEOUT
                )
            except DfsError as e:
                log.info("%s does not list its fences: %s", address, e)
                return
            for volume, row in zip(batch, reply.volumes, strict=True):
                if error := row.error:
                    log.info("the fences of %s are unknown: %s", volume.hex(), from_wire(*error))
                else:
                    self._known[volume] = _VolumeFences(replicas[volume], row.fences, row.readers)
