"""The health checks of keyspaces. The checks of volumes cover the quotas of strict ones."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from dfs.base.formatting import human_size
from dfs.client.data.quotas.fullness import NEAR
from dfs.monitor.observation import ClusterObservation, Finding

if TYPE_CHECKING:
    from dfs.wire.reports.node_status import KeyspaceEstimate


def check_keyspaces(seen: ClusterObservation) -> Iterator[Finding]:
    """Yield the findings about keyspaces, from the highest estimate of any node."""
    reports: dict[str, list[KeyspaceEstimate]] = {}
    for daemon in seen.daemons():
        for row in daemon.status.get("keyspaces", ()):
            reports.setdefault(row["name"], []).append(row)
    volumes = {volume.name for volume in seen.volumes}
    for name, rows in sorted(reports.items()):
        row = max(rows, key=lambda row: row.get("bytes", 0))
        if all(other["state"] != "active" for other in rows):
            yield "KEYSPACE_UNUSABLE", name, f"has the state {row['state']}"
        elif row["volume"] and row["volume"] not in volumes and not seen.failures:
            yield "KEYSPACE_UNUSABLE", name, f"its volume {row['volume']} does not exist"
        elif row["quota"] and row.get("bytes", 0) >= NEAR * row["quota"]:
            yield "KEYSPACE_FULL", name, f"{human_size(row['bytes'])} of {human_size(row['quota'])}"
