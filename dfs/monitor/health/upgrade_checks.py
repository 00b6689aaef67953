"""The health check of the steps of an upgrade that follow the restart of the daemons."""

from collections.abc import Iterator

from dfs.cluster.formats import NEWEST
from dfs.daemon.client_releases import describe_programs, programs_among
from dfs.monitor.observation import ClusterObservation, Finding
from dfs.wire.methods.node_rpc import ClientRelease


def check_upgrade(seen: ClusterObservation) -> Iterator[Finding]:
    """Yield findings while the format is not the newest, or a client is older than a node."""
    statuses = [daemon.status for daemon in seen.serving()]
    level = max((status["format"] for status in statuses if "format" in status), default=NEWEST)
    if level < NEWEST:
        yield "UPGRADE_UNFINISHED", "cluster", f"it uses format {level}, and the newest is {NEWEST}"
    rows = [
        ClientRelease(name, host=host, release=release, volumes=volumes)
        for status in statuses
        for name, host, release, volumes, *_ in status.get("older_clients", ())
    ]
    if programs := programs_among(rows, seen.map):
        yield "UPGRADE_UNFINISHED", "clients", describe_programs(programs)
