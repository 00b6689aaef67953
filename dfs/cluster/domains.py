"""Failure domains of nodes that share a host.

Placement separates copies by zone first, then by rack, then by host, and assumes that these domains
nest.  Two nodes of one host that are labelled with different zones therefore receive copies of the
same partition, which are lost together.  The functions here give the nodes of a host one zone and
one rack by default, and detect maps in which they have not.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol

from dfs.base.hashing import PARTITIONS
from dfs.cluster.map import ClusterMap
from dfs.cluster.node import ROLES


class Labelled(Protocol):
    """A member of a cluster, or a node that is staged to become one."""

    @property
    def name(self) -> str:
        """The node's name."""

    @property
    def zone(self) -> str:
        """The outermost failure domain."""

    @property
    def rack(self) -> str:
        """The failure domain within the zone; may be empty."""

    @property
    def host(self) -> str:
        """The machine."""


class Domains(NamedTuple):
    """The failure domains that contain a host."""

    zone: str
    rack: str


def inherit_domains(
    others: Iterable[Labelled], host: str, zone: str = "", rack: str = ""
) -> Domains:
    """The domains of a new node on `host`: what is not given comes from the nodes on that host.

    The zone is empty if it is not given and the host has no other node.
    """
    for node in others:
        if node.host == host and zone in ("", node.zone):
            return Domains(node.zone, rack or node.rack)
    return Domains(zone, rack)


def split_hosts(nodes: Iterable[Labelled]) -> dict[str, list[Labelled]]:
    """The hosts whose nodes are labelled with different zones or racks, and those nodes."""
    hosts: dict[str, list[Labelled]] = {}
    for node in nodes:
        hosts.setdefault(node.host, []).append(node)
    return {
        host: found
        for host, found in sorted(hosts.items())
        if len({(node.zone, node.rack) for node in found}) > 1
    }


def common_domains(nodes: Sequence[Labelled]) -> Domains:
    """One zone and rack for all nodes of a host.

    The first zone that an operator chose wins.  A zone that equals its node's name is the default
    and not a choice; if all are, the host becomes a zone.
    """
    chosen = [node for node in nodes if node.zone != node.name]
    zone = chosen[0].zone if chosen else nodes[0].host
    return Domains(zone, next((node.rack for node in chosen or nodes if node.rack), ""))


def avoidable_sharing(m: ClusterMap) -> dict[str, int]:
    """Per role, how many partitions are on fewer hosts than they could be, because of labels."""
    found = dict.fromkeys(ROLES, 0)
    if split_hosts(m.nodes):
        for role, rows in zip(ROLES, m.tables, strict=True):
            possible = min(m.n, m.count_hosts(role))
            found[role] = sum(len({m.node(x).host for x in row}) < possible for row in rows)
    return found


def sharing_warning(sharing: dict[str, int]) -> str:
    """Describe the result of `avoidable_sharing` for an operator, or return "" if all is well."""
    roles = " and ".join(f"{number} {role}" for role, number in sharing.items() if number)
    if not roles:
        return ""
    return (
        f"{roles} partitions of {PARTITIONS} have two replicas on one host, because nodes of one"
        " host are in different zones or racks. Losing that host can lose acknowledged data. To"
        " move the replicas apart, run `dfs cluster node place --by-host`, then `dfs cluster plan`"
    )
