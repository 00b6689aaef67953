"""A simulated cluster with two schemes and a few files. Its users shrink `MIN_STRIPE`."""

import contextlib
from random import Random

import trio

from dfs.base.ids import Scheme, scheme_of
from dfs.client.data.replication import set_copies
from dfs.client.data.rewriting import recopy as conversion
from dfs.client.fsck import fsck
from dfs.client.paths import read_path, write_path
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.support.clusters.redundancy import classes_of
from tests.unit.client.backup.streams import chunks_of, registry

WIDE, NARROW = Scheme(3, 1), Scheme(2, 2)
FILES = {
    "noise": Random(1).randbytes(300_000),
    "text": Random(2).randbytes(100_000).hex().encode(),
    "small": Random(3).randbytes(30_000),
}


class CodedCluster:
    """Four machines with the volume "v"."""

    def __init__(self, world, volumes):
        self.world, self.volumes, self.cluster = world, volumes, volumes.cluster
        self.counts = RefCounts(":memory:")

    def open(self, volume="v"):
        return self.world.filesystem(self.cluster, volume)

    async def convert(self, redundancy, progress=lambda _size: None):
        async with self.open() as fs:
            await set_copies(fs.session, redundancy)
            chunks = chunks_of(self.cluster, fs.session.params)
            return await conversion.recopy(fs.session, fs.namespace, chunks, progress)

    async def classes(self, volume="v"):
        """Check the contents of the files, and return the class of each."""
        async with self.open(volume) as fs:
            assert {name: await read_path(fs, name.encode()) for name in FILES} == FILES
            return [found for name in FILES for found in await classes_of(fs, name)]

    async def unconverted(self):
        return (await fsck(self.cluster, "v")).unconverted

    async def collect(self):
        """Run GC cycles, and return the number of fragments that are left."""
        for _ in range(5):
            await GcCycle(self.cluster, self.counts, urgent=True).run()
            await trio.sleep(1)
        return self.fragments()

    def fragments(self):
        return sum(bool(scheme_of(i)) for n in self.world.nodes("chunk") for i in n.store.index)


@contextlib.asynccontextmanager
async def coded_cluster(**params):
    async with (
        make_whole_cluster(Random(1), machines=4, schemes=(WIDE, NARROW)) as world,
        registry(world) as volumes,
    ):
        await volumes.create("v", {"history": "none", **params})
        made = CodedCluster(world, volumes)
        async with made.open() as fs:
            for name, data in FILES.items():
                await write_path(fs, name.encode(), data)
        yield made
