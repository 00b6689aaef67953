"""A client that returns without its session keeps its locks, unless another client has had one."""

import errno
import os

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.client.reintegration import reintegrator
from dfs.client.reintegration.crash import AfterConflict
from dfs.client.session.open_sessions import OpenSessions
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.router import VolumeRouter
from dfs.errors import FsError
from dfs.metadata.leader.locking import grant_record, lock_history
from dfs.system import linux
from dfs.testing.client.mounts.surviving import SurvivingProcess
from dfs.volume.items import inode_key
from dfs.wire.methods import lock_rpc, session_rpc
from tests.sim.absence_stories import come_back, holder_with_lock, take_over, try_lock
from tests.sim.client_scene import FLOCK, lease_whole_volume, locked_file, play
from tests.sim.eviction_stories import restart_all_nodes
from tests.unit.client.support import read_file, write_file

RECORD = LockSpec(1, start=0, end=9)


async def use_other_locks(fs):
    """Work with locks until the client has the write lease, and would borrow the table."""
    await fs.mkdir(ROOT_INO, b"own", 0o755)
    ino = await write_file(fs, ROOT_INO, b"unrelated", b"")
    for step in range(30):
        await fs.setattr(ino, mtime=step)
        assert await try_lock(fs, ino)
    assert fs.session.rights().writable


def borrow_like_release_05(monkeypatch):
    """Let clients take loans without a limit, even while another client is absent."""
    monkeypatch.setattr(OpenSessions, "has_absent_client", False)


def test_a_lock_that_nobody_wanted_is_held_again_and_the_program_notices_nothing():
    async def story(scene):
        fs, ino, handle = await holder_with_lock(scene)
        scene.world.network.isolate("holder")
        report = await write_file(fs, ROOT_INO, b"report", b"closed")
        await fs.write(handle, 0, b"buffered")
        other = await take_over(scene)
        await use_other_locks(other)
        await come_back(scene, fs)
        assert not await try_lock(other, ino)
        await fs.unlock(handle, FLOCK)
        assert (await read_file(other, report), await read_file(other, ino)) == (
            b"closed",
            b"buffered",
        )
        assert await try_lock(other, ino)

    play(story)


@pytest.mark.parametrize("keeps", [False, True])
@pytest.mark.parametrize("after", [AfterConflict.FENCE, AfterConflict.FENCE_IF_LOCKED])
def test_a_client_whose_lock_another_has_had_is_fenced(keeps, after):
    async def story(scene):
        fs, ino, handle = await holder_with_lock(scene, after_conflict=after)
        other = await take_over(scene)
        await use_other_locks(other)
        theirs = await other.open(ino, writable=True)
        await other.lock(theirs, FLOCK)
        await other.write(theirs, 0, b"theirs")
        await (other.fsync if keeps else other.release)(theirs)
        await come_back(scene, fs)
        assert "one of its locks, which include one on /file" in fs.session.fence_reason
        for call in (fs.setattr(ino, size=0, through=handle), fs.mkdir(ROOT_INO, b"late", 0o755)):
            with pytest.raises(FsError):
                await call
        assert await read_file(other, ino) == b"theirs"
        assert await try_lock(other, ino, LockSpec(2, flock=True)) != keeps

    play(story)


@pytest.mark.parametrize("leased", [False, True])
def test_a_returning_client_does_not_disturb_the_new_owner_of_its_lock(leased):
    """SQLite ends each commit with a downgrade, and takes its failure for an I/O error."""

    async def story(scene):
        if leased:
            fs, ino, _ = await holder_with_lock(scene, RECORD)
        else:
            fs = await scene.mount("holder", delegate=False, after_conflict=AfterConflict.FENCE)
            ino, _ = await locked_file(fs, spec=RECORD)
        other = await take_over(scene)
        theirs = await other.open(ino, writable=True)
        await other.lock(theirs, RECORD)
        scene.world.network.heal()
        with trio.fail_after(60):
            while fs.session.stranded is None:  # noqa: ASYNC110 - no event announces it
                await trio.sleep(0.002)
            while not fs.session.has_ended:
                await other.lock(theirs, RECORD, shared=True, wait=False)
                await other.lock(theirs, RECORD, wait=False)

    play(story)


@pytest.mark.parametrize("failover", [False, True])
def test_a_lock_has_one_owner_if_it_is_requested_before_the_reply_to_a_reclaim(
    failover, monkeypatch
):
    ask = VolumeRouter.ask
    taken = []

    async def story(scene):
        async def ask_and_compete(self, method, *args, **options):
            reply = await ask(self, method, *args, **options)
            if method is lock_rpc.RECLAIM and not taken:
                if failover:  # The next leader gets a report that lacks the lock.
                    scene.leader().crash()
                taken.append(await try_lock(other, ino))
            return reply

        fs, ino, _ = await holder_with_lock(scene)
        other = await take_over(scene)
        monkeypatch.setattr(VolumeRouter, "ask", ask_and_compete)
        await come_back(scene, fs)
        assert taken == [failover]
        assert bool(fs.session.fence_reason) == failover

    play(story)


def test_changes_under_a_released_lock_are_not_applied_after_its_next_owner():
    async def story(scene):
        fs, ino, handle = await holder_with_lock(scene)
        scene.world.network.isolate("holder")
        await write_file(fs, ROOT_INO, b"protected", b"late")
        await fs.unlock(handle, FLOCK)
        other = await take_over(scene)
        assert await try_lock(other, ino)
        await come_back(scene, fs)
        assert fs.session.fence_reason
        assert await other.find(ROOT_INO, b"protected") is None

    play(story)


@pytest.mark.parametrize(
    ("ours_shared", "theirs", "theirs_shared", "conflicts"),
    [
        (False, LockSpec(1, start=10, end=19), False, False),
        (False, LockSpec(1, start=9, end=19), True, True),
        (False, FLOCK, False, False),
        (True, RECORD, True, False),
        (True, RECORD, False, True),
    ],
)
def test_only_a_lock_that_would_have_had_to_wait_counts(
    ours_shared, theirs, theirs_shared, conflicts
):
    async def story(scene):
        fs, ino, handle = await holder_with_lock(scene, RECORD)
        await fs.lock(handle, RECORD, shared=ours_shared)
        other = await take_over(scene)
        assert await try_lock(other, ino, theirs, shared=theirs_shared)
        await come_back(scene, fs)
        assert bool(fs.session.fence_reason) == conflicts

    play(story)


@pytest.mark.parametrize("gap", ["failover", "loan", "exclusive session", "too many grants"])
def test_a_leader_that_may_have_missed_a_grant_says_so(gap, monkeypatch):
    async def story(scene):
        fs, ino, _ = await holder_with_lock(scene)
        other = await take_over(scene)
        if gap == "loan":
            borrow_like_release_05(monkeypatch)
            await trio.sleep(lock_history.RETURN_TIMEOUT + 20)
            await use_other_locks(other)
            assert other.session.locks.answers_locally(ino)
        if gap == "exclusive session":
            await other.session.close()
            exclusive = await scene.mount("exclusive", mode="rwx")
            await exclusive.session.close()
        else:
            assert await try_lock(other, ino)
        if gap == "failover":
            scene.leader().crash()
        if gap == "too many grants":
            monkeypatch.setattr(grant_record, "MAX_EXACT", 1)
            await use_other_locks(other)
        await come_back(scene, fs)
        assert fs.session.fence_reason

    play(story)


@pytest.mark.full
@pytest.mark.parametrize("way", ["queue", "loan", "full record"])
def test_the_next_leader_does_not_give_back_a_lock_that_a_rival_has_had(way, monkeypatch):
    async def story(scene):
        fs = await scene.mount("holder", delegate=False, after_conflict=AfterConflict.FENCE)
        ino, _ = await locked_file(fs)
        other = await take_over(scene)
        theirs = await other.open(ino, writable=True)
        if way == "loan":
            borrow_like_release_05(monkeypatch)
            monkeypatch.setattr(lock_history, "RETURN_TIMEOUT", 0.0)
            scene.leader().crash()  # The next leader closes the session, which does not report.
            await use_other_locks(other)
            assert other.session.locks.answers_locally(ino)
        if way == "full record":
            monkeypatch.setattr(grant_record, "MAX_EXACT", 0)
        await other.lock(theirs, FLOCK)
        await other.release(theirs)
        await restart_all_nodes(scene.world)
        await come_back(scene, fs)
        assert fs.session.fence_reason

    play(story)


@pytest.mark.full
@pytest.mark.parametrize("rival", [False, True])
def test_after_a_long_absence_beside_a_borrower_only_a_rival_fences(rival, monkeypatch):
    async def story(scene):
        fs, ino, _ = await holder_with_lock(scene, RECORD)
        other = await take_over(scene)
        await use_other_locks(other)
        beside = LockSpec(1, start=10, end=19)
        for _ in range(3):
            assert await try_lock(other, ino, beside)
        scene.world.network.isolate("other")
        with trio.fail_after(0.5):  # The neighbour needs no leader for the locks that it repeats.
            assert await try_lock(other, ino, beside)
        scene.world.network.heal()
        scene.world.network.isolate("holder")
        if rival:
            assert await try_lock(other, ino, RECORD)
        await restart_all_nodes(scene.world)
        await come_back(scene, fs)
        assert bool(fs.session.fence_reason) == rival
        assert await try_lock(other, ino, RECORD) == rival

    monkeypatch.setattr(lock_history, "RETURN_TIMEOUT", 0.0)
    play(story)


@pytest.mark.full
@pytest.mark.parametrize("rival", ["none", "one", "one, and a second death"])
def test_the_next_process_of_a_mount_reclaims_the_locks_of_a_closed_session(rival):
    async def hang(*_):
        await trio.sleep_forever()

    async def start(scene, name):
        process = SurvivingProcess(handoff.fileno(), SessionRecovery())
        return process, await scene.mount(name, **process.options())

    async def story(scene):
        process, fs = await start(scene, "holder")
        await process.prepare(fs)
        await lease_whole_volume(fs)
        attr, handle = await fs.create(ROOT_INO, b"file", 0o644)
        process.opened(handle, attr.ino, os.O_RDWR)
        process.answered()
        await process.lock(handle, attr.ino, FLOCK)
        await fs.session.commit_pending()
        process.kill()
        other = await take_over(scene)
        if rival != "none":
            assert await try_lock(other, attr.ino)
        process, fs = await start(scene, "second")
        if rival == "one, and a second death":
            fs.session.locks.reclaim = hang
            with trio.move_on_after(1):
                await process.prepare(fs)
            process.kill()
            scene.world.network.isolate("second")
            process, fs = await start(scene, "third")
        await process.prepare(fs)
        assert bool(fs.session.fence_reason) == (rival != "none")
        if rival == "none":
            assert not await try_lock(other, attr.ino)

    with open(linux.memfd_create("handoff"), "rb") as handoff:
        play(story)


@pytest.mark.full
def test_a_client_that_ends_its_own_session_keeps_its_lock_beside_a_borrower(monkeypatch):
    ask_any = VolumeRouter.ask_any
    interrupted = []

    async def story(scene):
        async def ask_and_interrupt(self, method, *args, **options):
            reply = await ask_any(self, method, *args, **options)
            if method in (session_rpc.CLOSE, session_rpc.WITHDRAW) and not interrupted:
                interrupted.append(method)
                closed.set()
                await trio.sleep_forever()
            return reply

        closed = trio.Event()
        fs, ino, _ = await holder_with_lock(scene)
        monkeypatch.setattr(VolumeRouter, "ask_any", ask_and_interrupt)
        fs.session.lose("a commit got no result")
        await closed.wait()
        other = await take_over(scene)
        await use_other_locks(other)
        scene.leader().crash()
        await come_back(scene, fs)
        assert not fs.session.fence_reason
        assert not await try_lock(other, ino)

    play(story)


@pytest.mark.parametrize("taken", [False, True])
def test_a_second_cut_between_the_reintegration_and_the_new_session_is_checked_too(
    taken, monkeypatch
):
    attempt = reintegrator.Reintegration.attempt
    cut = trio.Event()

    async def story(scene):
        async def attempt_and_cut(self):
            result = await attempt(self)
            if not cut.is_set():
                scene.world.network.isolate("holder")
                cut.set()
            return result

        fs, ino, _ = await holder_with_lock(scene)
        other = await take_over(scene)
        monkeypatch.setattr(reintegrator.Reintegration, "attempt", attempt_and_cut)
        scene.world.network.heal()
        await cut.wait()
        await trio.sleep(20)
        if taken:
            assert await try_lock(other, ino)
        await come_back(scene, fs)
        assert bool(fs.session.fence_reason) == taken
        assert await try_lock(other, ino) == taken

    play(story)


def test_after_a_conflict_a_reopening_client_revokes_old_handles_and_serves_new_ones():
    async def story(scene):
        fs, ino, handle = await holder_with_lock(scene, after_conflict=AfterConflict.REOPEN)
        other = await take_over(scene)
        assert await try_lock(other, ino)
        await come_back(scene, fs)
        for call in (fs.read(handle, 0, 1), fs.write(handle, 0, b"x"), fs.unlock(handle, FLOCK)):
            with pytest.raises(FsError, match="open it again"):
                await call
        again = await fs.open(ino, writable=True)
        await fs.lock(again, FLOCK)
        await fs.release(handle)  # It has the same owner, and must not end the new lock.
        assert not await try_lock(other, ino)

    play(story)


def test_a_lone_client_keeps_its_lock_through_an_outage_that_ends_its_session():
    async def story(scene):
        fs = await scene.mount("holder", delegate=False, after_conflict=AfterConflict.FENCE)
        ino, handle = await locked_file(fs)
        scene.world.network.isolate("holder")
        with pytest.raises(FsError):
            await fs.mkdir(ROOT_INO, b"unanswered", 0o755)
        scene.leader().crash()
        await come_back(scene, fs)
        await fs.write(handle, 0, b"still mine")
        assert not await try_lock(await scene.mount("other"), ino)

    play(story)


@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.parametrize("others", [1, 2])
def test_the_unlinked_open_files_of_an_absent_client_are_kept_for_nine_minutes(returns, others):
    async def script(scene):
        fs, _, _ = await holder_with_lock(scene)
        attr, handle = await fs.create(ROOT_INO, b"scratch", 0o600)
        await fs.unlink(ROOT_INO, b"scratch")
        await fs.write(handle, 0, b"data")
        await fs.fsync(handle)
        other = await take_over(scene)
        await other.list(ROOT_INO)
        if others == 2:
            await scene.mount("third")
        await other.files.orphans.free_quota(FsError("a directory is full", errno.EDQUOT))
        await trio.sleep(60 if returns else 600)
        if returns:
            await come_back(scene, fs)
            assert bytes(await fs.read(handle, 0, 9)) == b"data"
        else:
            assert await other.session.read(lambda txn: txn.get(inode_key(attr.ino))) is None

    play(script)


def test_an_exclusive_client_keeps_the_unlinked_files_of_the_client_that_it_has_displaced():
    async def script(scene):
        fs = await scene.mount("holder", delegate=False)
        attr, handle = await fs.create(ROOT_INO, b"scratch", 0o600)
        await fs.unlink(ROOT_INO, b"scratch")
        await fs.fsync(handle)
        scene.world.network.isolate("holder")
        await trio.sleep(20)
        other = await scene.mount("other", mode="rwx")
        await trio.sleep(60)
        assert await other.session.read(lambda txn: txn.get(inode_key(attr.ino))) is not None

    play(script)


def test_a_reader_that_closes_the_unlinked_file_of_an_absent_client_does_not_purge_it():
    async def script(scene):
        fs, locked, _ = await holder_with_lock(scene)
        other = await scene.mount("other")
        attr, handle = await fs.create(ROOT_INO, b"scratch", 0o600)
        await fs.write(handle, 0, b"data")
        await fs.fsync(handle)
        reader = await other.open(attr.ino)
        await fs.unlink(ROOT_INO, b"scratch")
        await fs.fsync(handle)
        scene.world.network.isolate("holder")
        await trio.sleep(20)
        assert await try_lock(other, locked)
        assert not other.session.has_peers
        await other.release(reader)
        await trio.sleep(60)
        assert await other.session.read(lambda txn: txn.get(inode_key(attr.ino))) is not None

    play(script)
