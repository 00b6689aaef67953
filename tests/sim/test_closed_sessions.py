"""The process of a `--survive` mount dies, and its session is closed before the next one starts."""

import os
from itertools import count
from math import inf
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.client.fsck import fsck
from dfs.client.reintegration.replay import StrandedReplay
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.router import VolumeRouter
from dfs.errors import DeadlineExceeded
from dfs.metadata.leader.clients.final_commits import FinalCommits
from dfs.testing.client.mounts.surviving import SurvivingProcess
from dfs.volume.entries import BARRIER
from dfs.wire.methods import lock_rpc
from tests.sim.absence_stories import try_lock
from tests.sim.client_scene import lease_whole_volume, name_on, play
from tests.sim.eviction_stories import restart_all_nodes
from tests.support.plugins.pinned import violates
from tests.unit.client.support import read_file, write_file

pytestmark = pytest.mark.full

CLAIMED = LockSpec(1, start=0, end=1)


class SurvivingMount:
    """The processes of one mount. Each has an address of its own, which stays cut after a kill."""

    def __init__(self, scene, handoff, mode):
        self._scene = scene
        self._handoff = handoff
        self._options = {"mode": mode, "name": name_on("host", "mount"), "deadline": inf}
        self._numbers = count()
        self._dead = []

    async def start(self):
        self._address = f"process{next(self._numbers)}"
        self.process = SurvivingProcess(self._handoff, SessionRecovery())
        self.fs = await self._scene.mount(self._address, **self._options, **self.process.options())

    async def serve(self):
        await self.start()
        await self.process.prepare(self.fs)
        return self.fs

    async def open(self, ino, flags):
        handle = await self.fs.open(ino, writable=flags == os.O_RDWR)
        self.process.opened(handle, ino, flags)
        self.process.cache.opened(handle, ino, flags)
        self.process.answered()
        return handle

    def cut(self):
        self._scene.world.network.isolate(self._address)

    def heal(self):
        self._scene.world.network.heal()
        for address in self._dead:
            self._scene.world.network.isolate(address)

    def kill(self):
        self.cut()
        self.process.kill()
        self._dead.append(self._address)


@pytest.fixture
def handoff():
    with open(os.memfd_create("handoff"), "rb") as file:
        yield file.fileno()


async def close_silent_sessions(scene, other, name):
    """A new leader closes the sessions that do not report their locks."""
    await restart_all_nodes(scene.world)
    assert await try_lock(other, await write_file(other, ROOT_INO, name, b""))


@pytest.mark.parametrize("rival", [False, True])
@pytest.mark.parametrize("fault", ["none", "death", "cut"])
@pytest.mark.parametrize("held", ["claim", "lock"])
def test_only_a_rival_keeps_the_next_process_from_its_locks(
    handoff, held, fault, rival, monkeypatch
):
    ask = VolumeRouter.ask
    reclaimed = trio.Event()

    async def story(scene):
        async def lose_first_reclaim(self, method, *args, **options):
            reply = await ask(self, method, *args, **options)
            if method is lock_rpc.RECLAIM and not reclaimed.is_set():
                mount.cut()
                reclaimed.set()
                raise DeadlineExceeded("the reply is lost")
            return reply

        other = await scene.mount("other", delegate=False)
        ino = await write_file(other, ROOT_INO, b"database", b"")
        mount = SurvivingMount(scene, handoff, "ro" if held == "claim" else "rw")
        await mount.serve()
        if held == "claim":
            await mount.open(ino, os.O_RDONLY)
            assert await mount.process.claims.take(ino, lambda c: c.lock(ino, 0, 1, shared=True))
        else:
            await mount.process.lock(await mount.open(ino, os.O_RDWR), ino, CLAIMED)
        mount.kill()
        await close_silent_sessions(scene, other, b"first")
        if fault != "none":
            monkeypatch.setattr(VolumeRouter, "ask", lose_first_reclaim)
            await mount.start()
        async with trio.open_nursery() as nursery:
            if fault != "none":
                nursery.start_soon(mount.process.prepare, mount.fs)
                with trio.move_on_after(30):
                    await reclaimed.wait()
            if fault == "cut":
                await close_silent_sessions(scene, other, b"second")
            if rival:
                await trio.sleep(20)
                assert await try_lock(other, ino, CLAIMED)
            if fault == "death":
                mount.kill()
                nursery.cancel_scope.cancel()
            mount.heal()
        if fault != "cut":
            await mount.serve()
        assert bool(mount.fs.session.fence_reason) == rival
        assert await try_lock(other, ino, CLAIMED) == rival

    play(story)


async def contents(fs):
    await fs.session.refresh()
    entries = await fs.list(ROOT_INO)
    return {name: await read_file(fs, attr.ino) for name, _, attr in entries if attr.is_file}


async def change_files(fs, files, log, random, steps):
    """Change the volume and its model `files`. `log` is the handle of the file of that name."""
    for _ in range(steps):
        data = random.randbytes(random.randint(1, 40))
        name, other = random.sample([b"a", b"b", b"c"], 2)
        step = random.choice(["append", "rename", "unlink", "truncate"])
        if step == "append":
            await fs.append(log, data)
            files[b"log"] += data
        elif name not in files:
            await write_file(fs, ROOT_INO, name, data)
            files[name] = data
        elif step == "rename":
            await fs.rename(ROOT_INO, name, ROOT_INO, other)
            files[other] = files.pop(name)
        elif step == "unlink":
            await fs.unlink(ROOT_INO, name)
            del files[name]
        else:
            await fs.setattr((await fs.lookup(ROOT_INO, name)).ino, size=1)
            files[name] = files[name][:1]


async def work_until_cut_off(mount, random):
    """Leave changes that are committed, witnessed, in flight and unsent. Returns all files."""
    fs = await mount.serve()
    await lease_whole_volume(fs)
    files = {b"log": b"", b"large": random.randbytes(200_000)}
    log = await mount.open(await write_file(fs, ROOT_INO, b"log", b""), os.O_RDWR)
    await write_file(fs, ROOT_INO, b"removed", b"still open")
    await change_files(fs, files, log, random, 8)
    await fs.session.commit_pending()
    await change_files(fs, files, log, random, 8)
    await fs.fsync(log)
    await write_file(fs, ROOT_INO, b"large", files[b"large"])
    await change_files(fs, files, log, random, 8)
    with trio.move_on_after(random.choice([0, 0.001, 0.002, 0.004])):
        await random.choice([fs.session.commit_pending, lambda: fs.fsync(log)])()
    mount.cut()
    await fs.unlink(ROOT_INO, b"removed")
    await change_files(fs, files, log, random, 8)
    return files


@pytest.mark.parametrize("seed", range(6))
def test_an_exclusive_mount_keeps_its_unsynced_changes_after_a_reader(handoff, seed):
    async def story(scene):
        mount = SurvivingMount(scene, handoff, "rwx")
        files = await work_until_cut_off(mount, Random(seed))
        mount.kill()
        reader = await scene.mount("reader", mode="ro")
        removed = await reader.open((await reader.lookup(ROOT_INO, b"removed")).ino)
        if seed % 2:
            for _ in range(3):
                await force_checkpoint(scene.operator, scene.info.volume_id, BARRIER)
            await restart_all_nodes(scene.world)
        if seed % 3 == 0:
            await mount.start()
            mount.kill()
        fs = await mount.serve()
        assert not fs.session.fence_reason
        await trio.sleep(3)
        assert await contents(fs) == await contents(reader) == files
        assert bytes(await reader.read(removed, 0, 99)) == b"still open"
        assert not (await fsck(scene.operator, "v")).problems

    play(story, seed, delay=(0.0005, 0.002))


def die_after_reintegration(handoff, monkeypatch):
    """The helper session has applied the operations, and the handoff log still has them."""
    apply = StrandedReplay.apply
    applied = trio.Event()

    async def apply_and_hang(self, session):
        await apply(self, session)
        applied.set()
        await trio.sleep_forever()

    async def story(scene):
        mount = SurvivingMount(scene, handoff, "rwx")
        await work_until_cut_off(mount, Random(1))
        await scene.mount("reader", mode="ro")
        mount.heal()
        await applied.wait()
        mount.kill()
        await trio.sleep(20)
        fs = await mount.serve()
        assert fs.session.fence_reason, "the operations were applied twice"
        assert not (await fsck(scene.operator, "v")).problems

    monkeypatch.setattr(StrandedReplay, "apply", apply_and_hang)
    play(story)


def test_the_next_process_does_not_repeat_a_reintegration(handoff, monkeypatch):
    die_after_reintegration(handoff, monkeypatch)


@pytest.mark.mutant
def test_a_final_commit_that_outlasts_later_commits_is_noticed(handoff, monkeypatch):
    monkeypatch.setattr(FinalCommits, "forget", lambda _: None)
    with violates("applied twice"):
        die_after_reintegration(handoff, monkeypatch)
