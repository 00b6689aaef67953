"""A simulated cluster with one volume, for the tests of quotas and space."""

import contextlib
from random import Random

import pytest

from dfs.client.session.session import open_session
from dfs.client.volume import Volume
from dfs.client.volumes.quota_settings import locate_quotas, read_quotas, set_quota
from dfs.errors import FsError
from dfs.monitor.poller import ClusterMonitor
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.sim.volume_setup import make_volume


class QuotaCluster:
    """A cluster with the volume "v"."""

    def __init__(self, world, volume):
        self.world, self.volume, self.operator = world, volume, world.connect("admin")

    @contextlib.asynccontextmanager
    async def client(self, name="client", volume="v", **options):
        async with self.world.filesystem(self.world.connect(name), volume, **options) as fs:
            yield Volume(fs, fs.chunk_store)

    def session(self):
        return open_session(self.operator, self.volume, mode="ro")

    async def limit(self, client, path, size=None, files=None):
        await client.mkdir(path, parents=True)
        ino = (await client.stat(path)).ino
        async with self.session() as session:
            await set_quota(session, ino, size, files)
        await client.fs.session.refresh()
        return ino

    async def listed(self, volume="v"):
        async with self.client("lister", volume) as client:
            session = client.fs.session
            found = await locate_quotas(session, (await session.read(read_quotas)).values())
        return [(path, quota.bytes) for quota, path in found]

    def first_replica(self):
        return self.world.machines[self.world.map.volume_replicas(self.volume)[0] - 1]

    async def health(self):
        report = await ClusterMonitor(self.world.connect("monitor")).poll()
        return {c.code: c.details for c in report.checks if c.code.startswith("DIRECTORY")}


@contextlib.asynccontextmanager
async def quota_cluster(seed=1):
    async with make_whole_cluster(Random(seed)) as world:
        yield QuotaCluster(world, await make_volume(world, "v"))


@contextlib.contextmanager
def fails(code):
    with pytest.raises(FsError) as raised:
        yield
    assert raised.value.errno == code
