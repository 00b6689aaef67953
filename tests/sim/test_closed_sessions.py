"""The process of a `--survive` mount dies, and its session is closed before the next one starts."""

import os
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.chunks.sealing import Sealer
from dfs.client.data.filelocks import LockSpec
from dfs.client.fsck import fsck
from dfs.client.reintegration.replay import StrandedReplay
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.router import VolumeRouter
from dfs.client.session.session import open_session
from dfs.client.volumes.quota_settings import set_quota
from dfs.errors import DeadlineExceeded, FsError
from dfs.metadata.leader.clients.final_commits import FinalCommits
from dfs.system import linux
from dfs.volume.entries import BARRIER
from dfs.wire.methods import lock_rpc
from tests.sim.absence_stories import try_lock
from tests.sim.client_scene import lease_whole_volume, play
from tests.sim.eviction_stories import restart_all_nodes
from tests.sim.lease_stories import mkdir
from tests.sim.succession_stories import SurvivingMount, contents, work_until_cut_off
from tests.support.plugins.pinned import violates
from tests.unit.client.support import read_file, write_file

pytestmark = pytest.mark.full

CLAIMED = LockSpec(1, start=0, end=1)


@pytest.fixture
def handoff():
    with open(linux.memfd_create("handoff"), "rb") as file:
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


def test_an_encrypted_volume_with_a_quota_keeps_the_unsynced_changes(handoff, monkeypatch):
    async def story(scene):
        make = scene.world.make_chunk_client

        def make_encrypting(session):
            client = make(session)
            client.encrypt(Sealer(bytes(32)))
            return client

        monkeypatch.setattr(scene.world, "make_chunk_client", make_encrypting)
        async with scene.world.filesystem(scene.operator, "v") as fs:
            directory = await mkdir(fs, b"limited")
        async with open_session(scene.operator, scene.info.volume_id, mode="ro") as session:
            await set_quota(session, directory, size=300_000)
        mount = SurvivingMount(scene, handoff, "rwx")
        await lease_whole_volume(await mount.serve())
        data = Random(1).randbytes(200_000)
        ino = await write_file(mount.fs, directory, b"file", data)
        await mount.fs.rename(directory, b"file", directory, b"renamed")
        assert mount.fs.session.has_pending
        mount.kill()
        reader = await scene.mount("reader", mode="ro")
        fs = await mount.serve()
        await trio.sleep(5)
        assert (await reader.lookup(directory, b"renamed")).ino == ino
        assert await read_file(reader, ino) == data
        with pytest.raises(FsError, match="quota"):
            await write_file(fs, directory, b"excess", data)

    play(story)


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
