"""The rules for raising the replication factor of a cluster.

One map sets N, sets W and R to a majority, and begins an ordinary transition from narrow rows A to
rows B of N replicas. A crash therefore leaves no new kind of state.

A has one or two members and the new W and R are 2, so a new quorum in A is all of A, and intersects
every old quorum. Every row changes, so a fenced node refuses every request that counts with the old
quorums. All of A must be fenced and have pushed before reads move to B.

Journals and intents use majorities of a journal's members, and never read N. Chunk IDs contain no
factor unless the volume has its own, so existing chunks follow the table. The transition has at
least three epochs and each can add a voter, so three voters choose its last map.

The change that gives both roles their second or third host raises N by itself, unless the founder
chose N or the change names one. A later host does not, because a cluster with three hosts and fewer
replicas may have been meant that way. Health reports such a cluster instead.
"""

from collections.abc import Iterable

from dfs.base.formatting import count
from dfs.cluster.map import ROLES, ClusterMap, ClusterNode, ReplicationParams
from dfs.errors import ConfigError

MAX_RAISED = 3  # a larger majority, capped at the three old replicas, would need all of them


def raised(params: ReplicationParams, copies: int) -> ReplicationParams:
    """The parameters for `copies` replicas; raises `ConfigError` if they cannot follow `params`."""
    if copies == params.n:
        raise ConfigError(f"the replication factor of the cluster is {copies} already")
    per_volume = "use `dfs volume set --copies` to change that of a volume's data"
    if copies < params.n:
        raise ConfigError(
            f"the replication factor of the cluster is {params.n} and cannot be lowered:"
            f" {per_volume}"
        )
    if copies > MAX_RAISED:
        raise ConfigError(
            f"the replication factor of a cluster cannot be raised above {MAX_RAISED}, because one"
            f" failed node would stop writes during that change: {per_volume}"
        )
    return ReplicationParams.for_nodes(copies)


def _possible_copies(nodes: Iterable[ClusterNode]) -> int:
    """The highest factor to which a cluster of these nodes can be raised."""
    members = list(nodes)
    hosts = (len({node.host for node in members if node.weight(role) > 0}) for role in ROLES)
    return min(MAX_RAISED, *hosts)


def grown(m: ClusterMap, members: Iterable[ClusterNode]) -> ReplicationParams:
    """The parameters of a change that names no factor, after which `members` store the data.

    Raises `ConfigError` if the factor should rise but cannot yet.
    """
    copies = _possible_copies(members)
    if m.has_chosen_factor or copies <= max(m.n, _possible_copies(m.nodes)):
        return m.params
    if m.transition is not None:
        raise ConfigError(
            f"this change raises the replication factor to {copies}, which must wait for the change"
            " that is under way: repeat it after `dfs cluster wait`, or keep the factor by first"
            f" staging `dfs cluster copies {m.n}`"
        )
    return raised(m.params, copies)


def check_hosts(m: ClusterMap) -> None:
    """Raise `ConfigError` if a role of the map has fewer hosts than the replication factor."""
    for role in ROLES:
        if (hosts := m.count_hosts(role)) < m.n:
            raise ConfigError(
                f"{m.n} replicas need {role} nodes on {m.n} hosts, but the cluster would store data"
                f" on {count(hosts, 'host')}: first stage nodes on other hosts with"
                " `dfs cluster node add`"
            )
