"""Which writes of a killed mount process its successor replays."""

import os

import pytest
import trio

from dfs.fuse.survive.change_log import LoggedChanges
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.system import linux
from tests.unit.client.support import VOLUME, filesystem, new_leader, read_file, write_file
from tests.unit.fuse.survive.successor import Successor


@pytest.fixture
def handoff():
    file = linux.memfd_create("handoff")
    yield lambda: HandoffLog(file, 1 << 22)
    os.close(file)


async def restored(fs, handoff, successor):
    changes = LoggedChanges(handoff())
    fs.files.dirty.recorder = changes
    fs.session.set_change_recorder(changes)
    return await changes.restore(fs, next(iter(successor.last_commits), ()), lambda _known: None)


@pytest.mark.parametrize("arrived", [True, False])
async def test_committed_writes_are_not_replayed_over_later_writes_of_other_clients(
    handoff, arrived
):
    """This holds even if the process died before it learned of the commit."""
    leader, nonces = new_leader(), []
    async with filesystem(leader, seed=9) as other:
        ino = await write_file(other, 1, b"f", b"first")
        options = {"flush": False, "deadline": 3.0}
        async with filesystem(leader, seed=1, succession=Successor(nonces), **options) as fs:
            assert not await restored(fs, handoff, fs.session._state.recovery)
            handle = await fs.open(ino, writable=True)
            await fs.write(handle, 0, b"OLD")
            knob = "lose_answer" if arrived else "lose_request"
            setattr(fs.rpc, knob, 1.0)
            await trio.sleep(2)  # it is written back, and dies
        assert await read_file(other, ino) == (b"OLDst" if arrived else b"first")
        handle = await other.open(ino, writable=True)
        await other.write(handle, 0, b"new")
        await other.fsync(handle)
        await other.release(handle)
        successor = Successor(nonces)
        async with filesystem(leader, seed=2, succession=successor) as fs:
            assert await restored(fs, handoff, successor)
            await fs.shut_down()
            assert await read_file(other, ino) == (b"newst" if arrived else b"OLDst")


async def test_a_committed_append_is_not_replayed_by_the_second_successor(handoff):
    leader, nonces = new_leader(), []
    async with filesystem(leader, seed=9) as other:
        ino = await write_file(other, 1, b"f", b"")
        successor = Successor(nonces)
        async with filesystem(leader, seed=1, succession=successor, flush=False) as fs:
            await restored(fs, handoff, successor)
            handle = await fs.open(ino, writable=True)
            await fs.append(handle, b"one ")
            fs.rpc.lose_answer = 1.0
            await trio.sleep(1.5)
            assert await read_file(other, ino) == b"one "
            await fs.append(handle, b"two")
        for lives in (False, True):
            successor = Successor(nonces)
            async with filesystem(leader, seed=2 + lives, succession=successor, flush=lives) as fs:
                assert await restored(fs, handoff, successor)
        assert await read_file(other, ino) == b"one two"


@pytest.mark.parametrize(("waits", "content"), [(True, b"content"), (False, bytes(7))])
async def test_a_file_that_got_its_name_just_before_the_kill_is_not_purged(handoff, waits, content):
    """The journal still has it as an orphan.  Without `purge_after`, its data is lost."""
    leader, nonces = new_leader(), []
    leader.delegates = True
    successor = Successor(nonces)
    async with filesystem(leader, seed=1, succession=successor, delegate=True, flush=False) as fs:
        await restored(fs, handoff, successor)
        attr, handle = await fs.create_unnamed(1, 0o644)
        await fs.write(handle, 0, b"content")
        await fs.fsync(handle)
        await trio.sleep(2)
        fs.rpc.lose_request = 1.0
        await fs.link(attr.ino, 1, b"named")
        await fs.release(handle)
    successor, done = Successor(nonces), trio.Event()
    options = {"delegate": True, "purge_after": done if waits else None}
    async with filesystem(leader, seed=2, succession=successor, **options) as fs:
        await trio.sleep(1)  # simulates a slow process
        assert await restored(fs, handoff, successor)
        done.set()
        await trio.sleep(10)
        assert await read_file(fs, (await fs.lookup(1, b"named")).ino) == content


class Killed(Exception):
    pass


@pytest.mark.parametrize("pieces", [1, 2, 3])
async def test_appends_committed_during_a_replay_are_not_replayed_again(
    handoff, pieces, monkeypatch
):
    """The replay is slow, and the process dies after `pieces` appends."""
    leader, nonces, lines = new_leader(), [], [b"one ", b"two ", b"three"]
    async with filesystem(leader, seed=9) as other:
        ino = await write_file(other, 1, b"f", b"")
        successor = Successor(nonces)
        async with filesystem(leader, seed=1, succession=successor, flush=False) as fs:
            await restored(fs, handoff, successor)
            handle = await fs.open(ino, writable=True)
            for line in lines:
                await fs.append(handle, line)
        successor = Successor(nonces)
        async with filesystem(leader, seed=2, succession=successor, flush=False) as fs:

            async def slowly(file, data, append=fs.files.writeback.append, **options):
                await append(file, data, **options)
                await trio.sleep(3)
                if data == lines[pieces - 1]:
                    raise Killed

            monkeypatch.setattr(fs.files.writeback, "append", slowly)
            with pytest.raises(Killed):
                await restored(fs, handoff, successor)
        assert await read_file(other, ino) == b"".join(lines[:pieces])
        successor = Successor(nonces)
        async with filesystem(leader, seed=3, succession=successor) as fs:
            assert await restored(fs, handoff, successor)
        assert await read_file(other, ino) == b"one two three"


@pytest.mark.parametrize("size", [3, 100_000], ids=["inline", "in-a-chunk"])
async def test_an_append_contained_in_a_logged_operation_is_not_repeated(
    handoff, size, monkeypatch
):
    """The data was appended in shared mode and committed under the lease.

    The process died as soon as that operation was logged.
    """
    leader, nonces, line = new_leader(), [], b"x" * size
    leader.delegates, leader.delegate_wait = True, 0.0
    successor = Successor(nonces)
    async with filesystem(leader, seed=1, succession=successor, flush=False, delegate=True) as fs:
        await restored(fs, handoff, successor)
        ino = await write_file(fs, 1, b"f", b"")
        async with filesystem(leader, seed=9) as other:
            await trio.sleep(5)
            handle = await fs.open(ino, writable=True)
            assert fs.session.has_peers
            await fs.append(handle, line)
        leader.volumes[VOLUME].close(other.session.sid)
        with trio.fail_after(1):
            while not fs.session.rights().writable:
                await fs.session.refresh()
        assert fs.files.is_dirty(ino)

        def killed(*_):
            raise Killed

        monkeypatch.setattr(fs.files.dirty.recorder, "data_committed", killed)
        with pytest.raises(Killed):
            await fs.flush(handle)
    successor = Successor(nonces)
    async with filesystem(leader, seed=2, succession=successor, delegate=True) as fs:
        assert await restored(fs, handoff, successor)
        assert await read_file(fs, ino) == line


async def test_a_commit_in_flight_at_a_session_loss_does_not_overwrite_later_writes():
    leader = new_leader()
    async with filesystem(leader, seed=9) as other, filesystem(leader, seed=1, deadline=3.0) as fs:
        ino = await write_file(other, 1, b"f", b"first")
        handle = await fs.open(ino, writable=True)
        await fs.write(handle, 0, b"OLD")
        fs.rpc.lose_answer = 1.0
        await trio.sleep(2)
        assert await read_file(other, ino) == b"OLDst"
        second = await other.open(ino, writable=True)
        await other.write(second, 0, b"new")
        await other.fsync(second)
        fs.session.on_fenced(lambda *_: setattr(fs.rpc, "lose_answer", 0.0))
        await trio.sleep(5)
        await fs.fsync(handle)
        assert await read_file(other, ino) == b"newst"
        assert fs.session.generation > 1
