"""The entry point of the geo-replication process, which is a client of several clusters."""

import logging

import trio

from dfs.client.chunks.client import ChunkClient
from dfs.client.connect import Cluster, ClusterRef, connect
from dfs.cluster.map import METADATA, ClusterMap
from dfs.geo.peer_connection import connect_to_peer
from dfs.geo.replicator import ClusterAccess
from dfs.geo.worker import run_worker
from dfs.system.log_level import configure_log_level
from dfs.volume.records.params import VolumeParams


def _chunks(cluster: Cluster, params: VolumeParams) -> ChunkClient:
    return ChunkClient(
        cluster.rpc,
        cluster.get_map,
        cluster.clock,
        salt=params["salt"],
        compress=params.get("compress", True),
        random=cluster.random,
        offload=trio.to_thread.run_sync,
        machine=b"",
    )


async def replicate(map_bytes: bytes, number: int) -> None:
    """Run the worker for the metadata node `number`, until no volume has links."""
    configure_log_level(logging.INFO, "dfs.geo")
    known = ClusterMap.decode(map_bytes)
    address = known.address(METADATA, number)
    async with connect(ClusterRef((address,), known.cluster_id), name="geo-replication") as cluster:
        await run_worker(cluster, address, ClusterAccess(connect_to_peer, _chunks))
