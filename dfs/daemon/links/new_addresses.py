"""The addresses that nodes got while the cluster was down, and that the cluster map still lacks.

Only a majority can change the map, and a majority needs working addresses. The operator therefore
leaves the file `NEW_ADDRESSES` in each data directory. A daemon listens and connects accordingly,
and the metadata daemons propose the addresses like any other change. Nothing bypasses the
agreement, so a mistake cannot fork the map.

The file is the JSON object {old address: [node number, new address]}. An entry ends when its node
no longer has the old address, which is then free for another node. An address is proposed only
after its daemon has answered there, so a mistake on one machine does not reach the others.
"""

import json
import logging
import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import trio

from dfs.cluster.changes.edits import SetAddress, apply_edits, describe
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap, ClusterNode
from dfs.disk.sharedfile import replace_file
from dfs.env import Rpc
from dfs.errors import ConfigError, DfsError
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper
from dfs.system import inputs
from dfs.system.durable import sync_directory
from dfs.wire.methods import map_rpc, node_rpc

log = logging.getLogger(__name__)

NEW_ADDRESSES = "new-addresses"
TIMEOUT = 10.0  # seconds for a proposal
PING_TIMEOUT = 2.0  # seconds
RETRY = 1.0  # seconds

AddressChanges = Mapping[str, str]  # old -> new


def read_changes(data: Path, cluster: ClusterMap) -> dict[str, str]:
    """Return the changes in a data directory that the map lacks. Raises `ConfigError`."""
    owners = _owners(cluster)
    entries = _read_entries(data / NEW_ADDRESSES).items()
    return {old: new for old, (number, new) in entries if owners.get(old) == number}


def _read_entries(path: Path) -> dict[str, tuple[int, str]]:
    try:
        stored = dict(json.loads(inputs.read_file(path, inputs.CONFIGURATION)))
        return {old: (int(number), str(new)) for old, (number, new) in stored.items()}
    except FileNotFoundError:
        return {}
    except (OSError, TypeError, ValueError) as e:
        raise ConfigError(
            f"cannot read {path} ({e}): delete it, and give the addresses again"
        ) from e


def _owners(cluster: ClusterMap) -> dict[str, int]:
    return {node.address(role): node.number for node in cluster.nodes for role in ROLES}


def write_changes(data: Path, changes: AddressChanges, cluster: ClusterMap) -> None:
    """Replace the changes in a data directory. Raises `ConfigError`."""
    path = data / NEW_ADDRESSES
    owners = _owners(cluster)
    entries = {old: (owners[old], new) for old, new in changes.items()}
    try:
        if entries:
            replace_file(path, json.dumps(entries).encode())
            if os.geteuid() == 0:  # The daemon may run as another user, and replaces the file.
                os.chown(path, data.stat().st_uid, data.stat().st_gid)
        else:
            path.unlink(missing_ok=True)
            sync_directory(data)
    except OSError as e:
        raise ConfigError(f"cannot write {path}: {e.strerror}") from e


def with_changes(cluster: ClusterMap, changes: AddressChanges) -> ClusterMap:
    """Return the map with these addresses, only to look them up: it must never be stored or sent.

    Raises `ConfigError` for an invalid address.
    """
    if not changes:
        return cluster
    return replace(cluster, nodes=tuple(_moved(node, changes) for node in cluster.nodes))


def _moved(node: ClusterNode, changes: AddressChanges) -> ClusterNode:
    metadata = changes.get(node.metadata_addr, node.metadata_addr)
    chunk = changes.get(node.chunk_addr, node.chunk_addr)
    return replace(node, metadata_addr=metadata, chunk_addr=chunk)


async def forget_applied(data: Path, changes: dict[str, str], keeper: MapKeeper) -> None:
    """Remove each change from `changes` and from the file as soon as the map has it."""
    while True:
        cluster = keeper()
        try:
            left = read_changes(data, cluster)
            for old in changes.keys() - left.keys():
                del changes[old]
            if len(left) < len(_read_entries(data / NEW_ADDRESSES)):
                write_changes(data, left, cluster)
        except ConfigError as e:  # The next start ignores the entries that have ended.
            log.warning("%s", e)
        if not changes:
            return
        await keeper.wait_for(cluster.epoch + 1)


async def propose_changes(
    rpc: Rpc, keeper: MapKeeper, number: int, changes: AddressChanges
) -> None:
    """Have the metadata daemon `number` put the addresses into the map, one node at a time."""
    while changes:
        cluster = keeper()
        for node in cluster.nodes:
            if edit := await _confirmed_change(rpc, node, changes):
                await _propose(rpc, keeper, number, cluster, edit)
                break
        with trio.move_on_after(RETRY):
            await keeper.wait_for(cluster.epoch + 1)


async def _confirmed_change(
    rpc: Rpc, node: ClusterNode, changes: AddressChanges
) -> SetAddress | None:
    """Return the edit for those of a node's new addresses at which its daemons answer."""
    confirmed = dict.fromkeys(ROLES, "")
    for role in ROLES:
        if address := changes.get(node.address(role)):
            try:
                reply, _ = await calls.call(rpc, address, node_rpc.PING, (), timeout=PING_TIMEOUT)
            except DfsError as e:
                log.debug("%s does not answer at its new address yet: %s", node.name, e)
            else:
                confirmed[role] = address if reply.node_id == node.node_id else ""
    if not any(confirmed.values()):
        return None
    return SetAddress(node.name, confirmed[METADATA], confirmed[CHUNK])


async def _propose(
    rpc: Rpc, keeper: MapKeeper, number: int, cluster: ClusterMap, edit: SetAddress
) -> None:
    try:
        proposed = apply_edits(cluster, [edit]).encode()
        request = map_rpc.MapProposeRequest(cluster.epoch, map=proposed, note=describe(edit))
        address = cluster.address(METADATA, number)
        await calls.call(rpc, address, map_rpc.PROPOSE, request, timeout=TIMEOUT)
    except DfsError as e:  # Another node may have been faster.
        keeper.learn(e)
        log.info("the new addresses of %s are not in the map yet: %s", edit.name, e)
