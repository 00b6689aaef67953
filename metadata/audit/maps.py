"""Describes how a proposed cluster map differs from the one that this node has."""

from collections.abc import Callable, Iterator
from dataclasses import asdict

from dfs.auth.audit import AuditEntry
from dfs.cluster.map import ROLES, ClusterMap
from dfs.wire.methods.map_rpc import PROPOSE, MapProposeRequest


def describe(
    get_map: Callable[[], ClusterMap], request: MapProposeRequest, _worker: str
) -> Iterator[AuditEntry]:
    """`changes` has the old and the new value of each fact. `note` is only the sender's claim."""
    current = get_map()
    old = _facts(current)
    new = _facts(ClusterMap.decode(request.map))
    changes = {
        name: {"old": old.get(name), "new": new.get(name)}
        for name in old | new
        if old.get(name) != new.get(name)
    }
    fields = {"did": PROPOSE.name, "epoch": request.epoch + 1, "note": request.note or ""}
    yield AuditEntry({**fields, "old_epoch": current.epoch, "changes": changes})


def _facts(cluster_map: ClusterMap) -> dict[str, object]:
    name_of = cluster_map.name_of
    facts: dict[str, object] = {
        "replication": asdict(cluster_map.params),
        "erasure": sorted(map(str, cluster_map.schemes)),
        "operators": sorted(credential.hex() for credential in cluster_map.operators),
        "voters": [*map(name_of, cluster_map.voters)],
        "leaving": [*map(name_of, cluster_map.leaving)],
        "out": {role: [*map(name_of, cluster_map.out(role))] for role in ROLES},
        "moving": cluster_map.transition is not None,
    }
    for node in cluster_map.nodes:
        facts[f"node {node.name}"] = asdict(node) | {"node_id": node.node_id.hex()}
    return facts
