"""The holder of the write lease on the fake leader: local operations, recall, loss and expiry."""

import errno

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.session.commit.write_lease import LEASE_SECONDS
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume import effects as fx
from dfs.volume import items
from dfs.volume.overlay import Overlay
from dfs.volume.records.entry_types import effects_in, unpack_entry
from tests.unit.client.session.lease_holders import delegating, holder
from tests.unit.client.support import (
    VOLUME,
    filesystem,
    names,
    new_leader,
    read_file,
    revoke_and_change,
    write_file,
)


def prefix_states(leader):
    """The names in the root directory after every entry of the journal."""
    state, found = {}, []
    prefix = items.group(ROOT_INO, items.ENTRY)
    for data in leader.volumes[VOLUME].log:
        overlay = Overlay(state.get)
        fx.apply(overlay, effects_in(unpack_entry(data)))
        for ranges in overlay.ranges.values():
            for start, end, _ in ranges:
                state = {k: v for k, v in state.items() if not start <= k < end}
        state.update((k, v) for k, (_, v) in overlay.items.items())
        found.append(
            {
                name
                for key, value in state.items()
                if value is not None and key.startswith(prefix)
                for name, _, _ in items.decode_entries(value)
            }
        )
    return found


async def test_operations_are_local_and_fsync_makes_them_durable():
    leader = delegating()
    async with holder(leader) as fs:
        before, calls = leader.volumes[VOLUME].seq, leader.calls["vol.commit"]
        for i in range(50):
            began = trio.current_time()
            await write_file(fs, ROOT_INO, b"f%d" % i, b"content %d" % i)
            assert trio.current_time() == began  # nothing was waited for
        assert leader.volumes[VOLUME].seq == before
        attr = await fs.lookup(ROOT_INO, b"f7")
        assert await read_file(fs, attr.ino) == b"content 7"
        with pytest.raises(FsError) as e:
            await fs.mkdir(ROOT_INO, b"f7", 0o755)
        assert e.value.errno == errno.EEXIST
        handle = await fs.open(attr.ino, writable=True)
        await fs.fsync(handle)
        await fs.release(handle)
        assert leader.calls["vol.commit"] == calls + 1  # all of it in one request
        assert {b"f%d" % i for i in range(50)} <= prefix_states(leader)[-1]


async def test_changes_without_a_waiter_are_sent_soon():
    leader = delegating()
    async with holder(leader) as fs:
        await fs.mkdir(ROOT_INO, b"d", 0o755)
        await trio.sleep(0.2)
        assert b"d" in prefix_states(leader)[-1]
        assert fs.session.statistics()["pending"] == 0


async def test_another_session_sees_all_changes_and_ends_the_lease():
    leader = delegating()
    async with holder(leader) as fs:
        ino = await write_file(fs, ROOT_INO, b"early", b"from the holder")
        async with filesystem(leader, seed=2) as other:
            assert b"early" in await names(other, ROOT_INO)
            assert await read_file(other, ino) == b"from the holder"
            assert not fs.session.rights().writable
            await write_file(other, ROOT_INO, b"theirs", b"x")
            await write_file(fs, ROOT_INO, b"ours", b"y")  # validated by the leader again
            await other.session.refresh()
            assert {b"early", b"theirs", b"ours"} <= set(await names(other, ROOT_INO))
            assert fs.session.statistics()["delegation"] == 0


@pytest.mark.full
async def test_operations_during_a_recall_wait_and_then_happen():
    leader = delegating()
    async with holder(leader) as fs, trio.open_nursery() as nursery:
        stop = trio.Event()
        made = []

        async def keep_making():
            while not stop.is_set():
                name = b"n%d" % len(made)
                await write_file(fs, ROOT_INO, name, name)
                made.append(name)
                await trio.sleep(0.01)

        nursery.start_soon(keep_making)
        await trio.sleep(0.1)
        for seed in (2, 3):
            before_the_recall = set(made)
            async with filesystem(leader, seed=seed) as other:
                assert before_the_recall <= set(await names(other, ROOT_INO))
                await write_file(other, ROOT_INO, b"other%d" % seed, b"o")
            await trio.sleep(2)
        stop.set()
    expected = {*made, b"other2", b"other3"}
    assert expected <= prefix_states(leader)[-1]


async def test_every_state_in_the_journal_is_a_prefix_of_the_operations():
    leader = delegating()
    order = []
    async with holder(leader) as fs:
        for i in range(300):
            await write_file(fs, ROOT_INO, b"p%03d" % i, bytes(3000))
            order.append(b"p%03d" % i)
            if i % 40 == 0:
                await trio.sleep(0.003)
        await fs.session.commit_pending()
    sizes = set()
    for state in prefix_states(leader):
        there = [n for n in order if n in state]
        assert there == order[: len(there)]
        sizes.add(len(there))
    assert len(sizes) > 2  # it went out in parts


async def test_a_holder_with_a_conflict_applies_nothing_and_revokes_its_handles():
    leader = delegating()
    async with holder(leader, flush=False) as fs:
        kept, kept_handle = await fs.create(ROOT_INO, b"kept", 0o644)
        await fs.fsync(kept_handle)
        fs.rpc.down = {1, 2, 3}
        await fs.write(kept_handle, 0, b"lost")
        await fs.flush(kept_handle)  # acknowledged here
        await fs.write(kept_handle, 4, b"dirty")
        _, handle = await fs.create(ROOT_INO, b"new", 0o644)
        revoke_and_change(leader, kept.ino)
        fs.rpc.down = set()
        await trio.sleep(3)
        for revoked in (kept_handle, kept_handle, handle):
            with pytest.raises(FsError) as e:
                await fs.fsync(revoked)
            assert e.value.errno == errno.EIO
        assert (await fs.getattr(kept.ino)).size == 0
        assert await fs.find(ROOT_INO, b"new") is None
        await write_file(fs, ROOT_INO, b"after", b"z")
        await fs.release(handle)


async def test_a_sync_is_answered_without_a_task():
    leader = delegating()
    async with holder(leader, flush=False) as fs:
        attr, handle = await fs.create(ROOT_INO, b"log", 0o644)
        await fs.write(handle, 0, b"line")
        reported = []
        assert fs.fsync_with_callback(handle, reported.append)
        assert reported == []  # it is on its way
        await trio.sleep(0.5)
        assert reported == [True]
        assert b"log" in prefix_states(leader)[-1]
        assert fs.fsync_with_callback(handle, reported.append)  # nothing is left to do
        assert reported == [True, True]

        fs.rpc.down = {1, 2, 3}
        await fs.write(handle, 4, b"lost")
        assert fs.fsync_with_callback(handle, reported.append)
        revoke_and_change(leader, attr.ino)
        fs.rpc.down = set()
        await trio.sleep(5)
        assert reported == [True, True, False]
        with pytest.raises(FsError) as e:
            await fs.fsync(handle)
        assert e.value.errno == errno.EIO


@pytest.mark.parametrize("early", [True, False], ids=["in-a-batch", "not-committed"])
async def test_a_commit_that_waits_does_not_outlive_the_lease(early):
    leader = delegating()
    async with holder(leader, flush=False) as fs:
        attr, handle = await fs.create(ROOT_INO, b"both", 0o644)
        await fs.fsync(handle)
        fs.rpc.down = {1, 2, 3}
        if early:
            await fs.write(handle, 0, b"by the holder")
        await trio.sleep(LEASE_SECONDS + 1)  # as if it had been stopped
        if not early:
            await fs.write(handle, 0, b"by the holder")
        errors = []

        async def sync():
            with pytest.raises(FsError) as e:
                await fs.fsync(handle)
            errors.append(e.value.errno)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(sync)
            await trio.sleep(1)
            revoke_and_change(leader, attr.ino)
            fs.rpc.down = set()
        await sync()
        assert errors == [errno.EIO, errno.EIO]
        await fs.release(handle)
        assert await read_file(fs, attr.ino) == b""


async def test_the_lease_ends_without_answers():
    leader = delegating()
    async with holder(leader, deadline=5.0, flush=False) as fs:
        fs.rpc.down = {1, 2, 3}
        await trio.sleep(LEASE_SECONDS - 2)
        await fs.mkdir(ROOT_INO, b"within", 0o755)
        await trio.sleep(3)
        assert not fs.session.rights().writable
        for call in (fs.getattr(ROOT_INO), fs.mkdir(ROOT_INO, b"beyond", 0o755)):
            with pytest.raises(FsError) as e:
                await call
            assert e.value.errno == errno.EIO
        fs.rpc.down = set()
        await trio.sleep(1)
        assert fs.session.rights().writable  # no other client requested it meanwhile
        assert b"within" in await names(fs, ROOT_INO)
        await fs.session.commit_pending()
        assert b"within" in prefix_states(leader)[-1]


async def test_lost_messages_change_nothing():
    leader = delegating()
    async with holder(leader, seed=5) as fs:
        fs.rpc.lose_answer = fs.rpc.lose_request = 0.3
        for i in range(40):
            await write_file(fs, ROOT_INO, b"m%d" % i, b"%d" % i)
            if i % 5 == 0:
                await fs.session.commit_pending()
        fs.rpc.lose_answer = fs.rpc.lose_request = 0.0
        await fs.session.commit_pending()
        assert {b"m%d" % i for i in range(40)} <= prefix_states(leader)[-1]
        assert fs.session.statistics()["resends"] > 0


async def test_a_grant_whose_reply_was_lost_is_returned():
    leader = new_leader()
    async with filesystem(leader, seed=1, delegate=True) as fs:
        for i in range(5):
            await fs.mkdir(ROOT_INO, b"d%d" % i, 0o755)
        leader.volumes[VOLUME].delegate(fs.session.sid)
        async with filesystem(leader, seed=2) as other:
            assert b"d4" in await names(other, ROOT_INO)
        assert fs.session.statistics()["delegation"] == 0


async def test_checkpoints_under_the_write_lease():
    leader = delegating()
    async with holder(leader) as fs:
        for i in range(60):
            await write_file(fs, ROOT_INO, b"c%d" % i, b"x" * 100)
            if i % 10 == 9:
                await fs.session.commit_pending()
                leader.checkpoint(VOLUME)
                await trio.sleep(0.6)  # the watch brings it
            if i % 10 == 4:
                await fs.unlink(ROOT_INO, b"c%d" % (i - 3))
        there = set(await names(fs, ROOT_INO))
        assert {b"c%d" % i for i in range(60) if i % 10 != 1} <= there
        assert not {b"c1", b"c51"} & there


async def test_too_many_pending_changes_make_operations_wait(monkeypatch):
    monkeypatch.setattr("dfs.client.session.commit.write_lease.MAX_PENDING", 50_000)
    leader = delegating()
    async with holder(leader) as fs:
        most = 0
        for i in range(100):
            await write_file(fs, ROOT_INO, b"b%d" % i, bytes(4000))
            most = max(most, fs.session.statistics()["pending"])
        assert 50_000 < most < 70_000


async def test_read_only_sessions_and_those_that_did_not_ask_get_no_lease():
    leader = delegating()
    async with trio.open_nursery() as nursery:
        session = Session(leader.client(seed=4), VOLUME, mode="ro", delegate=True)
        await nursery.start(session.run)
        await trio.sleep(3)
        assert not session.rights().writable
        nursery.cancel_scope.cancel()
    assert "vol.delegate" not in leader.calls


async def test_a_session_that_only_reads_also_requests_the_lease():
    leader = delegating()
    async with filesystem(leader, seed=1) as fs:
        ino = await write_file(fs, ROOT_INO, b"f", b"x")
    async with filesystem(leader, seed=2, delegate=True) as fs:
        leader.volumes[VOLUME].close(min(leader.volumes[VOLUME].sessions))
        for _ in range(10):
            assert await read_file(fs, ino) == b"x"
            await trio.sleep(0.3)
        assert fs.session.rights().writable
        watches = leader.calls["vol.watch"]
        for _ in range(20):
            assert await read_file(fs, ino) == b"x"
        assert leader.calls["vol.watch"] == watches
