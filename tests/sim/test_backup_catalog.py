"""Backup jobs that crash, stall and overlap without any lock never break a chain.

The real job, catalog and retention run on a store in memory, with a model of the volume.  The
invariants are checked before every operation on the store.
"""

import functools
import json
from collections import Counter
from random import Random
from unittest.mock import AsyncMock

import pytest
import trio
import trio.lowlevel

from dfs.admin.backups import documents, job
from dfs.admin.backups.catalog import BackupCatalog, CatalogWriter, RunnerSuperseded
from dfs.admin.backups.contents import SILENT
from dfs.admin.backups.policies import BackupPolicy
from dfs.client.states import State
from dfs.errors import Corrupt, DiskFull, NotFound
from dfs.testing.simulator.object_store import MemoryStore
from tests.support.plugins.tiers import tiered

PARTS = 3


class Killed(BaseException):
    """Ends a job without giving it a chance to clean up."""


class ModelVolume:
    """A `SnapshotSource` with a random clock and self-describing parts."""

    cluster_id = "cluster"

    def __init__(self, random):
        self.random, self.snapshots, self.made = random, [], 0

    async def existing(self):
        return list(self.snapshots)

    async def create(self, taken):
        self.made += 1
        time, root = self.random.randrange(10**18), self.random.randbytes(4)
        self.snapshots.append(State(self.made, time, root, f"s{self.made}"))
        return self.snapshots[-1]

    async def keep_only(self, names):
        self.snapshots = [state for state in self.snapshots if state.name in names]

    async def send(self, backup, base, store):
        for number in range(backup.items + 1, PARTS + 1):
            if not {backup.name, base} <= {"", *(state.name for state in self.snapshots)}:
                raise NotFound("the snapshot was deleted")
            await store(json.dumps([base, backup.name, number]).encode(), number, number == PARTS)


@functools.lru_cache(maxsize=4)
def decoded(data):
    return documents.decode("catalog", BackupCatalog, data, "catalog")


class World(MemoryStore):
    def __init__(self, seed):
        super().__init__()
        self.random = random = Random(seed)
        keep, full_every = random.randint(1, 4), random.randint(1, 3)
        self.policy = BackupPolicy("p", "v", "id", 0, 0, 1, keep, "memory", full_every)
        self.volume = ModelVolume(random)
        self.faults = False
        self.acknowledged = []  # the numbers of the backups that a job has reported
        self.seen = Counter()

    def catalog(self):
        return decoded(self.objects[max(name for name in self.objects if name.endswith(".json"))])

    def check(self):
        catalog = self.catalog()
        for chain in catalog.chains:
            restored = ""
            for backup in chain:
                parts = [self.objects.get(f"{backup.folder}/{n}") for n in backup.part_names()]
                assert None not in parts, "a listed backup has lost a part"
                wanted = [[restored, backup.name, number + 1] for number in range(PARTS)]
                assert [*map(json.loads, parts)] == wanted, "a chain does not restore"
                restored = backup.name
        listed = [int(backup.name[1:]) for backup in catalog.backups]
        for number in set(self.acknowledged) - set(listed):
            newer = sum(other > number for other in listed)
            assert newer >= self.policy.keep, "an acknowledged backup vanished early"

    async def before(self, operation, name):
        if not self.faults:
            return
        self.check()
        dice = self.random.random()
        if dice < 0.008:
            raise Killed
        if dice < 0.015 and operation == "put":
            raise DiskFull("the target is full")
        await trio.sleep(self.random.uniform(0, 300 if dice > 0.98 else 1))

    async def back_up(self):
        outcome = job.RunOutcome("p")
        await job.back_up(
            self.policy, self.volume, self, outcome, random=self.random, progress=SILENT
        )
        self.acknowledged.append(int(outcome.name[1:]))
        self.seen += Counter({outcome.result: 1, "resumed": outcome.resumed})
        self.seen += Counter(expired=len(outcome.expired))

    async def runner(self):
        for _ in range(10):
            await trio.sleep(self.random.uniform(0, 400))
            if self.random.random() < 0.05:
                self.volume.snapshots.clear()
            try:
                await self.back_up()
            except (Killed, RunnerSuperseded, DiskFull, NotFound, Corrupt) as e:
                self.seen[type(e).__name__] += 1


async def simulate(seed):
    world = World(seed)
    writer = await CatalogWriter.begin(world, world.random)
    await writer.commit(BackupCatalog("cluster", "id", "v"))
    world.faults = True
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(world.runner)
    world.faults = False
    await world.back_up()  # One undisturbed run succeeds, and removes all garbage.
    world.check()
    backups = world.catalog().backups
    assert len(backups) < world.policy.keep + world.policy.full_every
    listed = {f"{backup.folder}/{name}" for backup in backups for name in backup.part_names()}
    assert len(world.objects.keys() - listed) == 3  # the marker and two copies of the catalog
    assert [state.name for state in world.volume.snapshots] == [backups[-1].name]
    return world.seen


@pytest.mark.parametrize("first", tiered([0, 10, 20], default=0))
async def test_no_chain_breaks(first):
    seen = Counter()
    for seed in range(first, first + 10):
        seen += await simulate(seed)
    assert seen.keys() >= {"incremental", "resumed", "expired", "Killed", "RunnerSuperseded"}


@pytest.mark.slow
@pytest.mark.sweep([30])
async def test_no_chain_breaks_for_any_seed(seed):
    await simulate(seed)  # It asserts the invariants.


async def only_the_newest_chain(store, chains, keep):
    return chains[-1:]


async def sweep_before_commit(writer, catalog, _warn, real=CatalogWriter.commit_and_sweep):
    writer.commit = AsyncMock()
    await real(writer, catalog)
    del writer.commit
    await writer.commit(catalog)


@pytest.mark.mutant
@pytest.mark.parametrize(
    ("owner", "name", "mutant", "violation"),
    [
        (CatalogWriter, "_check_newest", lambda *_: None, "lost a part|vanished early"),
        (CatalogWriter, "_may_delete", lambda *_: True, "lost a part"),
        (CatalogWriter, "commit_and_sweep", sweep_before_commit, "lost a part"),
        (job, "retained", only_the_newest_chain, "vanished early"),
    ],
    ids=["no fence", "sweeps later generations", "sweeps first", "prunes early"],
)
async def test_the_simulation_catches_a_mutant(monkeypatch, owner, name, mutant, violation):
    async def search():
        for seed in range(30):
            await simulate(seed)

    monkeypatch.setattr(owner, name, mutant)
    with pytest.raises(ExceptionGroup) as caught:
        await search()
    assert caught.group_contains(AssertionError, match=violation)
