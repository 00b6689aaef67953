"""Which claim has had which volume, and when. This alone decides what a claim may restore.

A claim's name can have several volumes over time, and an administrator can bind any volume to any
claim. A volume's record therefore lists its *tenures*, and backups copy that list. A tenure
outlasts a deleted claim, until the volume has another claim, or the claim another volume.

Several Kubernetes clusters can use one dfs. Each then has a name, and sees only its own tenures.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from dfs.csi.names import CLUSTER, TENURES, own_record, stored_record
from dfs.volume.lineage import VolumeLineage
from dfs.volume.records.params import VolumeParams


class Tenure(NamedTuple):
    """A period in which a claim had a volume. Times are in ns."""

    claim: str  # NAMESPACE/NAME
    since: int
    until: int = 0  # 0 while it lasts
    is_creator: bool = False  # whether it stands for the creation, and not for a binding
    cluster: str = ""

    def covers(self, time: int) -> bool:
        """Whether the volume's state of this time is the claim's. 0 is an unknown time."""
        has_begun = self.is_creator or self.since <= time
        return has_begun and (not self.until or 0 < time <= self.until)


def all_tenures(name: str, params: VolumeParams) -> list[Tenure]:
    """Return the tenures of the volume that was created or backed up under this name."""
    if stored := stored_record(params).get(TENURES):
        return [Tenure(*row) for row in stored]
    record = own_record(name, params)
    if "/" not in record.get("claim", ""):
        return []
    created = VolumeLineage.of(name, params).created
    return [Tenure(record["claim"], created, is_creator=True, cluster=record.get(CLUSTER, ""))]


def tenures_of(name: str, params: VolumeParams, cluster: str) -> list[Tenure]:
    """Return those of `all_tenures` that the claims of one Kubernetes cluster have."""
    return [tenure for tenure in all_tenures(name, params) if tenure.cluster == cluster]


def newest_first[K](
    volumes: Mapping[K, Iterable[Tenure]], claim: str, moment: int | None = None
) -> list[K]:
    """Return the volumes that a claim has had until `moment`, beginning with the last one."""
    begun = [
        (tenure.since, key)
        for key, tenures in volumes.items()
        for tenure in tenures
        if tenure.claim == claim and (moment is None or tenure.since <= moment)
    ]
    begun.sort(key=lambda pair: pair[0], reverse=True)
    return [*dict.fromkeys(key for _, key in begun)]


def is_state_of(tenures: Iterable[Tenure], claim: str, time: int) -> bool:
    """Whether a volume's state of this time belongs to the claim."""
    return any(tenure.claim == claim and tenure.covers(time) for tenure in tenures)
