"""Builds the amendment that returns a changing cluster to its last stable placement.

An *amendment* redirects a transition that is under way (`amendments.py`). A node is *out* if it has
a weight but no partitions (`mark_out.py`). Marking it *in* gives it partitions again.
"""

from dataclasses import replace

from dfs.cluster.address import is_nowhere
from dfs.cluster.map import ROLES, ClusterMap, ClusterNode
from dfs.errors import ConfigError


def cancelled(m: ClusterMap, stable: ClusterMap, first: ClusterMap | None = None) -> ClusterMap:
    """The map after `m` that undoes all changes since `stable`; raises `ConfigError`.

    Nodes get their weights and failure domains back. Those that had no data stay members with
    weight 0, and those that were marked out meanwhile stay out. Those that were marked in after
    `first`, the map that began the change (by default `m`), stay in.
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
    # The change itself brought these nodes in. With a weight, they would come back by themselves.
    entered = [
        set(stable.out(role)).difference((first or m).out(role), m.out(role), m.leaving)
        for role in ROLES
    ]
    nodes = tuple(_restored(node, stable, entered) for node in m.nodes)
    if nodes == m.nodes and not m.leaving:
        raise ConfigError(
            "there is nothing to cancel: the change is cancelled already, or only re-replicates the"
            " data of nodes that are down"
        )
    weighted = {role: {x.number for x in m.nodes if x.weight(role)} for role in ROLES}
    metadata_out, chunk_out = (
        {*m.out(role), *(x for x in stable.out(role) if x not in weighted[role])} for role in ROLES
    )
    return m.begin(nodes, leaving=(), out=(metadata_out, chunk_out), bend=False, origin=stable)


def _restored(node: ClusterNode, stable: ClusterMap, entered: list[set[int]]) -> ClusterNode:
    """The node as `stable` has it, but with its present name and addresses.

    `entered` has a set of node numbers for each role. These nodes get weight 0 in that role.
    """
    before = next((x for x in stable.nodes if x.number == node.number), None)
    if before is None:
        return replace(node, metadata_weight=0.0, chunk_weight=0.0)
    entered_metadata, entered_chunk = (node.number in numbers for numbers in entered)
    return replace(
        node,
        zone=before.zone,
        rack=before.rack,
        host=before.host,
        metadata_weight=0.0 if entered_metadata else before.metadata_weight,
        chunk_weight=0.0 if entered_chunk else before.chunk_weight,
    )
