"""A client is cut off again while it takes over the locks and changes of an earlier session."""

import os

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.reintegration.crash import AfterConflict
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.router import VolumeRouter
from dfs.errors import DeadlineExceeded
from dfs.fuse.survive.handle_log import LoggedHandles
from dfs.metadata.leader.locking import lock_history
from dfs.system import linux
from dfs.testing.client.mounts.surviving import SurvivingProcess
from dfs.wire.methods import lock_rpc, session_rpc
from tests.sim.absence_stories import come_back, holder_with_lock, take_over, try_lock
from tests.sim.client_scene import FLOCK, lease_whole_volume, locked_file, play
from tests.unit.client.support import read_file, write_file

pytestmark = pytest.mark.full


def cut_at_reply(scene, monkeypatch, method, number):
    """Cut the holder off instead of delivering a reply. Returns the event of that moment."""
    sender = "ask" if method is lock_rpc.RECLAIM else "ask_any"
    ask = getattr(VolumeRouter, sender)
    cut = trio.Event()
    replies = []

    async def ask_and_cut(self, asked, *args, **options):
        reply = await ask(self, asked, *args, **options)
        if asked is method:
            replies.append(reply)
            if len(replies) == number:
                scene.world.network.isolate("holder")
                cut.set()
                raise DeadlineExceeded("the reply is lost")
        return reply

    monkeypatch.setattr(VolumeRouter, sender, ask_and_cut)
    return cut


@pytest.mark.parametrize("rival", [False, True])
@pytest.mark.parametrize(
    ("revoked", "method", "number"),
    [
        pytest.param(True, lock_rpc.RECLAIM, 1, id="reclaim"),
        pytest.param(True, session_rpc.RESUME, 2, id="last succession"),
        pytest.param(False, session_rpc.RESUME, 1, id="first succession"),
    ],
)
def test_after_a_lost_reply_and_a_new_leader_only_a_rival_fences(
    revoked, method, number, rival, monkeypatch
):
    async def story(scene):
        cut = cut_at_reply(scene, monkeypatch, method, number)
        if revoked:
            fs, ino, _ = await holder_with_lock(scene)
            other = await take_over(scene)
            scene.world.network.heal()
        else:
            fs = await scene.mount("holder", delegate=False, after_conflict=AfterConflict.FENCE)
            ino, _ = await locked_file(fs)
            other = await scene.mount("other")
            fs.session.lose("a commit got no result")
        with trio.fail_after(60):
            await cut.wait()
        await trio.sleep(20)
        unrelated = await write_file(other, ROOT_INO, b"unrelated", b"")
        assert await try_lock(other, ino if rival else unrelated)
        scene.leader().crash()
        await come_back(scene, fs)
        assert bool(fs.session.fence_reason) == rival
        assert await try_lock(other, ino) == rival

    monkeypatch.setattr(lock_history, "RETURN_TIMEOUT", 10.0)
    play(story)


@pytest.fixture
def start():
    """Starts the next process of one `--survive` mount."""

    async def start_process(scene, name, **options):
        process = SurvivingProcess(handoff.fileno(), SessionRecovery())
        return process, await scene.mount(name, **process.options(), **options)

    with open(linux.memfd_create("handoff"), "rb") as handoff:
        yield start_process


async def create_file(process, fs):
    attr, handle = await fs.create(ROOT_INO, b"file", 0o644)
    process.opened(handle, attr.ino, os.O_RDWR)
    process.answered()
    await fs.session.commit_pending()
    return attr.ino, handle


@pytest.mark.parametrize("rival", [False, True])
@pytest.mark.parametrize("failover", [False, True])
def test_a_process_that_loses_its_session_in_its_recovery_asks_for_the_locks(
    start, rival, failover, monkeypatch
):
    async def story(scene):
        process, fs = await start(scene, "first")
        await process.prepare(fs)
        await lease_whole_volume(fs)
        ino, handle = await create_file(process, fs)
        await process.lock(handle, ino, FLOCK)
        process.kill()
        scene.world.network.isolate("first")
        process, fs = await start(scene, "holder")

        async def stall(_handles):
            scene.world.network.isolate("holder")
            async with scene.world.filesystem(scene.operator, "v") as other:
                if rival:
                    assert await try_lock(other, ino)
            if failover:
                scene.leader().crash()
            await come_back(scene, fs)

        monkeypatch.setattr(LoggedHandles, "reopen_history", stall)
        await process.prepare(fs)
        assert bool(fs.session.fence_reason) == rival
        if not rival:
            assert not await try_lock(await scene.mount("other"), ino)

    play(story)


@pytest.mark.parametrize("change", ["write", "operation"])
def test_a_process_that_is_cut_off_in_its_recovery_overwrites_no_rival(start, change):
    async def story(scene):
        process, fs = await start(scene, "first")
        await process.prepare(fs)
        await lease_whole_volume(fs)
        ino, handle = await create_file(process, fs)
        scene.world.network.isolate("first")
        if change == "write":
            await fs.write(handle, 0, b"stale")
        else:
            await fs.setattr(ino, size=1)
        process.kill()
        process, fs = await start(scene, "holder")
        other = await take_over(scene)
        theirs = await other.open(ino, writable=True)
        await other.write(theirs, 0, b"theirs")
        await other.fsync(theirs)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(process.prepare, fs)
            await trio.sleep(0.1)
            scene.world.network.heal()
            scene.world.network.isolate("first")
        await trio.sleep(5)
        assert await read_file(other, ino) == b"theirs"
        assert fs.session.fence_reason

    play(story)
