"""Space, memory and writes of the stores while data comes and goes, for as long as one likes.

    python tests/bench/replace.py [chunks|nodes] [--size BYTES] [--live MIB] [--times N] [--rate MIB]

`chunks`: the segments of a chunkserver.  `nodes`: the store of a metadata node with tree nodes, and
a small row for each.  It puts `--live` MiB, then replaces random ones until so many MiB have gone
`--times` times.  Shown are MiB that live, MiB on the disk and their ratio (mean and most, once the
first round is over), bytes written again for each byte that went, and memory and open files of the
process at the end of each round.
"""

import argparse
import os
import sys
import tempfile
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).parents[2]))

import trio

from dfs.base.clock import SystemClock
from dfs.chunks import format as chunks
from dfs.chunkserver.store.compaction import Compaction
from dfs.chunkserver.store.segments import ChunkStoreOptions as SegmentOptions
from dfs.chunkserver.store.segments import SegmentStore
from dfs.daemon.job_pool import WorkerProcesses
from dfs.disk.real import RealDisk
from dfs.env import Env
from dfs.metadata.store.engine import Store

MIB = 1 << 20
ROWS = 10  # small rows for each tree node
BATCH = 200  # deleted at once, if that is little of everything
EVERY = 0.2  # seconds between samples of the disk usage


def on_disk(directory):
    """Bytes that the files take, whatever their length."""
    total = 0
    for path in Path(directory).rglob("*"):
        try:
            total += path.stat().st_blocks * 512
        except FileNotFoundError:
            continue  # removed meanwhile
    return total


def rss():
    """MiB of memory of this process now."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / MIB


class Chunks:
    """A chunkserver's segments with their compaction, which looks once a second."""

    def __init__(self, env, size):
        self.env, self.size = env, size

    async def open(self, nursery):
        self.store = await SegmentStore.open(self.env, SegmentOptions(segment_size=64 * MIB))
        nursery.start_soon(Compaction(self.env, self.store, self.bad, interval=1.0).run)

    async def bad(self, chunk_id, reason):
        raise AssertionError(f"{chunk_id.hex()}: {reason}")

    async def put(self):
        chunk_id, buffers = chunks.encode(self.env.random.randbytes(self.size), bytes(16))
        stored = sum(map(len, buffers))
        await self.store.put(chunk_id, buffers, stored, self.size, 1)
        return chunk_id

    async def delete(self, ids):
        await self.store.delete(ids, 1)

    def live(self):
        return self.store.index.stored_bytes

    def written_again(self):
        return self.store.statistics()["moved_bytes"]


class Nodes:
    """A metadata node's store: tree nodes under their hashes, and small rows that stay."""

    def __init__(self, env, size):
        self.env, self.size = env, size
        self.bytes = 0
        self.rows = ROWS

    async def open(self, nursery):
        self.store = await Store.open(self.env)
        nursery.start_soon(self.store.run)

    async def put(self):
        random = self.env.random
        key = b"b" + random.randbytes(32)
        rows = [(b"r" + random.randbytes(16), random.randbytes(40)) for _ in range(self.rows)]
        await self.store.batch([(key, random.randbytes(self.size)), *rows])
        self.bytes += 33 + self.size + 57 * self.rows
        return key

    async def delete(self, keys):
        self.rows = 0  # there are enough
        await self.store.batch([(key, None) for key in keys])
        self.bytes -= (33 + self.size) * len(keys)

    def live(self):
        return self.bytes

    def written_again(self):
        """Bytes of tables, without the first one that each value is written to."""
        state = self.store._state
        return state.table_bytes_written - self.store.statistics()["user_bytes"]


async def replace(kind, args, directory):
    async with WorkerProcesses() as processes:
        await measure(kind, args, directory, processes)


async def measure(kind, args, directory, processes):
    env = Env(SystemClock(), RealDisk(Path(directory)), None, processes, Random(1))
    ratios = []

    async def watch():
        while True:
            await trio.sleep(EVERY)
            ratios.append(on_disk(directory) / max(1, store.live()))

    async with trio.open_nursery() as nursery:
        store = kind(env, args.size)
        await store.open(nursery)
        held = []
        while store.live() < args.live * MIB:
            held.append(await store.put())
        nursery.start_soon(watch)
        print("round  live  disk  ratio  most  again  memory  files")
        for number in range(args.times):
            ratios.clear()
            went, before, start = 0, store.written_again(), trio.current_time()
            while went < args.live * MIB:
                places = env.random.sample(range(len(held)), min(BATCH, len(held) // 50))
                live = store.live()
                await store.delete([held[i] for i in places])
                went += live - store.live()
                for i in places:
                    held[i] = await store.put()
                await trio.sleep_until(start + went / MIB / args.rate)
            print(
                f"{number + 1:5}  {store.live() / MIB:4.0f}  {on_disk(directory) / MIB:4.0f}"
                f"  {sum(ratios) / len(ratios):5.2f}  {max(ratios):4.2f}"
                f"  {(store.written_again() - before) / went:5.2f}"
                f"  {rss():6.0f}  {len(os.listdir('/proc/self/fd')):5}",
                flush=True,
            )
        nursery.cancel_scope.cancel()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("kind", choices=KINDS, nargs="?", default="chunks")
    parser.add_argument("--size", type=int, default=5000)
    parser.add_argument("--live", type=int, default=256)
    parser.add_argument("--times", type=int, default=6)
    parser.add_argument("--rate", type=float, default=10.0, help="MiB a second that are replaced")
    parser.add_argument("--directory", default=None)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=args.directory) as directory:
        trio.run(replace, KINDS[args.kind], args, directory)


KINDS = {"chunks": Chunks, "nodes": Nodes}

if __name__ == "__main__":
    main()
