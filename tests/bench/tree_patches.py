"""What the stores of the metadata nodes write for an overwritten page, over many checkpoints.

    .venv/bin/python tests/bench/tree_patches.py [--mib 512] [--files 1] [--pages 50] [--nodes 3]

The tree is synthetic, and each of its nodes goes to three of the `--nodes` stores.  One store is
measured, on a simulated disk, in the second half of the checkpoints.  The figures are for one
replica.  The cost depends on the ratio of the pages of a checkpoint to the size of the files, so a
small run stands for a large one.  "Refilled" is a new store that gets all nodes in random order.
"""

import argparse
import sys
import time
from pathlib import Path
from random import Random

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from dfs.base.clock import SystemClock
from dfs.env import Env
from dfs.metadata.blobs import BlobService
from dfs.metadata.store.engine import Store
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.processes import SimProcesses
from tests.support.workloads.aged_trees import AgedTree

REPLICAS = 3


async def new_store(may_patch):
    random = Random(1)
    store = await Store.open(
        Env(SystemClock(), SimDisk(random), None, SimProcesses(random), random)
    )
    return store, BlobService(store, may_patch=lambda: may_patch)


async def compacted_bytes(store):
    await store.compact()
    return store.statistics()["bytes"]


async def measure(checkpoints, pages, may_patch):
    store, blobs = await new_store(may_patch)
    half = len(checkpoints) // 2
    for nodes in checkpoints[:-half]:
        await blobs.put(nodes)
    stored = await compacted_bytes(store)
    written = store.statistics()["user_bytes"]
    began = time.process_time()
    names = [name for nodes in checkpoints[-half:] for name in await blobs.put(nodes)]
    await store.flush()
    put = time.process_time() - began
    written = store.statistics()["user_bytes"] - written
    total = await compacted_bytes(store)
    began = time.process_time()
    assert all(map(blobs.get, names))
    get = time.process_time() - began
    other, refilled = await new_store(may_patch)
    everything = [node for nodes in checkpoints for node in nodes]
    await refilled.put(Random(1).sample(everything, len(everything)))
    print(
        f"{'patches' if may_patch else 'whole':8} a page: {written / half / pages:5.0f} bytes"
        f" written, {(total - stored) / half / pages:4.0f} on disk; a node:"
        f" {1e6 * put / len(names):.0f} us to put, {1e6 * get / len(names):.0f} to get;"
        f" refilled: {await compacted_bytes(other) / total:.2f} times the size"
    )


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mib", type=int, default=512, help="of each file")
    parser.add_argument("--files", type=int, default=1)
    parser.add_argument("--pages", type=int, default=50, help="in each checkpoint")
    parser.add_argument("--checkpoints", type=int, default=120)
    parser.add_argument("--nodes", type=int, default=REPLICAS, help="metadata nodes")
    arguments = parser.parse_args()
    aged = AgedTree(arguments.mib, arguments.files)
    made = [aged.overwrite(arguments.pages) for _ in range(arguments.checkpoints)]
    checkpoints = [
        [node for name, node in nodes.items() if int.from_bytes(name) % arguments.nodes < REPLICAS]
        for nodes in (aged.first_nodes, *made)
    ]
    for may_patch in (False, True):
        trio.run(measure, checkpoints, arguments.pages * REPLICAS / arguments.nodes, may_patch)


if __name__ == "__main__":
    main()
