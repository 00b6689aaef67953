"""The health checks of the volumes that the CSI driver has made for claims."""

from collections.abc import Iterator

from dfs.admin.status_report import ClusterStatus
from dfs.base.formatting import count, human_size
from dfs.base.ids import Redundancy, expansion_of
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.monitor.observation import ClusterObservation, Finding


def check_claims(seen: ClusterObservation) -> Iterator[Finding]:
    """Yield the findings about deleted claims, and about claims that the disks cannot hold."""
    for volume in seen.volumes:
        if volume.left_behind:
            size = "" if volume.bytes is None else f" with {human_size(volume.bytes)}"
            yield "VOLUME_LEFT_BEHIND", volume.name, f"it has no snapshots, but remains{size}"
    yield from _overcommitted(seen)


def cluster_capacity(m: ClusterMap, status: ClusterStatus, copies: Redundancy) -> int:
    """The bytes of a redundancy class that an empty cluster would hold; 0 if that is unknown.

    The disk that fills first sets the limit, so a chunkserver that is down does not lower it.
    """
    default, *_ = status["capacity"]["usable"]
    return int(default["total"] * m.copies(CHUNK) / _expansion(m, copies))


def _expansion(m: ClusterMap, copies: Redundancy) -> float:
    return expansion_of(copies) or m.copies(CHUNK)


def _overcommitted(seen: ClusterObservation) -> Iterator[Finding]:
    claims = [volume for volume in seen.volumes if volume.claim and volume.quota_bytes]
    disks = cluster_capacity(seen.map, seen.status, copies=1) if claims else 0
    needed = sum(int(v.quota_bytes * _expansion(seen.map, v.redundancy)) for v in claims)
    if not 0 < disks < needed:
        return
    promised = sum(volume.quota_bytes for volume in claims)
    text = (
        f"{human_size(promised)} in {count(len(claims), 'claim')} would take {human_size(needed)}"
        f" with redundancy, which is {needed / disks:.2f} times the usable {human_size(disks)}"
    )
    yield "CLAIMS_EXCEED_DISKS", "cluster", text
    for volume in claims:
        capacity = cluster_capacity(seen.map, seen.status, volume.redundancy)
        if volume.quota_bytes > capacity:
            text = (
                f"claim {volume.claim} has {human_size(volume.quota_bytes)}, but the whole cluster"
                f" can hold only {human_size(capacity)} of its data"
            )
            yield "CLAIMS_EXCEED_DISKS", volume.name, text
