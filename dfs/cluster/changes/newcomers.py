"""Decides whether a new member has its share yet, so that another member may be lost.

The end of a transition proves that a quorum of the new replicas has every acknowledged write.
Transitions do not depend on readiness, so waiting for one cannot deadlock. Established members
never wait, because a rebalancing would otherwise hold up a rolling upgrade.
"""

from functools import lru_cache

from dfs.base.hashing import PARTITIONS
from dfs.cluster.map import ClusterMap


@lru_cache(maxsize=2)  # Every status request asks.
def joining_obstacle(m: ClusterMap, role: str, number: int) -> str:
    """Say why the cluster cannot rely on this daemon yet, or return ""."""
    if m.copies(role) < m.n and number in m.out(role):
        return "joining: the cluster has too few copies, and has not given this node its share yet"
    if m.phase(role) and m.written_to(role, number):
        before = (m.old_replicas(role, p) or m.replicas(role, p) for p in range(PARTITIONS))
        if not any(number in row for row in before):
            return "joining: its share of the data is still moving here (see `dfs cluster status`)"
    return ""
