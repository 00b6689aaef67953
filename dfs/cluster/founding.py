"""The first map of the cluster that an operator describes."""

from collections.abc import Sequence

from dfs.cluster.disks import owner_of
from dfs.cluster.map import ROLES, ClusterMap, ClusterNode, ReplicationParams


def first_map(
    cluster_id: bytes, nodes: Sequence[ClusterNode], params: ReplicationParams | None = None
) -> ClusterMap:
    """The map of epoch 1; raises `ConfigError`. Without `params`, it grows to three replicas.

    If every node has both roles, N is the number of nodes, and the change that adds a host raises
    it (`changes/growth.py`). Daemons that are nodes of their own, such as pods, join one role at a
    time and without an operator. Their cluster has N = 3 and narrow rows from the start, so that
    neither role limits the replicas of the other.
    """
    owners = [{owner_of(node) for node in nodes if node.address(role)} for role in ROLES]
    has_separate_roles = owners[0] != owners[1] and all(owners)
    return ClusterMap.create(
        cluster_id, nodes, params=params, grow=params is None and has_separate_roles
    )
