"""The process that cleans and defragments a volume whose own writers have not done so."""

import logging

import trio

from dfs.client.backup.increment import is_as_received
from dfs.client.connect import Cluster, ClusterRef, connect
from dfs.client.opening import list_volumes, open_volume, registry
from dfs.client.registry import SEALED_KEY
from dfs.client.session.requests.yielding import require_yielding_sessions
from dfs.client.session.session import open_session
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import DfsError
from dfs.metadata.gc.dead_pages import may_rewrite
from dfs.rpc import calls
from dfs.volume.records.session_kinds import WorkerName
from dfs.wire.methods import gc_rpc

log = logging.getLogger(__name__)

TIMEOUT = 30.0  # seconds for a request
PROBE_TIMEOUT = 2.0  # seconds for which a session that gives way tries to open
DEFRAGMENTING = 120.0  # seconds at most, since other volumes wait for their cleaning


async def clean(map_bytes: bytes, number: int, volume: bytes) -> None:
    """The job of the metadata node `number`."""
    known = ClusterMap.decode(map_bytes)
    ref = ClusterRef((known.address(METADATA, number),), known.cluster_id)
    async with connect(ref, name=WorkerName.YIELDING) as cluster:
        await clean_volume(cluster, volume)


async def clean_volume(cluster: Cluster, volume: bytes) -> None:
    """Clean one volume. Raises `InUse` if it has an exclusive writer, which does that itself."""
    volumes = await list_volumes(cluster, timeout=TIMEOUT)
    for info in volumes:
        if info.volume_id != volume or SEALED_KEY in info.params:
            continue
        await require_yielding_sessions(cluster, volume)
        async with open_session(cluster, volume, name=WorkerName.YIELDING, deadline=PROBE_TIMEOUT):
            log.debug("volume %s has no exclusive writer", info.name)
        async with open_volume(
            cluster,
            info.name,
            timeout=TIMEOUT,
            watch=False,
            session_name=WorkerName.YIELDING,
            image=True,
        ) as opened:
            # The volume may have received a stream since the collector named it.
            if not await _may_change(cluster, info.name, opened.fs.session.view.root):
                return
            await opened.fs.files.cleaner.clean(takes_leases=True)
            salt = info.params.get("salt")
            # Each clone would get its own copy of the windows that they share.
            if sum(other.params.get("salt") == salt for other in volumes) == 1:
                with trio.move_on_after(DEFRAGMENTING):
                    await opened.fs.files.defragmenter.defragment()
        await _request_gc(cluster)


async def _may_change(cluster: Cluster, name: str, root: bytes) -> bool:
    """The collector compares only roots, which a different quota of a received volume changes."""
    async with registry(cluster, mode="ro", timeout=TIMEOUT) as volumes:
        info = await volumes.find(name)
        return may_rewrite(info, root) and not await is_as_received(volumes, info, root)


async def _request_gc(cluster: Cluster) -> None:
    current = cluster.get_map()
    for node in current.nodes:
        if node.metadata_addr:
            try:
                await calls.call(
                    cluster.rpc, node.address(METADATA), gc_rpc.WANTED, (), timeout=TIMEOUT
                )
            except DfsError as e:  # The next regular cycle frees the chunks.
                log.debug("node %s did not take the request for a GC cycle: %s", node.name, e)
