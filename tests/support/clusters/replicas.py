"""Finds the replicas that chunkservers have yet to fetch, and waits for them.

A write is acknowledged at a quorum. Even without a fault, a slow server can miss it, and then gets
its replica only in its next catch-up pass.
"""

from collections import defaultdict
from pathlib import Path

import trio

from dfs.base.ids import stored_ids
from dfs.client.check.losses import ChunkUses, StateScan, list_restore_points
from dfs.client.chunks.replica_check import LOCATE_BATCH, TIMEOUT, find_missing, held_by
from dfs.client.connect import Cluster
from dfs.client.diagnosis import reached
from dfs.client.history.damage import decodable_uses
from dfs.client.history.tree_walk import TreeWalk
from dfs.client.registry import open_volume_by_name
from dfs.client.session.session import open_session
from dfs.cluster.chunk_replicas import replicas_of
from dfs.cluster.map import CHUNK
from tests.support.clusters.localcluster import LocalCluster
from tests.support.waiting import wait_until

CATCH_UP_TIMEOUT = 120  # seconds


def complete_replicas(cluster: LocalCluster, volume: str) -> None:
    """Start catch-up passes, which are otherwise minutes apart, until no replica is absent.

    Unlike a repeated `dfs fsck`, this leaves corrupt replicas for a later check to find.
    """

    def absent() -> list[str]:
        return trio.run(outstanding, cluster.dir / "cluster.json", volume)

    def is_complete() -> bool:
        if not absent():
            return True
        run_chunk_worker(cluster, "catch-up")
        return False

    wait_until(is_complete, CATCH_UP_TIMEOUT, absent)


def run_chunk_worker(cluster: LocalCluster, worker: str) -> None:
    """Start a pass of a worker on every chunkserver."""
    for node in cluster.map().nodes:
        if node.chunk_addr:
            cluster.dfs("node", "workers", node.name, "--run", worker)


async def outstanding(cluster_file: Path, volume: str) -> list[str]:
    """Describe each absent replica or fragment, without making a server fetch it.

    Lost chunks are left out, because no wait restores them.
    """
    async with reached(cluster_file) as cluster:
        chunks = await _chunks_of(cluster, volume)
        chunks.difference_update(await find_missing(cluster, chunks))
        node_map = cluster.get_map()
        assigned = defaultdict(list)
        for chunk_id in sorted(chunks):
            for part in stored_ids(chunk_id):
                for number in replicas_of(node_map, part):
                    assigned[number].append(part)
        found = []
        for number, parts in assigned.items():
            name = node_map.name_of(number)
            for start in range(0, len(parts), LOCATE_BATCH):
                batch = parts[start : start + LOCATE_BATCH]
                held = await held_by(cluster, node_map.address(CHUNK, number), batch, TIMEOUT)
                found += [f"{name} lacks {part.hex()}" for part in batch if part not in held]
        return found


async def _chunks_of(cluster: Cluster, volume: str) -> set[bytes]:
    """Return the chunks of the current state and of the restore points."""
    chunks = set()

    async def collect(uses: ChunkUses) -> None:
        chunks.update(chunk_id for chunk_id, _ in uses)

    info = await open_volume_by_name(cluster, volume)
    async with open_session(cluster, info.volume_id, mode="ro", name="audit") as session:
        await session.refresh()
        await StateScan(session).visit_chunks(collect)
    points = await list_restore_points(cluster, info.volume_id)
    async for _, page in TreeWalk(cluster).leaves(point.root for point in points):
        chunks.update(chunk_id for chunk_id, _ in decodable_uses(page))
    return chunks
