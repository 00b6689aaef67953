"""Staging, rewriting and tree patches under kills, full disks, rollbacks, purges and real GC."""

import contextlib
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data import stray_extents
from dfs.client.data.rewriting import draining
from dfs.client.fsck import fsck
from dfs.client.history.purge import purge
from dfs.client.registry import open_registry
from dfs.client.rollback import roll_back
from dfs.client.snapshots import create_snapshot
from dfs.cluster.map import CHUNK, METADATA
from dfs.errors import NotFound
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.system import linux
from tests.sim.client_scene import play
from tests.sim.staged_files import extract, get_lease
from tests.sim.succession_stories import SurvivingMount, contents


class FaultyRewrites:
    """A `--survive` mount, and the files that it must show after each fault."""

    def __init__(self, scene, mount, counts, random):
        self.scene, self.mount, self.random = scene, mount, random
        self.counts = counts
        self.deleted = 0
        self.files = {}

    async def work(self):
        """Leave staged files, and overwrites that are being drained."""
        fs, random = self.mount.fs, self.random
        await get_lease(fs)
        for _ in range(3):
            name = b"%x" % random.getrandbits(40)
            self.files[name] = bytearray(random.randbytes(random.choice([18_000, 90_000])))
            await extract(fs, name, bytes(self.files[name]))
        for name in (next(iter(self.files)), random.choice([*self.files])):
            handle = await fs.open((await fs.lookup(ROOT_INO, name)).ino, writable=True)
            for _ in range(12):
                at = random.randrange(len(self.files[name]))
                self.files[name][at : at + 300] = data = random.randbytes(300)
                await fs.write(handle, at, data)
            await fs.release(handle)
            await trio.sleep(random.choice([0, 0, 0.003, 0.01, 0.03]))

    async def collect(self):
        result = await GcCycle(self.scene.operator, self.counts, urgent=True).run()
        self.deleted += result.deleted

    async def kill(self):
        self.mount.kill()
        await self.mount.serve()

    async def kill_during_gc(self):
        async def collect():
            await self.collect()
            collected.set()

        collected = trio.Event()
        self.scene.world.nursery.start_soon(collect)
        self.mount.kill()
        await trio.sleep(self.random.choice([0.02, 0.2, 5]))
        await self.mount.serve()
        await collected.wait()

    async def fill_disks(self):
        role = self.random.choice([CHUNK, METADATA])
        disks = [machine.disks[role] for machine in self.scene.world.machines]
        for disk in disks:
            disk.full = True
        await trio.sleep(self.random.choice([0.01, 3]))
        self.mount.kill()
        for disk in disks:
            disk.full = False
        await self.mount.serve()
        await trio.sleep(15)

    async def cut_off(self):
        self.mount.cut()
        await trio.sleep(20)
        await self.collect()
        self.mount.heal()
        await trio.sleep(10)

    async def purge(self):
        name, _ = self.files.popitem()
        await self.collect()
        await self.mount.fs.unlink(ROOT_INO, name)
        async with open_registry(self.scene.operator) as volumes:
            with contextlib.suppress(NotFound):  # The cycle may have listed no restore point.
                await purge(volumes, await volumes.find("v"), name)
        await self.collect()

    async def roll_back(self):
        await self.mount.fs.session.commit_pending()
        async with open_registry(self.scene.operator) as volumes:
            await create_snapshot(volumes, "v", "saved")
            saved = {name: data.copy() for name, data in self.files.items()}
            await self.work()
            await roll_back(volumes, "v", "saved", force=True)
        self.files = saved
        await trio.sleep(10)
        await self.collect()

    async def check(self, fs, when):
        found = await contents(fs)
        wrong = [name for name in found | self.files if found.get(name) != self.files.get(name)]
        assert not wrong, when


@pytest.mark.parametrize("seed", range(6))
def test_no_fault_loses_data_that_is_being_staged_or_rewritten(monkeypatch, seed):
    async def story(scene):
        mount = SurvivingMount(scene, handoff.fileno(), "rwx" if seed % 2 else "rw")
        await mount.serve()
        run = FaultyRewrites(scene, mount, counts, Random(seed))
        await run.collect()  # The first cycle only counts.
        faults = [run.kill, run.kill_during_gc, run.fill_disks, run.cut_off, run.purge]
        run.random.shuffle(faults)
        for fault in faults:
            await run.work()
            await fault()
            await run.check(mount.fs, fault.__name__)
        await run.roll_back()
        await run.check(await scene.mount("reader", mode="ro"), "at the end")
        assert not (await fsck(scene.operator, "v")).problems
        assert run.deleted
        assert any(node.blobs.patches for node in scene.world.nodes(METADATA))

    monkeypatch.setattr(stray_extents, "LIMIT", 0)
    monkeypatch.setattr(draining, "SETTLE", 0.002)
    with (
        open(linux.memfd_create("handoff"), "rb") as handoff,
        contextlib.closing(RefCounts(":memory:")) as counts,
    ):
        play(story, seed)
