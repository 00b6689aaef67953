"""A chunk store with small segments, and its expected contents."""

import random

from dfs.chunks import format as chunks
from dfs.chunkserver.store.segments import ChunkStoreOptions, SegmentStore, allocate_record
from dfs.env import Env
from dfs.testing.clusters.chunk_cluster import SALT, SimClock
from dfs.testing.simulator.disk import SimDisk

SMALL = ChunkStoreOptions(segment_size=100_000, reserve=0, hint_every=50_000, inline=4096)
FIRST = "segments/00000001.seg"


def environment(disk=None, seed=1):
    rng = random.Random(seed)
    return Env(SimClock(), disk or SimDisk(rng), None, None, rng)


class Kit:
    """A store and its expected contents."""

    def __init__(self, env, options=SMALL, pages=False):
        self.env = env
        self.pages = pages  # whether chunks are written as pages
        self.options = options
        self.data = {}
        self.rng = random.Random(5)

    async def open(self):
        self.store = await SegmentStore.open(self.env, self.options)
        return self.store

    async def put(self, size=5000, stamp=10):
        data = self.rng.randbytes(size)
        chunk_id, buffers = chunks.encode(data, SALT)
        stored = sum(map(len, buffers))
        pages = None
        if self.pages:
            pages, chunk = allocate_record(stored)
            chunk[:] = b"".join(buffers)
            buffers = []
        assert await self.store.put(chunk_id, buffers, stored, len(data), stamp, pages=pages)
        self.data[chunk_id] = data
        return chunk_id

    async def fill(self, size):
        while True:
            await self.put(size)

    async def check(self, chunk_id):
        _, buffers = await self.store.read(chunk_id)
        assert chunks.decode(b"".join(buffers), chunk_id) == self.data[chunk_id]

    async def crash(self):
        self.env.disk.crash()
        return await self.open()
