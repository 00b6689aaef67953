"""The links between all sites of a volume, as far as this site has ever learned them.

The worker learns them from its peers, and stores them in the cluster's KV namespace. They are
needed when a peer is gone for good, and so cannot tell any more which sites lie behind it.

The value is the `dfs.base.codec` tuple (1, {site: (linked site, ...)}).
"""

from collections.abc import Collection, Mapping

from dfs.base.codec import pack, unpack
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.errors import WrongVersion
from dfs.wire.geo_report import SITE, GeoReport

VERSION = 1

Topology = Mapping[str, tuple[str, ...]]  # site -> the sites to which it is linked, sorted


def reachable(topology: Topology, start: str) -> set[str]:
    """Return `start`, and the sites to which its links lead, directly or through others."""
    found = [start]
    for site in found:
        found += [other for other in topology.get(site, ()) if other not in found]
    return {*found}


def updated(known: Topology, report: GeoReport) -> Topology:
    """Return the topology with the links that a report has. Other sites keep their last links."""
    merged = dict(known)
    for site, progress in report.progress.items():
        merged[site] = tuple(sorted(name for name, role in progress.links.items() if role == SITE))
    return {site: merged[site] for site in sorted(reachable(merged, report.site) & merged.keys())}


def working_links(topology: Topology) -> Topology:
    """Return the topology without the links that their other end is known not to have."""
    return {
        site: tuple(other for other in links if site in topology.get(other, (site,)))
        for site, links in topology.items()
    }


def separated(topology: Topology, own: str, removed: str) -> list[set[str]]:
    """Return the groups into which the sites fall without `removed`, as `own` sees them.

    If `removed` is another site, only the link to it ends, and other links may still lead there.
    """
    topology = working_links(topology)
    if removed == own:
        rest = {site: links for site, links in topology.items() if site != own}
        rest = {site: tuple(n for n in links if n != own) for site, links in rest.items()}
        return _groups(rest, reachable(topology, own) - {own})
    without_link = {**topology, own: tuple(n for n in topology.get(own, ()) if n != removed)}
    kept = reachable(without_link, own)
    cut_off = reachable(topology, own) - kept - {removed}
    return [kept, cut_off] if cut_off else [kept]


def _groups(topology: Topology, sites: Collection[str]) -> list[set[str]]:
    groups: list[set[str]] = []
    for site in sorted(sites):
        group = reachable(topology, site)
        overlapping = [other for other in groups if other & group]
        groups = [other for other in groups if other not in overlapping]
        groups.append(group.union(*overlapping))
    return groups


def _key(volume_id: bytes) -> bytes:
    return f"geo-links/{volume_id.hex()}".encode()


async def load_topology(cluster: Cluster, volume_id: bytes) -> Topology:
    """Return the stored topology, which is empty if the worker has not stored one."""
    entry = await KV(cluster, space=CLUSTER_SPACE).get_or_stale(_key(volume_id))
    topology: dict[str, tuple[str, ...]] = {}
    for value in entry.values:
        version, links = unpack(value)
        if version != VERSION:
            raise WrongVersion(f"a newer release has stored the sites' links in format {version}")
        topology |= links
    return topology


async def store_topology(cluster: Cluster, volume_id: bytes, topology: Topology) -> None:
    """Replace the stored topology. An empty one is removed."""
    kv = KV(cluster, space=CLUSTER_SPACE)
    old = await kv.get(_key(volume_id))
    if topology:
        await kv.put(old.key, pack((VERSION, topology)), context=old.context)
    elif old.values:
        await kv.delete(old.key, context=old.context)
