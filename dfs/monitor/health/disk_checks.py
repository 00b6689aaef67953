"""The health check of the disks whose daemons cannot report a fault themselves."""

from collections.abc import Iterator

from dfs.daemon.datadir import PROGRAMS
from dfs.errors import DfsError
from dfs.monitor.observation import ClusterObservation, Finding


def reported_disk_faults(seen: ClusterObservation) -> Iterator[Finding]:
    """Yield what unresponsive daemons have last reported about their disks."""
    faults = {
        (number, role): text
        for daemon in seen.daemons()
        for number, role, text in daemon.status.get("peer_disk_faults", ())
    }
    for (number, role), text in sorted(faults.items()):
        if isinstance(seen.answers.get((number, role)), DfsError):
            yield "DISK_FAILED", seen.map.name_of(number), f"{PROGRAMS[role]}: {text}"
