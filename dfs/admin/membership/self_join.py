"""Nodes that add themselves to the cluster, such as the pods that `kubectl scale` creates.

Such a node joins with its weight but marked *out*, so it is a replica of nothing and delays no
request before it runs. After it has been up for a minute (by default), the cluster gives it its
share.
"""

import logging
import secrets
from dataclasses import dataclass, replace
from pathlib import Path

import trio

from dfs.admin.local import ClusterDir, check_name
from dfs.admin.membership.members import membership
from dfs.admin.nodes import statuses
from dfs.admin.status import availability
from dfs.admin.storage.disk_sizes import size_of, weight_for
from dfs.cluster.changes.amendments import ChangeMustWait
from dfs.cluster.changes.edits import Edit, NewNode, Replace, SetDomains, replacement_weights
from dfs.cluster.domains import inherit_domains
from dfs.cluster.label_spelling import spelling_warnings
from dfs.cluster.map import METADATA, ROLES, ClusterMap, ClusterNode
from dfs.daemon.datadir import MARKER, read_map, read_marker
from dfs.daemon.lifecycle import check_not_removed
from dfs.env import Rpc
from dfs.errors import ConfigError, DfsError, StaleEpoch
from dfs.system.vfs import pathcheck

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
    relocate: bool = False  # take the place of a member of this name on another host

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
    initial = read_map(given)
    if pathcheck.exists(data / MARKER):
        own = read_map(data / "map") if pathcheck.exists(data / "map") else initial
        newest = max(initial, own, key=lambda m: m.epoch)
        check_not_removed(newest, bytes.fromhex(read_marker(data, who.role).node_id))
        return newest
    try:
        return await _take_in(ClusterDir.of_file(given).file, who, size_of(data))
    except DfsError as e:
        if who.relocate or not _has(initial, who.name):
            raise
        log.info(
            f"formatting {who.name} from the initial map, because the cluster does not answer: {e}"
        )
        return initial


async def _take_in(file: Path, who: JoiningNode, size: int) -> ClusterMap:
    """Add or relocate the node if necessary, and return a map with it. `size` is its disk's."""
    async with membership(file, TIMEOUT) as (cluster, members):
        wait_logged = False
        while True:
            newest = await members.newest()
            old, new = next((x for x in newest.nodes if x.name == who.name), None), who.node(newest)
            if old is not None and (old.host == new.host or not who.relocate):
                return newest
            try:
                if old is None:
                    if new.chunk_addr and (weight := await weight_for(cluster.rpc, newest, size)):
                        new = replace(new, chunk_weight=weight)
                    await members.admit(newest, new, f"{who.name} joined")
                elif edit := await _relocation(cluster.rpc, newest, old, new):
                    await members.change(newest, [edit])
                else:
                    return newest
            except StaleEpoch:
                log.debug("another change of the cluster came first")
            except ChangeMustWait as e:
                if not wait_logged:
                    log.info(f"{who.name} joins after the change that is under way ({e})")
                wait_logged = True
            else:
                log.info(
                    f"{who.name} has joined, in zone {new.zone}: it receives its share of the "
                    "data once it is running"
                )
                for warning in spelling_warnings([new, *(x for x in newest.nodes if x != old)]):
                    log.warning(warning)
                continue
            await trio.sleep(_POLL)


async def _relocation(rpc: Rpc, m: ClusterMap, old: ClusterNode, new: NewNode) -> Edit | None:
    """The edit for a member that starts empty on another host. Raises `ConfigError` if unsafe.

    None means that the map cannot be changed now, so the member stays as it is.
    """
    if (old.metadata_addr, old.chunk_addr) != (new.metadata_addr, new.chunk_addr):
        raise ConfigError(f"{old.name} has other addresses: use `dfs cluster node replace`")
    answers = await statuses(rpc, m)
    if any(isinstance(answers.get((old.number, role)), dict) for role in ROLES):
        raise ConfigError(f"{old.name} still runs on {old.host}: stop it first")
    if not old.metadata_addr:
        return SetDomains(old.name, new.zone, new.rack, new.host)
    model = availability(m, answers)
    if model.partitions_without_majority():
        raise ConfigError(
            f"{old.name} cannot be replaced while some metadata has no majority without its disk"
            f" on {old.host}: start the other metadata nodes"
        )
    if not model.can_change_map():
        # An unfinished replacement needs this member's vote. It may start if it has never served.
        return None
    return Replace(old.name, replace(new, metadata_weight=replacement_weights(m, old.name)[0]))


def _has(m: ClusterMap, name: str) -> bool:
    return any(node.name == name for node in m.nodes)
