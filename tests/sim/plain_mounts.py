"""Mounts without leases in a whole cluster, whose every commit needs the leader."""

import contextlib
from random import Random

from dfs.base.ids import ROOT_INO
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.unit.client.support import read_file


@contextlib.asynccontextmanager
async def cluster_with_volume():
    async with make_whole_cluster(Random(1), delay=(0.005, 0.02)) as world:
        await world.create_volume("v")
        yield world


def mount(world, name, **options):
    return world.filesystem(world.connect(name), "v", delegate=False, **options)


async def open_file(fs, name):
    return await fs.open((await fs.lookup(ROOT_INO, name)).ino, writable=True)


async def content(fs, name):
    return await read_file(fs, (await fs.lookup(ROOT_INO, name)).ino)
