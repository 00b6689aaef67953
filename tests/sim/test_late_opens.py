"""A copy of an open arrives after its session has ended, and opens a session with the same nonce.

A client resends an open to the next replica, and a paused node forwards its copy when it continues.
The successor of the ended session must not take that unused session for its predecessor.
"""

import contextlib
import os
from math import inf
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.reintegration.crash import AfterConflict
from dfs.client.session.router import VolumeRouter
from dfs.errors import DeadlineExceeded, FsError
from dfs.metadata.leader.clients import spent_nonces
from dfs.system import linux
from dfs.wire.methods import session_rpc
from tests.sim.absence_stories import come_back, holder_with_lock, take_over, try_lock
from tests.sim.client_scene import FLOCK, name_on, play
from tests.sim.succession_stories import SurvivingMount
from tests.unit.client.support import read_file, write_file

OPENS = (session_rpc.OPEN, session_rpc.SUCCEED, session_rpc.RESUME)


class OpenRequests:
    """Records the answered opens, so that a story can deliver one of them again."""

    def __init__(self, monkeypatch):
        self.by_session = {}
        ask = VolumeRouter.ask_any

        async def record(router, method, request, **options):
            reply = await ask(router, method, request, **options)
            if method in OPENS:
                self.by_session[reply.sid] = method, request
            return reply

        monkeypatch.setattr(VolumeRouter, "ask_any", record)

    async def repeat(self, scene, sid):
        method, request = self.by_session[sid]
        router = VolumeRouter(scene.operator, scene.info.volume_id)
        reply = await router.ask_until(method, lambda: request, timeout=6.0, deadline=60.0)
        assert reply.sid != sid, "the session has not ended"


@pytest.fixture
def opens(monkeypatch):
    monkeypatch.setattr(spent_nonces, "MAX_SPENT_NONCES", 1)
    return OpenRequests(monkeypatch)


@pytest.fixture
def handoff():
    with open(linux.memfd_create("handoff"), "rb") as file:
        yield file.fileno()


async def create_file(scene):
    async with scene.world.filesystem(scene.operator, "v", delegate=False) as fs:
        ino = await write_file(fs, ROOT_INO, b"file", b"old,")
        await fs.session.close()
    return ino


async def run_commands(scene):
    """End all silent sessions, and then enough others that the leader forgets their nonces."""
    for name in (b"first", b"second"):
        async with scene.world.filesystem(scene.operator, "v", mode="rwx") as fs:
            await write_file(fs, ROOT_INO, name, b"")
            await fs.shut_down()
            await fs.session.close()


def lose_reply_to_commit(monkeypatch, cut):
    """Call `cut` instead of delivering the next reply to a commit; returns that event."""
    ask = VolumeRouter.ask
    happened = trio.Event()

    async def ask_and_cut(router, method, *args, **options):
        reply = await ask(router, method, *args, **options)
        if method is session_rpc.COMMIT and not happened.is_set():
            cut()
            happened.set()
            raise DeadlineExceeded("the reply is lost")
        return reply

    monkeypatch.setattr(VolumeRouter, "ask", ask_and_cut)
    return happened


async def try_fsync(fs, handle):
    with contextlib.suppress(FsError):
        await fs.fsync(handle)


@pytest.mark.parametrize(("hard", "failover"), [(False, False), (True, True)])
def test_an_append_is_not_repeated(opens, hard, failover, monkeypatch):
    async def story(scene):
        ino = await create_file(scene)
        fs = await scene.mount("holder", delegate=False, deadline=inf if hard else 30.0)
        sid = fs.session.sid
        handle = await fs.open(ino, writable=True)
        await fs.append(handle, b"new,")
        cut = lose_reply_to_commit(monkeypatch, lambda: scene.world.network.isolate("holder"))
        await cut.wait()  # The commit is that of the write-back.
        await run_commands(scene)
        await opens.repeat(scene, sid)
        if failover:
            scene.leader().crash()
        await come_back(scene, fs)
        await try_fsync(fs, handle)
        assert await read_file(await scene.mount("reader"), ino) == b"old,new,"

    play(story)


@pytest.mark.parametrize(("rival", "failover"), [(False, True), (True, False), (True, True)])
def test_a_holder_without_commits_is_fenced_only_after_a_rival(opens, rival, failover):
    async def story(scene):
        ino = await create_file(scene)
        fs = await scene.mount("holder", delegate=False, after_conflict=AfterConflict.FENCE)
        other = await scene.mount("other", delegate=False)
        sid = fs.session.sid
        await fs.lock(await fs.open(ino, writable=True), FLOCK)
        scene.world.network.isolate("holder")
        if rival:
            handle = await other.open(ino, writable=True)
            await other.lock(handle, FLOCK)
            await other.release(handle)
        else:  # A new leader closes a silent session before it grants any lock.
            unrelated = await write_file(other, ROOT_INO, b"unrelated", b"")
            scene.leader().crash()
            await other.lock(await other.open(unrelated, writable=True), FLOCK)
        await opens.repeat(scene, sid)
        if failover and rival:
            scene.leader().crash()
        await come_back(scene, fs)
        assert bool(fs.session.fence_reason) == rival
        assert await try_lock(other, ino) == rival

    play(story)


def test_locks_are_not_inherited_from_a_copy_of_the_helper_session(opens, monkeypatch):
    async def story(scene):
        fs, ino, _ = await holder_with_lock(scene)
        other = await take_over(scene)
        cut = trio.Event()
        ask = VolumeRouter.ask_any

        async def cut_before_last_open(router, method, request, **options):
            if method is session_rpc.RESUME and len(request.before) == 1 and not cut.is_set():
                scene.world.network.isolate("holder")
                cut.set()
            return await ask(router, method, request, **options)

        monkeypatch.setattr(VolumeRouter, "ask_any", cut_before_last_open)
        scene.world.network.heal()
        with trio.fail_after(60):
            await cut.wait()
        *_, helper = opens.by_session
        handle = await other.open(ino, writable=True)
        await other.lock(handle, FLOCK)
        await other.release(handle)
        await opens.repeat(scene, helper)
        await come_back(scene, fs)
        assert fs.session.fence_reason

    play(story)


def test_the_next_process_does_not_repeat_an_append(opens, handoff, monkeypatch):
    async def story(scene):
        ino = await create_file(scene)
        mount = SurvivingMount(scene, handoff, "rw", delegate=False)
        fs = await mount.serve()
        sid = fs.session.sid
        handle = await mount.open(ino, os.O_RDWR)
        await fs.append(handle, b"new,")
        killed = lose_reply_to_commit(monkeypatch, mount.kill)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(try_fsync, fs, handle)
            await killed.wait()
            nursery.cancel_scope.cancel()
        await run_commands(scene)
        await opens.repeat(scene, sid)
        await try_fsync(await mount.serve(), handle)
        assert await read_file(await scene.mount("reader"), ino) == b"old,new,"

    play(story)


@pytest.mark.parametrize("interrupted", [False, True])
def test_the_next_process_does_not_overwrite_a_rival(opens, handoff, interrupted):
    async def story(scene):
        ino = await create_file(scene)
        mount = SurvivingMount(scene, handoff, "rw", delegate=False)
        fs = await mount.serve()
        sid = fs.session.sid
        handle = await mount.open(ino, os.O_RDWR)
        mount.cut()
        await fs.write(handle, 0, b"stale")
        mount.kill()
        async with scene.world.filesystem(scene.operator, "v", mode="rwx") as rival:
            theirs = await rival.open(ino, writable=True)
            await rival.write(theirs, 0, b"theirs")
            await rival.fsync(theirs)
            await rival.session.close()
        await opens.repeat(scene, sid)
        if interrupted:
            await mount.start()
            mount.kill()
        await try_fsync(await mount.serve(), handle)
        assert await read_file(await scene.mount("reader"), ino) == b"theirs"

    play(story)


@pytest.mark.parametrize("rival_mode", ["rw", "rwx"])
@pytest.mark.parametrize("process", ["same", "next"])
def test_a_displaced_exclusive_client_does_not_return(opens, handoff, process, rival_mode):
    """The copy makes that client the volume's last writer again."""

    async def story(scene):
        ino = await create_file(scene)
        mount = SurvivingMount(scene, handoff, "rwx", delegate=False)
        fs = await mount.serve()
        sid = fs.session.sid
        await mount.open(ino, os.O_RDWR)
        mount.kill() if process == "next" else mount.cut()
        options = {"mode": rival_mode, "name": name_on("standby", "mount")}
        async with scene.world.filesystem(scene.operator, "v", **options) as rival:
            await write_file(rival, ROOT_INO, b"theirs", b"")
            await rival.shut_down()
            await rival.session.close()
        await opens.repeat(scene, sid)
        if process == "same":
            await come_back(scene, fs)
            assert fs.session.has_ended
        else:
            await mount.start()
            # A simulated process has neither a supervisor nor the device of an earlier mount.
            vars(mount.process._steps).update(_socket=mock.Mock(), device=0)
            with pytest.raises(FsError, match="mount again"):
                await mount.process.prepare(mount.fs)

    play(story)
