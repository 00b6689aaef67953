"""Nodes that add themselves to the cluster, such as the pods that `kubectl scale` creates.

Such a node joins with its weight but marked *out*, so it is a replica of nothing and delays no
request before it runs. After it has been up for a minute (by default), the cluster gives it its
share.
"""

import logging
import secrets
from dataclasses import dataclass
from pathlib import Path

import trio

from dfs.admin.local import ClusterDir, check_name
from dfs.admin.members import membership
from dfs.cluster.amendments import ChangeMustWait
from dfs.cluster.domains import inherit_domains
from dfs.cluster.edits import NewNode, replacement_weights
from dfs.cluster.map import METADATA, ClusterMap
from dfs.daemon.datadir import MARKER, read_map, read_marker
from dfs.daemon.lifecycle import check_not_removed
from dfs.errors import DfsError, StaleEpoch

log = logging.getLogger(__name__)

TIMEOUT = 10.0  # seconds for a step that needs a quorum
_POLL = 1.0  # seconds


@dataclass(frozen=True, slots=True)
class JoiningNode:
    """A daemon that is to become a node of its own. An empty zone or host is unknown."""

    name: str
    role: str
    address: str
    zone: str = ""
    host: str = ""

    def node(self, m: ClusterMap) -> NewNode:
        """Describe the node for the map. The default zone is that of its host, or the host name."""
        host = self.host or self.address.removeprefix("tcp://").rpartition(":")[0]
        zone, rack = inherit_domains(m.nodes, host, self.zone)
        weights = replacement_weights(m, "")  # the usual ones
        return NewNode(
            node_id=secrets.token_bytes(16),
            name=check_name(self.name),
            zone=zone or host,
            rack=rack,
            host=host,
            metadata_addr=self.address if self.role == METADATA else "",
            chunk_addr="" if self.role == METADATA else self.address,
            metadata_weight=weights[0],
            chunk_weight=weights[1],
        )


async def find_map(given: Path, data: Path, who: JoiningNode) -> ClusterMap:
    """Return a map that contains the node `who`, for formatting its data directory.

    `given` is a map file, which may be old. A node that already has data contacts no other node, so
    that a whole cluster can start at once. Otherwise the node is looked up by name, and added if
    the cluster does not know it. Raises `DfsError`.
    """
    first = read_map(given)
    if (data / MARKER).exists():
        own = read_map(data / "map") if (data / "map").exists() else first
        newest = max(first, own, key=lambda m: m.epoch)
        check_not_removed(newest, bytes.fromhex(read_marker(data, who.role).node_id))
        return newest
    try:
        return await _take_in(ClusterDir.of_file(given).file, who)
    except DfsError as e:
        if not _has(first, who.name):
            raise
        log.info(
            f"formatting {who.name} from the initial map, because the cluster does not answer: {e}"
        )
        return first


async def _take_in(file: Path, who: JoiningNode) -> ClusterMap:
    async with membership(file, TIMEOUT) as (_, members):
        waits = False
        while True:
            newest = await members.newest()
            if _has(newest, who.name):
                return newest
            new = who.node(newest)
            try:
                await members.admit(newest, new, f"{who.name} joined")
            except StaleEpoch:
                log.debug("another change of the cluster came first")
            except ChangeMustWait as e:
                if not waits:
                    log.info(f"{who.name} joins after the change that is under way ({e})")
                waits = True
            else:
                log.info(
                    f"{who.name} has joined, in zone {new.zone}: it receives its share of the "
                    "data once it is running"
                )
                continue
            await trio.sleep(_POLL)


def _has(m: ClusterMap, name: str) -> bool:
    return any(node.name == name for node in m.nodes)
