"""Simulated mounts of one volume, and workloads that count their round trips."""

import contextlib
from random import Random

import trio

from dfs.testing.clusters.whole_cluster import make_whole_cluster

ROUND_TRIP = 0.02
FILES = 200


@contextlib.asynccontextmanager
async def mounts(*modes):
    """A cluster with a fixed round trip, and a file system for each mode."""
    delay = (ROUND_TRIP / 2, ROUND_TRIP / 2)
    async with (
        make_whole_cluster(Random(1), delay=delay) as world,
        contextlib.AsyncExitStack() as s,
    ):
        await world.create_volume("v")
        found = []
        for n, mode in enumerate(modes):
            cluster = world.connect(f"client{n}")
            found.append(await s.enter_async_context(world.filesystem(cluster, "v", mode=mode)))
        yield world, *found


async def round_trips(work):
    began = trio.current_time()
    await work
    return (trio.current_time() - began) / ROUND_TRIP


async def extract(fs, directory, name):
    """The calls of `tar` for one file."""
    assert await fs.find(directory, name) is None
    attr, handle = await fs.create(directory, name, 0o600)
    await fs.write(handle, 0, name * 100)
    await fs.setattr(attr.ino, mtime=1)
    await fs.setattr(attr.ino, uid=1, gid=1)
    await fs.setattr(attr.ino, mode=0o644)
    await fs.flush(handle)
    await fs.release(handle)


async def untar(fs, top, files=FILES, prefix=b"", think=0.01):
    """Extract directories of 20 files; returns the round trips for each file."""
    total = 0
    for n in range(files):
        if n % 20 == 0:
            began = trio.current_time()
            directory = (await fs.mkdir(top, b"%sd%d" % (prefix, n), 0o755)).ino
            total += (trio.current_time() - began) / ROUND_TRIP
        total += await round_trips(extract(fs, directory, b"f%d" % n))
        await trio.sleep(think)
    return total / files


async def together(*works):
    results = [None] * len(works)

    async def run(n):
        results[n] = await works[n]

    async with trio.open_nursery() as nursery:
        for n in range(len(works)):
            nursery.start_soon(run, n)
    return results
