"""A simulated cluster for the tests of garbage collection."""

import contextlib
from random import Random

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.registry import (
    create_volume,
)
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.testing.clusters.whole_cluster import make_whole_cluster

SIZE = 100_000


class GcCluster:
    """A cluster, a volume and a collector that runs on request."""

    def __init__(self, world):
        self.world = world
        self.counts = RefCounts(":memory:")
        self.cluster = world.connect("collector")
        self.data = {}

    async def round(self, times=1, **options):
        for _ in range(times):
            report = await GcCycle(self.cluster, self.counts, **options).run()
            await trio.sleep(5)
        return report

    async def write(self, fs, name, size=SIZE):
        self.data[name] = self.world.random.randbytes(size)
        _, fh = await fs.create(ROOT_INO, name, 0o644)
        await fs.write(fh, 0, self.data[name])
        await fs.fsync(fh)
        await fs.release(fh)

    async def read(self, fs, name):
        attr = await fs.lookup(ROOT_INO, name)
        fh = await fs.open(attr.ino)
        data = bytes(await fs.read(fh, 0, attr.size))
        await fs.release(fh)
        return data

    async def remove(self, fs, *names):
        for name in names:
            await fs.unlink(ROOT_INO, name)
        await fs.session.commit_pending()

    def chunks(self):
        """Chunks at each server."""
        return [len(n.store.index) for n in self.world.nodes("chunk")]

    def blobs(self):
        return [len(n.blobs._stored(b"", 10**6)) for n in self.world.nodes("metadata")]


@contextlib.asynccontextmanager
async def gc_cluster(seed=1, history="none"):
    async with make_whole_cluster(Random(seed)) as world:
        gc = GcCluster(world)
        await create_volume(world.connect("operator"), "v", {"history": history})
        yield gc
