"""A simulated cluster with a cluster policy, and the target that survives it."""

import contextlib
from collections import defaultdict
from dataclasses import replace
from functools import partial
from random import Random

import pyrage
import pytest
import trio

from dfs.admin.access.access_keys import AccessKeyStore
from dfs.admin.access.users import UserAdmin
from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import read_catalog
from dfs.admin.backups.cluster import records
from dfs.admin.backups.cluster.capture import origin_id
from dfs.admin.backups.cluster.inspection import (
    check_cluster_backups,
    list_cluster_backups,
)
from dfs.admin.backups.cluster.restoring import ClusterRestore
from dfs.admin.backups.policies import BackupPolicy, PolicyTable
from dfs.admin.backups.runner import BackupRunner
from dfs.auth.grants import Grants
from dfs.base.ids import CLUSTER_SPACE, ROOT_INO
from dfs.client.kv import KV
from dfs.client.snapshots import mark_now
from dfs.errors import DiskFull
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.object_store import MemoryStore
from tests.unit.client.backup.streams import chunks_of, registry


class Target:
    """What survives a cluster: the folders of its policies, and the age key."""

    def __init__(self, file):
        identity = pyrage.x25519.Identity.generate()
        file.write_text(str(identity))
        self.keys, self.recipients = AgeIdentities([file]), (str(identity.to_public()),)
        self.stores = defaultdict(MemoryStore)
        self.store = self.stores["all"]

    async def backups(self):
        return (await read_catalog(self.store)).backups

    async def problems(self):
        chains = (await read_catalog(self.store)).chains
        verdicts = await check_cluster_backups(self.store, chains, self.keys, pytest.fail)
        listed = await list_cluster_backups(self.store, chains)
        assert [bool(v.problem) for v in listed] == [bool(v.problem) for v in verdicts]
        return [verdict.problem for verdict in verdicts]

    def parts(self, prefix):
        return sorted(n for n in self.store.objects if n.startswith(prefix) and ".dfs" in n)

    def damage(self, prefix):
        name = self.parts(prefix)[-1]
        self.store.objects[name] = self.store.objects[name][::-1]

    def refuse(self, prefix, refused="put"):
        async def before(operation, name):
            if operation == refused and name.startswith(prefix):
                raise DiskFull("no space for private.txt")

        self.store.before = before


def make_target(monkeypatch, tmp_path):
    monkeypatch.setattr(trio.to_thread, "run_sync", inline)
    monkeypatch.setattr(records, "PART_SIZE", 700)
    return Target(tmp_path / "key")


class Operator:
    def __init__(self, world, volumes, target):
        self.world, self.volumes, self.target = world, volumes, target
        cluster = volumes.cluster
        self.data, self.own = KV(cluster), KV(cluster, space=CLUSTER_SPACE)
        self.users, self.keys = UserAdmin(cluster, 10), AccessKeyStore(cluster)
        self.policies = PolicyTable(cluster, timeout=10)
        self.chunks = partial(chunks_of, cluster)
        self.runner = self.runner_on(volumes)

    def runner_on(self, volumes):
        return BackupRunner(volumes, self.chunks, open_store=lambda _, n: self.target.stores[n])

    async def add_policy(self, *, adopt=False, **options):
        now, origin = self.world.clock.time_ns(), await origin_id(self.volumes)
        policy = BackupPolicy("all", "*", origin, now, now, 3600, 9, "memory")
        policy = replace(policy, **{"recipients": self.target.recipients} | options)
        await self.runner.add(policy, adopt=adopt)

    async def add_user(self, name, *volumes):
        credential = self.volumes.cluster.random.randbytes(8)
        await self.own.put(f"user/{name}".encode(), Grants(credential).encode())
        await self.users.grant(name, dict.fromkeys(volumes, True), ())
        return await self.keys.add(name)

    async def access(self):
        """Return the names of the volumes that each user can open."""
        names = {info.volume_id: info.name for info in await self.volumes.list()}
        users = (await self.users.list()).items()
        return {user: sorted(names[v] for v in g.volumes if v in names) for user, g in users}

    async def change(self, volume, name):
        async with self.world.filesystem(self.world.connect("writer"), volume) as fs:
            await fs.symlink(ROOT_INO, name, b"anywhere")

    async def roots(self):
        return {i.name: (await mark_now(self.volumes, i)).root for i in await self.volumes.list()}

    async def back_up(self, *, force=True):
        (outcome,) = await self.runner.run(["all"], force=force, jobs=2)
        return outcome

    async def restore(self, at=-1, access=-1, keys=None, policy="all"):
        store = self.target.stores[policy]
        backups = (await read_catalog(store)).backups
        keys = self.target.keys if keys is None else keys
        attempt = ClusterRestore(self.volumes, policy, store, self.chunks, keys)
        return await attempt.run(backups[at], backups[access])


@contextlib.asynccontextmanager
async def cluster(target, seed, *names):
    made = make_whole_cluster(Random(seed))
    async with made as world, registry(world) as volumes:
        for name in names:
            await volumes.create(name)
        yield Operator(world, volumes, target)
