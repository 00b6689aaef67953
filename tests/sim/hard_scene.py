"""A simulated cluster with hard mounts."""

import contextlib
from math import inf
from random import Random

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.testing.clusters.whole_cluster import make_whole_cluster

LOCK = LockSpec(1, flock=True)


@contextlib.asynccontextmanager
async def cluster_with_volume(seed=1):
    async with make_whole_cluster(Random(seed), delay=(0.005, 0.02)) as world:
        await world.create_volume("v")
        yield world


def mount(world, name, **options):
    return world.filesystem(world.connect(name), "v", **{"deadline": inf} | options)


async def put(fs, name, data):
    _, handle = await fs.create(ROOT_INO, name, 0o644)
    await fs.write(handle, 0, data)
    await fs.fsync(handle)
    await fs.release(handle)
