"""The zone of a key-value client, which selects its coordinators and defines `local-quorum`."""

import logging
from collections.abc import Sequence

from dfs.base.hashing import PARTITIONS
from dfs.client.cluster.locality import FAR, MACHINE, ZONE
from dfs.client.connect import Cluster
from dfs.cluster.keyspaces import LOCAL_QUORUM
from dfs.cluster.label_spelling import folded, similar_names
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import ConfigError

log = logging.getLogger(__name__)

ZONE_VARIABLE = "DFS_ZONE"


class ClientZone:
    """Where one client is."""

    def __init__(self, cluster: Cluster, chosen: str = "") -> None:
        """Raises `ConfigError` if no node is in the zone `chosen`."""
        self._cluster = cluster
        self._chosen = chosen
        self._epoch = -1  # of the map from which the next two were computed
        self._name = ""
        self._nearness: dict[int, int] = {}
        if chosen:
            _check_zone(chosen, {node.zone for node in cluster.get_map().nodes})

    @property
    def name(self) -> str:
        """The chosen zone, or else the one zone of the nodes on this machine, or else ""."""
        self._follow_map()
        return self._name

    def nearest_first(self, nodes: Sequence[int]) -> list[int]:
        """Sort nodes by their distance. Equally distant ones keep their order."""
        self._follow_map()
        return sorted(nodes, key=lambda node: -self._nearness.get(node, FAR))

    def among(self, nodes: Sequence[int]) -> list[int]:
        """Those of the nodes that are in the zone."""
        self._follow_map()
        return [node for node in nodes if node in self._nearness]

    def _follow_map(self) -> None:
        current = self._cluster.get_map()
        if current.epoch == self._epoch:
            return
        here = {node.number: node.zone for node in current.nodes if self._cluster.is_here(node)}
        zones = {self._chosen} if self._chosen else {*here.values()}
        self._epoch, self._name = current.epoch, zones.pop() if len(zones) == 1 else ""
        self._nearness = {
            node.number: MACHINE if node.number in here else ZONE
            for node in current.nodes
            if node.zone == self._name
        }

    # COMPAT(0.4): its nodes refuse the option `zone`, and take their own zone for the client's.
    def level_without_option(self, node: int, partition: int | None) -> str:
        """A level that gives at least `local-quorum` on such a node. A scan has no partition."""
        if partition is None:
            local = self.among([node.number for node in self._cluster.get_map().nodes])
        else:
            local = self.among(self._cluster.get_map().read_replicas(METADATA, partition))
        if not local:
            return "quorum"
        return LOCAL_QUORUM if node in local else "each-zone"


def _check_zone(chosen: str, zones: set[str]) -> None:
    similar = sorted(zone for zone in zones if folded(zone) == folded(chosen))
    if chosen not in zones:
        hint = f" ({similar[0]!r} differs only in case or spaces)" if similar else ""
        raise ConfigError(
            f"the cluster has no zone {chosen!r:.80}{hint}: set --zone or {ZONE_VARIABLE} to one of"
            f" {', '.join(sorted(zones))}"
        )
    for warning in similar_names("zones", similar, "relabel them with `dfs cluster node place`"):
        log.warning(warning)


def zones_with_one_replica(current: ClusterMap) -> list[str]:
    """The zones in which `local-quorum` is a single node for some keys."""
    zones = {node.number: node.zone for node in current.nodes}
    rows = {current.read_replicas(METADATA, partition) for partition in range(PARTITIONS)}
    placed = ([zones[node] for node in row] for row in rows)
    return sorted({zone for row in placed for zone in row if row.count(zone) == 1})
