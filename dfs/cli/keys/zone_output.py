"""What the `dfs kv` commands say about the level `local-quorum`."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, TypedDict

from dfs.cli.common.invocation import chosen_zone, warn
from dfs.cluster.keyspaces import LOCAL_QUORUM, Keyspace

if TYPE_CHECKING:
    from dfs.client.connect import Cluster


class LocalQuorumFields(TypedDict):
    """The client's zone, and the names of a key's replicas in it."""

    zone: str | None
    local_replicas: list[str]


class KeyPlacement(LocalQuorumFields):
    """The nodes of a key, by name. `homes` are its replicas."""

    partition: int
    homes: list[str]
    fallbacks: list[str]


def local_quorum_fields(cluster: "Cluster", replicas: Sequence[int]) -> LocalQuorumFields:
    """The client's zone, and the replicas of which `local-quorum` needs a majority."""
    from dfs.client.cluster.zones import ClientZone

    zone = ClientZone(cluster, chosen_zone())
    current = cluster.get_map()
    local = [current.node(number).name for number in zone.among(replicas)]
    return {"zone": zone.name or None, "local_replicas": local}


def describe_local_quorum(zone: str | None, local: list[str], replicas: list[str]) -> str:
    """One line for the result of `local_quorum_fields`."""
    if len(local) == 1:
        return f"local-quorum in zone {zone}: only {local[0]}, so a write may have one copy"
    members = local or replicas
    needed = f"{len(members) // 2 + 1} of {', '.join(members)}"
    if local:
        return f"local-quorum in zone {zone}: {needed}"
    cause = f"zone {zone} has no replica" if zone else "this client has no zone"
    return f"local-quorum: {needed}, because {cause}"


def warn_of_single_replicas(cluster: "Cluster", keyspace: Keyspace) -> None:
    """Warn if a keyspace's level is weaker than its name suggests."""
    from dfs.client.cluster.zones import zones_with_one_replica

    if keyspace.level == LOCAL_QUORUM and (zones := zones_with_one_replica(cluster.get_map())):
        warn(
            f"keys have a single replica in {', '.join(zones)}, so local-quorum acknowledges one"
            " copy there, and fails while that node is down: use the level quorum for two copies"
        )
