"""A process of a `--survive` mount dies or is cut off while it settles an earlier session."""

import os
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.files import Files
from dfs.client.fsck import fsck
from dfs.client.registry import open_registry
from dfs.client.rollback import roll_back
from dfs.client.session.commit.committer import Committer
from dfs.client.session.router import VolumeRouter
from dfs.client.snapshots import create_snapshot
from dfs.errors import DeadlineExceeded, FsError
from dfs.fuse.survive.change_log import LoggedChanges
from dfs.fuse.survive.inode_log import LoggedInodes
from dfs.fuse.survive.session_log import LoggedSessions
from dfs.system import linux
from dfs.wire.methods import session_rpc
from tests.sim.absence_stories import try_lock
from tests.sim.client_scene import FLOCK, lease_whole_volume, play
from tests.sim.eviction_stories import restart_all_nodes
from tests.sim.succession_stories import SurvivingMount, contents, work_until_cut_off
from tests.unit.client.support import read_file, write_file

pytestmark = pytest.mark.full


@pytest.fixture
def handoff():
    with open(linux.memfd_create("handoff"), "rb") as file:
        yield file.fileno()


def kill_after(monkeypatch, mount, owner, name):
    """Kill the mount's process when the next call of a method returns."""
    method = getattr(owner, name)

    def call_and_die(*args):
        monkeypatch.setattr(owner, name, method)
        method(*args)
        mount.kill()

    monkeypatch.setattr(owner, name, call_and_die)


async def recover_until_killed(mount):
    with mount.process.scope:
        await mount.process.prepare(mount.fs)
        await trio.sleep(60)
    assert mount.process.killed


async def visit(scene, mode):
    async with scene.world.filesystem(scene.operator, "v", mode=mode) as fs:
        await fs.list(ROOT_INO)


async def leased_file(mount, name=b"file"):
    ino = await write_file(mount.fs, ROOT_INO, name, b"")
    if not mount.fs.session.rights().writable:
        await lease_whole_volume(mount.fs)
    await mount.fs.session.commit_pending()
    return ino, await mount.open(ino, os.O_RDWR)


@pytest.mark.parametrize("during", ["recovery", "reintegration"])
def test_lost_writes_are_neither_replayed_nor_forgotten_after_a_kill(handoff, during, monkeypatch):
    async def outlast_the_writeback(*_):
        await trio.sleep(3)

    async def story(scene):
        mount = SurvivingMount(scene, handoff, "rw")
        await mount.serve()
        ino, handle = await leased_file(mount)
        mount.cut()
        await trio.sleep(0 if during == "recovery" else 12)  # The write then stays in its buffer.
        await mount.fs.write(handle, 0, b"stale")
        if during == "recovery":
            mount.kill()
        other = await scene.mount("other", delegate=False)
        theirs = await other.open(ino, writable=True)
        await other.write(theirs, 0, b"theirs")
        await other.fsync(theirs)
        if during == "recovery":
            await mount.start()
            kill_after(monkeypatch, mount, LoggedSessions, "take_ownership")
            await recover_until_killed(mount)
        else:
            kill_after(monkeypatch, mount, LoggedChanges, "data_committed")
            mount.heal()
            with trio.fail_after(60):
                await mount.process.wait_killed()
        monkeypatch.setattr(LoggedInodes, "repin", outlast_the_writeback)
        fs = await mount.serve()
        assert await read_file(other, ino) == b"theirs"
        assert fs.session.fence_reason

    play(story)


@pytest.mark.parametrize("visitor", ["reader", "writer", "rollback"])
def test_only_a_rival_ends_an_exclusive_mount_that_is_cut_off_before_its_redo(handoff, visitor):
    async def story(scene):
        async with open_registry(scene.operator) as volumes:
            await create_snapshot(volumes, "v", "empty")
        mount = SurvivingMount(scene, handoff, "rwx")
        files = await work_until_cut_off(mount, Random(1))
        mount.kill()
        await mount.start()
        mount.cut()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(recover_until_killed, mount)
            if visitor == "rollback":
                async with open_registry(scene.operator) as volumes:
                    await roll_back(volumes, "v", "empty", force=True)
            await visit(scene, "rw" if visitor == "writer" else "ro")
            mount.heal()
        if visitor == "reader":
            fs = await mount.serve()
            await fs.shut_down()  # It would raise for any recorded loss.
            assert await contents(await scene.mount("reader", mode="ro")) == files
        else:
            with pytest.raises(FsError, match="another client has opened"):
                await mount.serve()
        assert not (await fsck(scene.operator, "v")).problems

    play(story)


def test_a_redo_that_the_leader_refuses_is_not_left_to_the_next_process(handoff, monkeypatch):
    async def refuse(*_):
        raise FsError("commit refused")

    async def story(scene):
        mount = SurvivingMount(scene, handoff, "rwx")
        await work_until_cut_off(mount, Random(1))
        mount.kill()
        monkeypatch.setattr(Committer, "_send_nowait", lambda _: False)
        monkeypatch.setattr(Committer, "_send", refuse)
        await mount.start()
        with pytest.raises(FsError, match="the exclusive session has ended"):
            await mount.process.prepare(mount.fs)
        assert not mount.process.killed

    play(story)


def test_the_log_follows_an_exclusive_session_that_is_replaced_in_the_replay(handoff, monkeypatch):
    replay = Files.replay_writes

    async def story(scene):
        async def replay_one_file_and_die(*args):
            monkeypatch.setattr(Files, "replay_writes", replay)
            mount.cut()
            await visit(scene, "ro")
            mount.heal()
            await mount.fs.session.refresh()
            await replay(*args)
            await trio.sleep(3)
            mount.kill()
            await trio.lowlevel.checkpoint()

        mount = SurvivingMount(scene, handoff, "rwx")
        await mount.serve()
        for _, handle in [await leased_file(mount, b"a"), await leased_file(mount, b"b")]:
            await mount.fs.write(handle, 0, b"unsynced")
        mount.kill()
        monkeypatch.setattr(Files, "replay_writes", replay_one_file_and_die)
        await mount.start()
        await recover_until_killed(mount)
        fs = await mount.serve()
        assert not fs.session.fence_reason
        assert await contents(fs) == {b"a": b"unsynced", b"b": b"unsynced"}

    play(story)


@pytest.mark.parametrize("rival", [False, True])
def test_after_an_unanswered_succession_and_a_new_leader_only_a_rival_fences(
    handoff, rival, monkeypatch
):
    ask = VolumeRouter.ask_any
    cut = trio.Event()

    async def story(scene):
        async def lose_first_succession(self, method, *args, **options):
            reply = await ask(self, method, *args, **options)
            if method is session_rpc.RESUME and not cut.is_set():
                mount.cut()
                cut.set()
                raise DeadlineExceeded("the reply is lost")
            return reply

        async def close_session_and_fail_over():
            await cut.wait()
            await trio.sleep(20)
            async with scene.world.filesystem(scene.operator, "v", delegate=False) as other:
                unrelated = await write_file(other, ROOT_INO, b"unrelated", b"")
                assert await try_lock(other, ino if rival else unrelated)
            await restart_all_nodes(scene.world)
            mount.heal()

        mount = SurvivingMount(scene, handoff, "rw")
        await mount.serve()
        ino, handle = await leased_file(mount)
        await mount.process.lock(handle, ino, FLOCK)
        mount.kill()
        monkeypatch.setattr(VolumeRouter, "ask_any", lose_first_succession)
        scene.world.nursery.start_soon(close_session_and_fail_over)
        fs = await mount.serve()
        assert bool(fs.session.fence_reason) == rival
        assert await try_lock(await scene.mount("other"), ino) == rival

    play(story)
