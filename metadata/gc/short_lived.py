"""Finds the chunks that were committed and overwritten between two GC cycles.

No counted tree has referenced them, so they would otherwise wait for a day like uploads that are
not committed yet. The volumes' leaders name them (`leader/checkpoints/committed_chunks.py`).
"""

import logging
from collections.abc import Iterable

import trio

from dfs.client.connect import Cluster
from dfs.client.registry import VolumeInfo
from dfs.client.session.router import ATTEMPT_TIMEOUT, VolumeRouter
from dfs.errors import DfsError
from dfs.metadata.gc.refcounts import AT_REPLICAS, CHUNK, Garbage, RefCounts
from dfs.wire.methods import volume_rpc
from dfs.wire.volume_fields import VolumeRequest

log = logging.getLogger(__name__)

VOLUMES = 16  # asked at once


async def release(cluster: Cluster, counts: RefCounts, volumes: Iterable[VolumeInfo]) -> None:
    """Record the unreferenced ones among these volumes' new chunks as garbage that is due.

    A chunk may have been committed after this cycle's MARK, and still be in use. Its GC epoch then
    protects it until the next cycle has counted its references.
    """
    slots = trio.Semaphore(VOLUMES)

    async def release_of(info: VolumeInfo) -> None:
        async with slots:
            sizes = await _committed(cluster, info)
        unused = sorted(sizes.keys() - counts.referenced(CHUNK, sizes))
        if not unused:
            return
        family = info.params.get("salt", b"")
        with counts.transaction():
            counts.add_garbage(Garbage(CHUNK, c, AT_REPLICAS, family, 0, sizes[c]) for c in unused)
            counts.end_grace(CHUNK, unused)  # Some have waited for their commit.

    async with trio.open_nursery() as nursery:
        for info in volumes:
            nursery.start_soon(release_of, info)


async def _committed(cluster: Cluster, info: VolumeInfo) -> dict[bytes, int]:
    """Return the sizes of the chunks that were committed since the last request, by their IDs."""
    router = VolumeRouter(cluster, info.volume_id)
    request = VolumeRequest(info.volume_id)
    try:
        reply = await router.ask_any(volume_rpc.COMMITTED_CHUNKS, request, timeout=ATTEMPT_TIMEOUT)
    except DfsError as e:  # This includes a leader of release 0.6 or earlier.
        log.debug("volume %s did not name its committed chunks: %s", info.name, e)
        return {}
    return dict(reply.chunks)
