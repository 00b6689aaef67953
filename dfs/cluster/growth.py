"""The rules for raising the replication factor of a cluster; README.md says why they are safe."""

from dfs.base.formatting import count
from dfs.cluster.map import ROLES, ClusterMap, ReplicationParams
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


def check_hosts(m: ClusterMap) -> None:
    """Raise `ConfigError` if a role of the map has fewer hosts than the replication factor."""
    for role in ROLES:
        if (hosts := m.count_hosts(role)) < m.n:
            raise ConfigError(
                f"{m.n} replicas need {role} nodes on {m.n} hosts, but the cluster would store data"
                f" on {count(hosts, 'host')}: first stage nodes on other hosts with"
                " `dfs cluster node add`"
            )
