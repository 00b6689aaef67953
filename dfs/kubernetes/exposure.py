"""Asks the dfs cluster what the eviction of one node's daemons would interrupt."""

from typing import NamedTuple

import trio

from dfs.admin.status import ask_daemons
from dfs.client.connect import Cluster
from dfs.client.diagnosis import reached
from dfs.client.registry import CREATED
from dfs.client.session.requests.flushing import flush_sessions
from dfs.cluster.map import ROLES
from dfs.errors import DeadlineExceeded
from dfs.kubernetes.daemons import COPIES
from dfs.kubernetes.identity import Files, cluster_file_of
from dfs.monitor.observation import ClusterObservation
from dfs.monitor.replicas import best_replicas
from dfs.monitor.volumes import VolumeTracker

TIMEOUT = 60.0  # seconds
SLOW_PATIENCE = TIMEOUT / 2  # for a flush over a slow link; the rest is left to name its client


class EvictionExposure(NamedTuple):
    """What depends on single daemons."""

    narrow: bool = False  # the cluster itself tolerates no failure
    volumes: frozenset[str] = frozenset()  # those that are not known to tolerate one
    obstacle: str = ""  # a reason to evict no daemon now, whatever the pods do


async def find_exposure(cluster: Cluster, *, flush: bool) -> EvictionExposure:
    """With `flush`, the clients of exposed volumes first commit their writes. Raises `DfsError`."""
    seen = ClusterObservation(0.0, 0.0, *await ask_daemons(cluster))
    if seen.map.transition is not None:
        return EvictionExposure(obstacle="data is moving: see `dfs cluster status`")
    # With several disks, one host can hold all copies.
    narrow = any(min(seen.map.copies(role), seen.map.count_hosts(role)) < COPIES for role in ROLES)
    tracker = VolumeTracker(cluster)
    await tracker.update(best_replicas(seen))  # A volume that cannot be read has 0 copies.
    # A mirror keeps the scheme of its source, even if this cluster has too few hosts for it.
    crowded = {s["scheme"] for s in seen.status["erasure"] if "host" not in s["survives"]}
    exposed = [
        v
        for v in tracker.summaries()
        if v.state == CREATED and (narrow or v.copies < 2 or v.erasure in crowded)
    ]
    for volume in exposed:
        if flush and volume.clients:
            silent = await flush_sessions(
                cluster, bytes.fromhex(volume.id), deadline=TIMEOUT, slow_patience=SLOW_PATIENCE
            )
            if silent:
                text = f"volume {volume.name} may have uncommitted writes of {', '.join(silent)}"
                return EvictionExposure(obstacle=text)
    return EvictionExposure(narrow, frozenset(volume.name for volume in exposed))


def read_exposure(identity: Files, flush: bool) -> EvictionExposure:
    """Connect to the cluster of an identity, and run `find_exposure`."""

    async def read() -> EvictionExposure:
        with cluster_file_of(identity) as file, trio.move_on_after(TIMEOUT):
            async with reached(file, name="dfs kubernetes-setup") as cluster:
                return await find_exposure(cluster, flush=flush)
        raise DeadlineExceeded(f"the cluster did not answer within {TIMEOUT:g} s")

    return trio.run(read)
