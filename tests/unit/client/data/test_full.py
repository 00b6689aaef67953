"""Metadata replicas with completely full disks.

A waiting caller gets ENOSPC within about a second. No acknowledged change is lost, a change with an
unknown outcome takes effect once, and the session continues when space is freed.
"""

import errno
from dataclasses import dataclass

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.capacity import stalled_by_disks
from dfs.client.lifetime import open_filesystem
from dfs.client.registry import make_root
from dfs.client.session.commit import committer, stall
from dfs.client.session.session import DEADLINE, Session
from dfs.errors import FsError
from tests.support.plugins.pinned import violates
from tests.unit.client.session.lease_holders import delegating, hold, holder
from tests.unit.client.support import VOLUME, filesystem, names, new_leader, read_file, write_file

SOON = 1.5  # seconds


@dataclass
class Outcome:
    code: int
    seconds: float


async def outcome(call, *args, **kw):
    """The errno of a call, 0 if it succeeds, and how long it took."""
    began = trio.current_time()
    code = 0
    try:
        await call(*args, **kw)
    except FsError as e:
        code = e.errno
    return Outcome(code, trio.current_time() - began)


async def dirty(fs, name, data):
    attr, fh = await fs.create(ROOT_INO, name, 0o644)
    await fs.write(fh, 0, data)
    return attr.ino, fh


@pytest.mark.parametrize("size", [100, 100_000])
async def test_fsync_under_the_delegation_reports_enospc_and_the_next_one_succeeds(size):
    leader = delegating()
    async with holder(leader) as fs:
        sid = fs.session.sid
        ino, fh = await dirty(fs, b"f", b"x" * size)
        leader.full = {1, 2, 3}
        for _ in range(2):
            result = await outcome(fs.fsync, fh)
            assert result.code == errno.ENOSPC
            assert result.seconds < SOON
        assert "write because their disks are full: node1 /disk1" in fs.session.disk_full_reason
        handle = await fs.opendir(ROOT_INO)
        assert (await outcome(fs.fsyncdir, handle)).code == errno.ENOSPC
        await fs.rename(ROOT_INO, b"f", ROOT_INO, b"g")  # acknowledged: it must not be lost
        assert await read_file(fs, ino) == b"x" * size

        leader.full = set()
        assert await outcome(fs.fsync, fh) == Outcome(0, pytest.approx(0.5, abs=0.5))
        assert fs.session.disk_full_reason == ""
        assert fs.session.sid == sid
        await fs.release(fh)
        async with filesystem(leader, seed=2) as other:
            assert b"g" in await names(other, ROOT_INO)
            assert await read_file(other, ino) == b"x" * size


@pytest.mark.parametrize("size", [100, 100_000])
async def test_fsync_without_the_delegation_reports_enospc_and_the_next_one_succeeds(size):
    leader = new_leader()
    async with filesystem(leader) as fs:
        sid = fs.session.sid
        ino, fh = await dirty(fs, b"f", b"x" * size)
        leader.full = {1, 3}
        for _ in range(2):
            result = await outcome(fs.fsync, fh)
            assert result.code == errno.ENOSPC
            assert result.seconds < SOON
        assert await read_file(fs, ino) == b"x" * size
        leader.full = set()
        await trio.sleep(0.6)
        assert (await outcome(fs.fsync, fh)).code == 0
        assert fs.session.sid == sid
        await fs.release(fh)
    async with filesystem(leader, seed=2) as other:
        assert await read_file(other, ino) == b"x" * size


async def test_a_change_accepted_before_the_disks_filled_takes_effect_once():
    """The request's outcome is unknown: its answer was lost."""
    leader = new_leader()
    async with filesystem(leader, deadline=20.0) as fs:
        ino, fh = await dirty(fs, b"f", b"old" * 10)
        fs.rpc.lose_answer = 1.0
        with trio.move_on_after(0.1):
            await fs.fsync(fh)
        fs.rpc.lose_answer = 0.0
        leader.full = {1, 2, 3}
        await fs.write(fh, 0, b"new" * 10)
        assert (await outcome(fs.fsync, fh)).code == errno.ENOSPC
        leader.full = set()
        await trio.sleep(1)
        await fs.fsync(fh)
        await fs.release(fh)
    async with filesystem(leader, seed=2) as other:
        assert await read_file(other, ino) == b"new" * 10


async def test_an_unsent_operation_is_definitely_refused():
    """The operation in flight is not refused: it waits, keeps its session and has one outcome."""
    leader = new_leader()
    async with filesystem(leader, deadline=10.0) as fs:
        sid = fs.session.sid
        leader.full = {1, 2}
        result = {}

        async def run(name):
            result[name] = await outcome(fs.mkdir, ROOT_INO, name, 0o755)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run, b"sent")
            await trio.sleep(0.1)
            nursery.start_soon(run, b"queued")
            await trio.sleep(SOON)
            assert result.keys() == {b"queued"}
            assert result[b"queued"].code == errno.ENOSPC
        assert result[b"sent"].code == errno.EIO
        assert 10 <= result[b"sent"].seconds < 12
        assert fs.session.sid == sid
        assert await names(fs, ROOT_INO) == []  # reads need no disk space
        leader.full = set()
        await trio.sleep(1)
        assert await names(fs, ROOT_INO) == [b"sent"]
        await fs.mkdir(ROOT_INO, b"later", 0o755)
        assert fs.session.sid == sid


@pytest.mark.full
async def test_too_many_pending_changes_are_refused_without_waiting():
    leader = delegating()
    async with holder(leader) as fs:
        leader.full = {1, 2, 3}
        result = Outcome(0, 0.0)
        count = 0
        while not result.code:
            result = await outcome(fs.mkdir, ROOT_INO, b"%d" % count + b"y" * 200, 0o755)
            count += 1
            if count % 100 == 0:
                await trio.lowlevel.checkpoint()
        assert result.code == errno.ENOSPC
        assert result.seconds < SOON
        leader.full = set()
        await fs.session.commit_pending()
        assert len([n for n in await names(fs, ROOT_INO) if b"y" in n]) == count - 1


@pytest.mark.parametrize("delegate", [True, False])
async def test_an_unmount_waits_for_free_space(delegate):
    leader = delegating() if delegate else new_leader()
    opened = holder(leader) if delegate else filesystem(leader)
    async with opened as fs:
        await write_file(fs, ROOT_INO, b"before", b"1")
        ino, fh = await dirty(fs, b"f", b"2")
        leader.full = {1, 2, 3}

        async def make_room():
            await trio.sleep(5)
            leader.full = set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(make_room)
            began = trio.current_time()
            await fs.shut_down()
            assert 5 <= trio.current_time() - began < 7
        await fs.release(fh)
        async with filesystem(leader, seed=2) as other:
            assert await read_file(other, ino) == b"2"


async def test_an_unmount_gives_up_when_no_space_is_freed():
    leader = delegating()
    async with holder(leader, deadline=8.0, flush=False) as fs:
        await dirty(fs, b"f", b"2")
        leader.full = {1, 2, 3}
        result = await outcome(fs.shut_down)
        assert result.code == errno.ENOSPC
        assert 8 <= result.seconds < 10


async def test_neither_one_full_disk_nor_unresponsive_replicas_cause_enospc():
    leader = new_leader()
    async with filesystem(leader, deadline=5.0, flush=False) as fs:
        leader.full = {2}
        assert await stalled_by_disks(fs.session.cluster, VOLUME) == ""
        assert (await outcome(fs.mkdir, ROOT_INO, b"d", 0o755)).code == 0
        leader.full = {1, 2, 3}
        fs.rpc.down = {1, 2, 3}
        assert await stalled_by_disks(fs.session.cluster, VOLUME) == ""
        _, fh = await dirty_without_create(fs)
        result = await outcome(fs.fsync, fh)
        assert result.code == errno.EIO
        assert 5 <= result.seconds < 7


async def dirty_without_create(fs):
    fs.rpc.down, full, fs.rpc.home.full = set(), fs.rpc.home.full, set()
    made = await dirty(fs, b"f", b"x")
    fs.rpc.down, fs.rpc.home.full = {1, 2, 3}, full
    return made


async def test_disks_are_not_probed_while_commits_succeed():
    leader = delegating()
    async with holder(leader) as fs:
        before = leader.calls.get("node.space", 0)
        for i in range(20):
            await write_file(fs, ROOT_INO, b"f%d" % i, b"x")
            await fs.session.commit_pending()
            await trio.sleep(stall.STALLED / 3)
        await trio.sleep(60)
        assert leader.calls.get("node.space", 0) == before


@pytest.mark.parametrize("mode", ["rw", "ro", "rwx"])
async def test_opening_a_session_on_full_disks_fails_without_waiting(mode):
    leader = new_leader()
    leader.full = {1, 2}
    session = Session(leader.client(), VOLUME, mode=mode)
    result = await outcome(session.run)
    assert result.code == errno.ENOSPC
    assert result.seconds < SOON


async def test_a_lost_session_is_opened_again_when_there_is_free_space():
    leader = new_leader()
    async with filesystem(leader) as fs:
        await write_file(fs, ROOT_INO, b"f", b"x")
        leader.full = {1, 2, 3}
        leader.fence(VOLUME, fs.session.sid)
        await trio.sleep(10)
        assert fs.session.over
        leader.full = set()
        await trio.sleep(5)
        assert await names(fs, ROOT_INO) == [b"f"]


# ------------------------------------------------------------------------------------ mutants


def late(monkeypatch):
    monkeypatch.setattr(stall, "STALLED", 5.0)
    return test_fsync_under_the_delegation_reports_enospc_and_the_next_one_succeeds(100)


def any_reason(monkeypatch):
    async def always(*_):
        return "silence is taken for full disks"

    monkeypatch.setattr(stall, "stalled_by_disks", always)
    return test_neither_one_full_disk_nor_unresponsive_replicas_cause_enospc()


def gives_up(monkeypatch):
    real = committer.Committer._fail_waiters

    def refuse(self, error):
        real(self, error)
        self._state.lose("the disks are full")

    monkeypatch.setattr(committer.Committer, "_fail_waiters", refuse)
    return test_fsync_under_the_delegation_reports_enospc_and_the_next_one_succeeds(100)


def for_certain(monkeypatch):
    """A mutant that also reports the request in flight as definitely refused."""
    real = committer.Submission.__init__
    monkeypatch.setattr(
        committer.Submission, "__init__", lambda self, *a, **_: real(self, *a, kept=True)
    )
    return test_an_unsent_operation_is_definitely_refused()


@pytest.mark.parametrize(
    ("mutant", "violation"),
    [
        (late, "assert result.seconds < SOON"),
        (any_reason, "assert result.code == errno.EIO"),
        (gives_up, "assert result.code == errno.ENOSPC"),
        (for_certain, 'assert result.keys() == {b"queued"}'),
    ],
)
async def test_mutants_of_the_full_disk_handling_are_detected(mutant, monkeypatch, violation):
    with violates(violation):
        await mutant(monkeypatch)


async def test_a_failed_shutdown_is_not_retried():
    """An unmount waits for a quorum only once."""
    leader = delegating()
    cluster = leader.client(seed=3)
    began = []

    async def session():
        async with open_filesystem(cluster, VOLUME, lambda _: leader.chunk_client()) as fs:
            await fs.session.transact(lambda txn: make_root(txn, 1))
            await hold(fs)
            await fs.mkdir(ROOT_INO, b"last", 0o755)
            cluster.rpc.down = {1, 2, 3}
            began.append(trio.current_time())
            await fs.shut_down()

    with pytest.raises(FsError, match="did not reach a quorum"):
        await session()
    assert trio.current_time() - began[0] < 1.5 * DEADLINE


async def test_enospc_does_not_take_the_place_of_an_unreported_loss():
    leader = new_leader()
    async with filesystem(leader) as fs:
        _, fh = await dirty(fs, b"f", b"lost")
        fs.files.errors.discard_writes(fs.handles.file(fh).file, "the session was lost")
        await fs.files.writeback.write(fs.handles.file(fh).file, 0, b"x" * 100_000)
        leader.chunks.full = True
        assert [(await outcome(fs.fsync, fh)).code for _ in range(2)] == [errno.EIO, errno.ENOSPC]
        leader.chunks.full = False
        await fs.fsync(fh)
