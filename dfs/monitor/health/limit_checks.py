"""Warns before a cluster reaches one of the limits in docs/reference/counters.md."""

from collections.abc import Iterator

from dfs.base.ids import NODE_BITS
from dfs.client.snapshots import MAX_SNAPSHOTS
from dfs.cluster.disks import MAX_DISKS
from dfs.cluster.eras import ERA
from dfs.daemon.datadir import PROGRAMS
from dfs.monitor.observation import ClusterObservation, Finding

NEAR = 0.8  # of a limit
MAX_SITE_ACTORS = 100_000  # Nothing fails beyond it, but every merge reads the whole vector.


def check_limits(seen: ClusterObservation) -> Iterator[Finding]:
    """Yield a finding for each limit that is nearly used up."""
    for subject, what, used, limit in _usage(seen):
        if used >= NEAR * limit:
            yield "LIMIT_NEAR", subject, f"{used:,} of {limit:,} {what}"


def _usage(seen: ClusterObservation) -> Iterator[tuple[str, str, int, int]]:
    numbers = [node.number for node in seen.map.nodes] + [number for number, _ in seen.map.banned]
    yield "cluster", "node numbers", max(numbers) + 1, 1 << NODE_BITS
    yield "cluster", "changes of the cluster map", seen.map.epoch % ERA, ERA
    yield "cluster", "disks", sum(bool(node.chunk_addr) for node in seen.map.nodes), MAX_DISKS
    for volume in seen.volumes:
        yield volume.name, "snapshots", volume.snapshots, MAX_SNAPSHOTS
        yield volume.name, "starts of site workers", volume.site_actors, MAX_SITE_ACTORS
    for daemon in seen.daemons():
        for what, used, limit in daemon.status.get("limits", ()):
            yield daemon.node, what, used, limit
        for what, used, limit in daemon.status.get("resources", ()):
            yield daemon.node, f"{what} ({PROGRAMS[daemon.role]})", used, limit
