"""A `--survive` process dies just after it has replaced a session with a commit in doubt.

The new session numbers its commits anew, so an old number in the handoff log would mislead.
"""

import os

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.session.commit.commit_trace import CommitTrace
from dfs.client.session.router import VolumeRouter
from dfs.client.session.state import SessionState
from dfs.errors import Fenced, FsError
from dfs.fuse.survive.change_log import LoggedChanges
from dfs.fuse.survive.replay import RequestOutcome
from dfs.fuse.survive.session_log import LoggedSessions
from dfs.system import linux
from dfs.wire.methods import session_rpc
from tests.sim.client_scene import play
from tests.sim.succession_stories import SurvivingMount
from tests.unit.client.support import read_file, write_file

pytestmark = pytest.mark.full


@pytest.fixture
def handoff():
    with open(linux.memfd_create("handoff"), "rb") as file:
        yield file.fileno()


async def serve_log(scene, handoff):
    mount = SurvivingMount(scene, handoff, "rw", delegate=False)
    ino = await write_file(await mount.serve(), ROOT_INO, b"log", b"old,")
    return mount, ino, await mount.open(ino, os.O_RDWR)


async def lose_session_and_die(mount, call, *, arrives, known=True, later_commits=0):
    """Lose the session in the commit of `call`, and die before the caller learns the outcome."""
    ask = VolumeRouter.ask
    session = mount.fs.session
    reopened = trio.Event()
    session.on_opened(reopened.set)

    async def never_learn(*_):
        await trio.sleep_forever()

    async def lose_commit(self, method, *args, **options):
        if method is not session_rpc.COMMIT:
            return await ask(self, method, *args, **options)
        patch.setattr(VolumeRouter, "ask", ask)
        if arrives:
            await ask(self, method, *args, **options)
        raise Fenced("the session is closed")

    with pytest.MonkeyPatch.context() as patch, trio.fail_after(60):
        patch.setattr(VolumeRouter, "ask", lose_commit)
        patch.setattr(session._committer, "outcome", never_learn)
        if not known:
            patch.setattr(CommitTrace, "result_from", lambda *_: None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            await reopened.wait()
            for number in range(later_commits):
                await mount.fs.setattr(ROOT_INO, mtime=number + 1)
            mount.kill()
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("arrives", "later_commits"), [(True, 0), (False, 8)])
def test_an_append_lands_once(handoff, arrives, later_commits):
    async def story(scene):
        mount, ino, handle = await serve_log(scene, handoff)
        await mount.fs.append(handle, b"new,")
        await lose_session_and_die(
            mount, lambda: mount.fs.fsync(handle), arrives=arrives, later_commits=later_commits
        )
        fs = await mount.serve()
        await fs.fsync(handle)
        assert await read_file(fs, ino) == b"old,new,", "the append is repeated or lost"

    play(story)


@pytest.mark.mutant
@pytest.mark.parametrize(("arrives", "later_commits"), [(True, 0), (False, 8)])
def test_a_log_that_keeps_old_numbers_is_caught(handoff, arrives, later_commits, monkeypatch):
    monkeypatch.setattr(SessionState, "settle_recorded_commits", lambda _: None)
    with pytest.raises((AssertionError, ExceptionGroup)) as caught:
        test_an_append_lands_once(handoff, arrives, later_commits)
    assert "the append is repeated or lost" in repr(caught.value)


def test_an_append_lands_once_if_the_recovery_was_unfinished(handoff, monkeypatch):
    async def story(scene):
        mount, ino, handle = await serve_log(scene, handoff)
        await mount.fs.append(handle, b"new,")
        mount.kill()
        with monkeypatch.context() as patch:
            patch.setattr(LoggedSessions, "finish_recovery", lambda _: None)
            await mount.serve()
        await lose_session_and_die(mount, lambda: mount.fs.fsync(handle), arrives=False)
        fs = await mount.serve()
        await fs.fsync(handle)
        assert await read_file(fs, ino) == b"old,new,"

    play(story)


def test_a_committed_write_is_not_replayed_over_newer_data(handoff):
    async def story(scene):
        mount, ino, handle = await serve_log(scene, handoff)
        await mount.fs.write(handle, 0, b"mine")
        await lose_session_and_die(mount, lambda: mount.fs.fsync(handle), arrives=True)
        other = await scene.mount("other", delegate=False)
        theirs = await other.open(ino, writable=True)
        await other.write(theirs, 0, b"theirs")
        await other.fsync(theirs)
        assert await read_file(await mount.serve(), ino) == b"theirs"

    play(story)


def test_an_append_with_an_unknown_outcome_is_reported_and_not_repeated(handoff):
    async def story(scene):
        mount, ino, handle = await serve_log(scene, handoff)
        await mount.fs.append(handle, b"new,")
        await lose_session_and_die(mount, lambda: mount.fs.fsync(handle), arrives=True, known=False)
        fs = await mount.serve()
        with pytest.raises(FsError, match="the outcome of an append is unknown"):
            await fs.fsync(handle)
        assert await read_file(fs, ino) == b"old,new,"

    play(story)


@pytest.mark.parametrize(
    ("fault", "outcomes"),
    [
        ({"arrives": True}, [RequestOutcome.DONE]),
        ({"arrives": True, "known": False}, [RequestOutcome.UNKNOWN]),
        ({"arrives": False, "later_commits": 8}, []),
    ],
)
def test_an_unanswered_request_keeps_its_outcome(handoff, fault, outcomes):
    async def story(scene):
        mount, _, _ = await serve_log(scene, handoff)
        mount.process._steps.requests.answered(0)  # Without a kernel, each request has this ID.
        await lose_session_and_die(mount, lambda: mount.fs.mkdir(ROOT_INO, b"d", 0o755), **fault)
        await mount.serve()
        assert [*mount.process._steps.requests._outcomes.values()] == outcomes

    play(story)


def test_a_resolved_append_leaves_the_log_although_another_follows(handoff, monkeypatch):
    async def story(scene):
        mount, ino, handle = await serve_log(scene, handoff)
        transact = mount.fs.session.transact
        record = LoggedChanges.data_committing

        async def commit_and_fail(*args, **options):
            await transact(*args, **options)
            raise FsError("the caller has stopped waiting")

        def record_and_die(*args):
            record(*args)
            mount.kill()

        await mount.fs.append(handle, b"one,")
        with monkeypatch.context() as patch:
            patch.setattr(mount.fs.session, "transact", commit_and_fail)
            with pytest.raises(FsError, match="stopped waiting"):
                await mount.fs.files.commits.commit_inode(ino)
        await mount.fs.append(handle, b"two,")
        with monkeypatch.context() as patch, trio.fail_after(60):
            patch.setattr(LoggedChanges, "data_committing", record_and_die)
            await mount.process.wait_killed()
        assert await read_file(await mount.serve(), ino) == b"old,one,two,"

    play(story)
