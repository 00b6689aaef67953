"""A simulated cluster with one backup policy, whose target is in memory."""

import contextlib
from collections import defaultdict
from dataclasses import replace
from functools import partial
from random import Random

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import read_catalog
from dfs.admin.backups.inspection import check_backups, select_chain
from dfs.admin.backups.policies import BackupPolicy, PolicyWatcher
from dfs.admin.backups.restoring import restore_chain
from dfs.admin.backups.runner import BackupRunner
from dfs.base.ids import ROOT_INO
from dfs.client.snapshots import list_snapshots, mark_now
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.object_store import MemoryStore
from tests.unit.client.backup.streams import chunks_of, registry

NO_KEYS = AgeIdentities()


class Site:
    """A cluster with the volume `v`.  The default policy is `p`."""

    def __init__(self, world, volumes):
        self.world, self.volumes, self.changes = world, volumes, 0
        self.stores = defaultdict(MemoryStore)
        self.store = self.stores["p"]
        self.chunks = partial(chunks_of, volumes.cluster)
        self.runner = self.runner_on(volumes)

    def runner_on(self, volumes):
        return BackupRunner(volumes, self.chunks, open_store=lambda _, name: self.stores[name])

    async def add(self, name="p", *, overwrite=False, adopt=False, **options):
        info, now = await self.volumes.find("v"), self.world.clock.time_ns()
        policy = BackupPolicy(name, "v", info.volume_id.hex(), now, now, 3600, 9, "memory")
        await self.runner.add(replace(policy, **options), overwrite=overwrite, adopt=adopt)

    async def change(self):
        self.changes += 1
        async with self.world.filesystem(self.world.connect("writer"), "v") as fs:
            for number in range(2):
                await fs.symlink(ROOT_INO, b"private-%d-%d" % (self.changes, number), b"private")

    async def back_up(self, **options):
        await self.change()
        (outcome,) = await self.runner.run(["p"], force=True, **options)
        return outcome

    async def stored(self):
        return (await read_catalog(self.store)).backups

    async def parts(self, index):
        backup = (await self.stored())[index]
        return [f"{backup.folder}/{name}" for name in backup.part_names()]

    async def problems(self, keys=NO_KEYS):
        chains = (await read_catalog(self.store)).chains
        return [verdict.problem for verdict in await check_backups(self.store, chains, keys)]

    async def restore(self, name="copy", at=None, keys=NO_KEYS):
        """Restore a backup, and return the root of the live volume."""
        chain = select_chain(await read_catalog(self.store), at, 0)
        await restore_chain(self.volumes, name, self.store, chain, self.chunks, keys)
        return (await mark_now(self.volumes, await self.volumes.find(name))).root.hex()

    async def snapshots(self, volume="v"):
        return [state.name for state in await list_snapshots(self.volumes, volume)]

    async def volume_names(self):
        return [info.name for info in await self.volumes.list()]

    async def statuses(self):
        return {s.name: s for s in await PolicyWatcher(self.volumes.cluster, timeout=10).read()}


@contextlib.asynccontextmanager
async def make_site(params=None, **options):
    async with make_whole_cluster(Random(1)) as world, registry(world) as volumes:
        await volumes.create("v", params)
        site = Site(world, volumes)
        await site.add(**options)
        yield site
