"""Builds the amendment that returns a changing cluster to its last stable placement."""

from dataclasses import replace

from dfs.cluster.address import is_nowhere
from dfs.cluster.map import ROLES, ClusterMap, ClusterNode
from dfs.errors import ConfigError


def cancelled(m: ClusterMap, stable: ClusterMap) -> ClusterMap:
    """The map after `m` that undoes all changes since `stable`; raises `ConfigError`.

    Nodes get their weights and failure domains back. Those that had no data stay members with
    weight 0, and those that were marked out meanwhile stay out.
    """
    if any(m.copies(role) > stable.copies(role) for role in ROLES):
        raise ConfigError(
            "this change adds replicas, and their number cannot be lowered again: start or replace"
            " the nodes that it waits for"
        )
    lost = [x for x in m.leaving if any(is_nowhere(m.address(role, x)) for role in ROLES)]
    if lost:
        raise ConfigError(
            f"this change cannot be cancelled, because {', '.join(map(m.name_of, lost))} was"
            " declared lost or replaced: add capacity, or amend it with `dfs cluster node`"
        )
    nodes = tuple(_restored(node, m, stable) for node in m.nodes)
    if nodes == m.nodes and not m.leaving:
        raise ConfigError(
            "there is nothing to cancel: the change is cancelled already, or only re-replicates the"
            " data of nodes that are down"
        )
    metadata, chunk = ({*m.out(role), *stable.out(role)} for role in ROLES)
    return m.begin(nodes, leaving=(), out=(metadata, chunk), bend=False, origin=stable)


def _restored(node: ClusterNode, m: ClusterMap, stable: ClusterMap) -> ClusterNode:
    before = next((x for x in stable.nodes if x.number == node.number), None)
    if before is None:
        return replace(node, metadata_weight=0.0, chunk_weight=0.0)
    # A node that was out would come back in by itself if it kept its weight.
    metadata, chunk = (
        node.number in set(stable.out(role)).difference(m.out(role), m.leaving) for role in ROLES
    )
    return replace(
        node,
        zone=before.zone,
        rack=before.rack,
        host=before.host,
        metadata_weight=0.0 if metadata else before.metadata_weight,
        chunk_weight=0.0 if chunk else before.chunk_weight,
    )
