"""Accepted writes that a mount can never commit are a conflict, and end in `/lost+found`."""

import contextlib
import errno
from math import inf
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.writing.write_failures import WriteFate
from dfs.client.reintegration import reintegrator
from dfs.client.session.session import Session
from dfs.errors import FsError, NoQuorum
from dfs.fuse.survive.log_export import export_changes
from dfs.mounts.saved.change_file import SavedHeader
from dfs.mounts.saved.directory import SavedChanges
from tests.sim.hard_scene import LOCK
from tests.sim.rival_mounts import FULL, OLD, OURS, over, play, rivals
from tests.sim.saved_steps import apply, final_state, save
from tests.sim.surviving_mounts import surviving
from tests.unit.metadata.gc.gc_cluster import gc_cluster

DOWN = NoQuorum("the chunkservers are down")
SOFT = 30.0
OVERTAKEN = over(OLD, b"new"), [(b"f", over(OLD, OURS))]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("is_closed", [False, True])
def test_a_write_that_is_overtaken_on_full_disks_is_saved(is_closed, seed):
    async def story(scene):
        await scene.overtake()
        if is_closed:
            await scene.fs.release(scene.handle)
        await trio.sleep(10)
        assert "another client may have changed /f" in scene.fs.session.fence_reason

    assert play(story, seed=seed) == OVERTAKEN


@pytest.mark.parametrize("call", ["unlock", "fsync"])
def test_a_write_is_saved_if_its_file_changes_elsewhere_after_a_failed_call(call):
    async def story(scene):
        fs, handle = scene.fs, scene.handle
        await fs.lock(handle, LOCK)
        with scene.failing(FULL if call == "unlock" else DOWN):
            await fs.write(handle, 0, OURS)
            with pytest.raises(FsError, match="the chunkservers are"):
                await (fs.unlock(handle, LOCK) if call == "unlock" else fs.fsync(handle))
            await scene.rival.write(scene.theirs, len(OURS), b"new")
        await trio.sleep(10)
        assert fs.session.fence_reason

    theirs = over(OLD, b"new", len(OURS))
    assert play(story, SOFT) == (theirs, [(b"f", over(theirs, OURS))])


@pytest.mark.parametrize(("deadline", "error"), [(inf, FULL), (SOFT, FULL), (SOFT, DOWN)])
def test_the_copies_wait_for_space_and_for_servers(deadline, error, monkeypatch):
    monkeypatch.setattr(reintegrator, "MAX_FAILURES", 2)

    async def story(scene):
        await scene.overtake()
        await scene.find_conflict()
        with scene.failing(error):
            await trio.sleep(15)
            assert not scene.fs.session.has_ended
        await trio.sleep(5)
        assert scene.fs.session.fence_reason

    assert play(story, deadline) == OVERTAKEN


async def test_the_copies_outlast_the_garbage_collection_that_makes_room(monkeypatch):
    monkeypatch.setattr(reintegrator, "MAX_FAILURES", 3)
    async with gc_cluster() as gc:
        async with rivals(gc.world) as scene:
            await scene.overtake()
            await scene.find_conflict()
            with scene.failing(FULL):
                await gc.round(4, urgent=True)
            await trio.sleep(10)
        files, copies = await final_state(gc.world)
    assert (files[b"f"], copies) == OVERTAKEN


@pytest.mark.parametrize("waited", [0, 5])
def test_a_mount_that_ends_before_its_copies_fit_saves_the_writes(waited, tmp_path):
    async def story(scene):
        await scene.overtake()
        await scene.find_conflict()
        with scene.failing(FULL):
            if waited:
                await trio.sleep(waited)
                with trio.move_on_after(5):
                    await scene.fs.shut_down()
                    pytest.fail("the last commit has succeeded without the writes")
            saved = save(scene.fs, tmp_path)
            assert await apply(scene.world, saved)

    assert play(story) == OVERTAKEN


@pytest.mark.parametrize("is_waiting", [True, False])
def test_the_next_process_saves_the_writes_whose_copies_waited_for_space(is_waiting, tmp_path):
    async def story(scene):
        options = {"coherent_writes": True, "delegate": True, "deadline": inf}
        async with surviving(scene.world, "mount", **options) as (mount,):
            scene.fs = mount.fs
            scene.handle = await mount.open((await scene.fs.lookup(ROOT_INO, b"f")).ino)
            await scene.overtake()
            await scene.find_conflict()
            with scene.failing(FULL) if is_waiting else contextlib.nullcontext():
                await trio.sleep(5)
                assert scene.fs.crashes.revoked_upto
                vars(mount.log).update(put=mock.Mock(), drop=mock.Mock())  # It still unwinds.
                mount.kill()
            await mount.start()
            await mount.restore()
            assert "/f" in mount.fs.crashes.message
            assert export_changes(mount.log, 0, exclusive=False) is None
        assert len(mount.exported) == is_waiting
        for _, changes in mount.exported:
            assert changes.stranded.has_conflict
            header = SavedHeader(b"", b"", "v", scene.fs.session.volume, b"/mnt", encrypted=False)
            with SavedChanges.creating(tmp_path, header, changes, None) as saved:
                pass
            assert await apply(scene.world, saved)

    assert play(story) == OVERTAKEN


def test_the_writes_of_an_unfinished_crash_are_not_replayed_although_the_session_is_inherited():
    async def story(scene):
        async with surviving(scene.world, "mount") as (mount,):
            handle = await mount.open((await mount.fs.lookup(ROOT_INO, b"f")).ino)
            await mount.fs.write(handle, 0, b"ours")
            mount.fs.crashes.stop_programs(keep_records=True)
            _, changes = export_changes(mount.log, 0, exclusive=False)
            assert changes.stranded.has_conflict
            mount.kill()
            await mount.start()
            await mount.restore()
        ((_, changes),) = mount.exported
        assert [write.data for file in changes.files for write in file.writes] == [b"ours"]

    assert play(story) == (OLD, [])


def test_a_conflict_waits_until_the_writes_of_an_earlier_process_are_replayed():
    async def story(scene):
        with mock.patch.object(Session, "is_recovering", True):
            await scene.overtake()
            await trio.sleep(5)
            assert not scene.fs.session.over
        await trio.sleep(10)

    assert play(story) == OVERTAKEN


@contextlib.contextmanager
def unknown_outcome(fs):
    """The next commit gets no reply, and the leader cannot tell later whether it has arrived."""

    async def transact(_op, *, sent, **_options):
        sent.note_sending(b"an earlier session", 1, 0)
        raise FsError("no reply", errno.EIO)

    with (
        mock.patch.object(fs.session, "transact", transact),
        mock.patch.object(fs.session, "outcome", return_value=None),
    ):
        yield


def test_an_accepted_append_with_an_unknown_outcome_is_saved():
    async def story(scene):
        with unknown_outcome(scene.fs):
            await scene.fs.append(scene.handle, OURS)
            for message in ("no reply", "unknown whether an append has reached"):
                with pytest.raises(FsError, match=message):
                    await scene.fs.fsync(scene.handle)
        await trio.sleep(10)

    assert play(story, SOFT) == (OLD, [(b"f", OLD + OURS)])


def test_a_write_that_has_failed_itself_causes_no_conflict():
    async def story(scene):
        fs, handle = scene.fs, scene.handle
        with unknown_outcome(fs), mock.patch.object(fs.session, "may_buffer", return_value=False):
            with pytest.raises(FsError, match="no reply"):
                await fs.write(handle, 0, b"refused" * 3000)
            assert fs.handles.file(handle).file.failures.fate is WriteFate.FAILED
            await scene.rival.write(scene.theirs, 0, b"new")
        await trio.sleep(10)
        assert not fs.files.dirty.files
        assert not fs.session.has_ended

    assert play(story, SOFT) == (over(OLD, b"new"), [])
