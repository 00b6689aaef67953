"""Makes all nodes remove the journals of deleted volumes.

A volume gets its name before its journal, and loses the name after its journal records the
deletion. If a journal existed before the names were listed and has no name, the volume can never be
found again. If its deletion is also recorded, only that fact must be kept. A nameless journal
without a deletion stays, because the collector never deletes a volume.

One node that knows of the deletion is enough, since others may have missed it. All steps are
idempotent, and the next GC cycle retries failures.

No journal is removed while the volume has sessions, or while a metadata node of a release without
this feature responds.
"""

import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Protocol

import trio

from dfs.base.hashing import digest, partition_of
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.connect import Cluster
from dfs.client.registry import VolumeInfo
from dfs.cluster.map import METADATA
from dfs.env import Priority
from dfs.errors import DfsError, UnknownMethod
from dfs.rpc import calls
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import journal_rpc, session_rpc, volume_rpc
from dfs.wire.volume_fields import VolumeRequest

log = logging.getLogger(__name__)

PAGE = 1000  # volumes in one request
REQUEST = 30.0  # seconds for one: a node may have to read that many journals
SETTLING = 5.0  # seconds for replicas to decide entries that were undecided when they started
PARALLEL_VOLUMES = 16  # volumes that are asked for that


class Names(Protocol):
    """The part of `dfs.client.registry.Registry` that lists the volumes."""

    async def list(self) -> Sequence[VolumeInfo]:
        """Return the volumes that currently have a name."""


async def forget(cluster: Cluster, names: Names) -> int:
    """Remove the journals of deleted, nameless volumes on all nodes, and return their number."""
    nodes = [node.number for node in cluster.get_map().nodes if node.metadata_addr]
    listed = await _ask_all(cluster, journal_rpc.VOLUMES, dict.fromkeys(nodes, ()))
    if listed is None:
        log.info("journals of deleted volumes are kept: a node runs a version that needs them")
        return 0
    held = {node: frozenset(reply.volumes) for node, reply in listed.items()}
    named = {SYSTEM_VOLUME, *(info.volume_id for info in await names.list())}
    gone = sorted(set().union(*held.values()) - named)
    forgotten = 0
    for start in range(0, len(gone), PAGE):
        page = tuple(gone[start : start + PAGE])
        request = volume_rpc.VolumesRequest(volumes=page)
        answers = await _ask_all(cluster, volume_rpc.ENDED, dict.fromkeys(nodes, request)) or {}
        ended = {volume for reply in answers.values() for volume in reply.volumes}
        await _decide_last_entries(cluster, [volume for volume in page if volume not in ended])
        requests = {}
        for node in nodes:
            mine = held.get(node, frozenset())
            if found := tuple(
                v for v in sorted(ended) if v in mine or _is_replica(cluster, node, v)
            ):
                requests[node] = journal_rpc.JournalVolumes(volumes=found)
        await _ask_all(cluster, journal_rpc.FORGET, requests)
        forgotten += len(ended)
    return forgotten


async def _decide_last_entries(cluster: Cluster, volumes: Collection[bytes]) -> None:
    """Make a replica decide each last entry, which may be undecided since all restarted."""
    slots = trio.Semaphore(PARALLEL_VOLUMES)

    async def one(volume: bytes) -> None:
        async with slots:
            for replica in cluster.get_map().volume_replicas(volume):
                try:
                    await _call(cluster, replica, session_rpc.SYNC, VolumeRequest(volume), SETTLING)
                except DfsError as e:
                    log.debug("volume %s at node %d: %s", volume.hex(), replica, e)
                else:
                    return

    async with trio.open_nursery() as nursery:
        for volume in volumes:
            nursery.start_soon(one, volume)


def _is_replica(cluster: Cluster, node: int, volume: bytes) -> bool:
    """Whether a delayed genesis could still reach this node."""
    current = cluster.get_map()
    old = current.old_replicas(METADATA, partition_of(digest(volume)))
    return node in current.volume_replicas(volume) or node in old


async def _ask_all[RequestT: WireTuple, ReplyT: WireTuple](
    cluster: Cluster, method: Method[RequestT, ReplyT], requests: Mapping[int, RequestT]
) -> dict[int, ReplyT] | None:
    """Return each responding node's reply, or None if a node lacks the method."""
    found: dict[int, ReplyT] = {}
    older: list[int] = []

    async def ask(node: int) -> None:
        try:
            found[node] = await _call(cluster, node, method, requests[node], REQUEST)
        except UnknownMethod:
            older.append(node)
        except DfsError as e:
            log.info("%s at node %d: %s", method.name, node, e)

    async with trio.open_nursery() as nursery:
        for node in requests:
            nursery.start_soon(ask, node)
    return None if older else found


async def _call[RequestT: WireTuple, ReplyT: WireTuple](
    cluster: Cluster, node: int, method: Method[RequestT, ReplyT], request: RequestT, timeout: float
) -> ReplyT:
    current = cluster.get_map()
    answer, _ = await calls.call(
        cluster.rpc,
        current.address(METADATA, node),
        method,
        request,
        timeout=timeout,
        priority=Priority.BACKGROUND,
        epoch=current.epoch,
    )
    return answer
