"""What volumes that are gone cost a metadata node: memory, and bytes in the journals' log.

    python tests/bench/deleted_volumes.py [COUNT]

Three real nodes on simulated disks and network; each volume is made, opened, written to once, closed
and deleted, then forgotten.  Memory is what Python allocated and still holds in the nodes' code.
"""

import gc
import sys
import time
import tracemalloc
from random import Random

import trio

from dfs.base.clock import SystemClock
from dfs.testing.clusters.metadata_cluster import MetadataCluster, RawVolumeClient, nonce
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_seeded
from dfs.volume.effects import PUT
from dfs.volume.items import DIR, Inode, inode_key

EFFECT = (PUT, inode_key(1), Inode(DIR, 0).encode())


def held() -> int:
    """Bytes per node."""
    gc.collect()
    snapshot = tracemalloc.take_snapshot().filter_traces(
        (
            tracemalloc.Filter(False, "*/dfs/testing/*"),
            tracemalloc.Filter(False, tracemalloc.__file__),
        )
    )
    if "-v" in sys.argv:
        print(*snapshot.statistics("lineno")[:12], sep="\n")
    return sum(trace.size for trace in snapshot.traces) // 3


async def use(client: RawVolumeClient, volume: bytes) -> None:
    """Create, use and delete one volume."""
    await client.cluster.create(volume)
    sid, seq, *_ = await client.ask("vol.open", volume, "rw", nonce(volume), "bench")
    txns = (((), (), (EFFECT,)),)
    await client.ask("vol.commit", volume, sid, 1, seq, seq, txns, 0, 0)
    await client.ask("vol.close", volume, sid)
    await client.ask("vol.delete", volume, False, "bench")


async def main(count: int) -> None:
    """Print the numbers."""
    network = SimNetwork(Random(1), SystemClock())
    async with network, trio.open_nursery() as nursery:
        cluster = MetadataCluster(1, network, nursery)
        await cluster.start()
        client = RawVolumeClient(cluster, "bench")
        await use(client, b"the first volume")
        await trio.sleep(60)
        tracemalloc.start()
        before, began = held(), time.perf_counter()
        volumes = [number.to_bytes(16, "big") for number in range(1, count + 1)]
        for volume in volumes:
            await use(client, volume)
        await trio.sleep(60)
        deleted = held()
        for replica in cluster.nodes:
            await client.call(replica, "jrnl.forget", tuple(volumes), timeout=60.0)
        await trio.sleep(60)
        forgotten = held()
        node = cluster.nodes[1].node
        assert node is not None
        numbers = node.journals.statistics()
        print(f"{count} volumes in {time.perf_counter() - began:.0f} s; bytes of memory for each:")
        print(f"  deleted    {(deleted - before) / count:8.0f}")
        print(f"  forgotten  {(forgotten - before) / count:8.0f}")
        print(f"  in the log {(numbers['live']) / count:8.0f}")
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    run_seeded(main, int(next((a for a in sys.argv[1:] if a.isdigit()), "1000")), seed=1)
