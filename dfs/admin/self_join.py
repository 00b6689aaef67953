"""Nodes that ask the cluster to take them in, as the pods do that `kubectl scale` adds.

Such a node joins with its weight and is *out* (`dfs/cluster/README.md`): home of nothing, so that
nobody waits for it before it runs.  Once it was up for a while, a minute unless the cluster is told
otherwise, the cluster gives it its share by itself.
"""

import contextlib
import logging
import secrets
from dataclasses import dataclass
from pathlib import Path

import trio

from dfs.admin.local import ClusterDir, check_name
from dfs.admin.members import membership
from dfs.cluster.domains import inherit_domains
from dfs.cluster.edits import NewNode, admit_node, replacement_weights
from dfs.cluster.map import METADATA, ClusterMap
from dfs.daemon.datadir import MARKER, read_map, read_marker
from dfs.daemon.lifecycle import check_not_removed
from dfs.errors import DfsError, StaleEpoch

log = logging.getLogger(__name__)

TIMEOUT = 10.0  # seconds for a step that needs a quorum
_POLL = 1.0  # seconds between looks while another change is under way


@dataclass(frozen=True, slots=True)
class JoiningNode:
    """One daemon that is to be a node of its own, and where it stands; "" is not known."""

    name: str
    role: str
    address: str
    zone: str = ""
    host: str = ""

    def node(self, m: ClusterMap) -> NewNode:
        """As the map is to have it.

        Without a zone it is where others of its host are, or else its host is taken for one.
        """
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
    """The map to make the data directory of `who` with; it is in there.

    `given` is the map in a cluster directory, maybe an old one.  Who has data already asks nobody,
    so that a cluster can start as a whole.  Who has none is asked for by name, and taken in if the
    cluster does not know it.  Raises `DfsError`.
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
            if newest.transition is None:
                new = who.node(newest)
                with contextlib.suppress(StaleEpoch):  # somebody else was first
                    await members.propose(admit_node(newest, new), f"{who.name} joined")
                    log.info(
                        f"{who.name} has joined, in zone {new.zone}: it receives its share of the "
                        "data once it is running"
                    )
                    continue
            elif not waits:
                log.info(f"{who.name} joins after the change that is under way")
                waits = True
            await trio.sleep(_POLL)


def _has(m: ClusterMap, name: str) -> bool:
    return any(node.name == name for node in m.nodes)
