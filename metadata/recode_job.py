"""The process that erasure-codes what was replicated in an outage.

See `dfs.client.data.rewriting.recode`.
"""

import logging
from functools import partial

import trio

from dfs.base.ids import Scheme, scheme_in
from dfs.client.chunks.client import ChunkClient
from dfs.client.connect import Cluster, ClusterRef, connect
from dfs.client.data.contents import FileContents
from dfs.client.data.rewriting.recode import TIMEOUT, FallbackScan, run_paced
from dfs.client.data.rewriting.recopy import ExtentToRecopy, recopy_extents
from dfs.client.posix.namespace import Namespace
from dfs.client.registry import CREATED, VolumeInfo, list_volumes
from dfs.client.scheduler.demand import Urgency, transferring
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.requests.yielding import require_yielding_sessions
from dfs.client.session.session import open_session
from dfs.client.volumes.links import is_mirror
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import DfsError, InUse
from dfs.system.scheduling.threads import Offload
from dfs.volume.entries import JOURNALED
from dfs.volume.records.session_kinds import WorkerName

log = logging.getLogger(__name__)


class ClusterRecoder:
    """Takes the erasure-coded volumes in turns."""

    def __init__(self, cluster: Cluster, offload: Offload = trio.to_thread.run_sync) -> None:
        self._cluster = cluster
        self._offload = offload
        self._scans: dict[tuple[bytes, Scheme], FallbackScan] = {}

    async def step(self) -> bool:
        """Do one step for each volume, and return whether any has more to do."""
        cluster = self._cluster
        scans = {}
        more = False
        for info in await list_volumes(cluster):
            scheme = scheme_in(info.params.get("copies", 0))
            if not scheme or info.state != CREATED or is_mirror(info.volume_id, info.params):
                continue
            key = info.volume_id, scheme
            scan = scans[key] = self._scans.get(key) or FallbackScan(cluster, scheme)
            try:
                tree = await force_checkpoint(cluster, info.volume_id, JOURNALED, deadline=TIMEOUT)
                more |= await scan.step(tree.root, partial(self._convert, info))
            except InUse:
                log.debug("volume %s is left to its exclusive mount", info.name)
            except DfsError as e:
                log.warning("volume %s: replicated chunks are not converted now: %s", info.name, e)
        self._scans = scans
        return more

    async def _convert(self, info: VolumeInfo, found: list[ExtentToRecopy]) -> int:
        cluster = self._cluster
        await require_yielding_sessions(cluster, info.volume_id)
        async with open_session(cluster, info.volume_id, name=WorkerName.YIELDING) as session:
            salt = session.params["salt"]
            chunks = ChunkClient(
                cluster.rpc, cluster.get_map, cluster.clock,
                salt=salt, random=cluster.random, offload=self._offload, machine=b"",
            )  # fmt: skip
            contents = FileContents(Namespace(salt), clear_privileges=False)
            with transferring(Urgency.BACKGROUND):
                return await recopy_extents(session, contents, chunks, found)


async def recode(map_bytes: bytes, number: int) -> None:
    """Work for the metadata node `number` until the process is killed."""
    known = ClusterMap.decode(map_bytes)
    ref = ClusterRef((known.address(METADATA, number),), known.cluster_id)
    async with connect(ref, name=WorkerName.YIELDING) as cluster:
        await run_paced(ClusterRecoder(cluster).step)
