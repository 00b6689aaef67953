"""Exclusive sessions on the fake leader: refusal, waiting for dead sessions, and loss."""

import errno

import pytest
import trio

from dfs.base.ids import COUNTER_BITS, ROOT_INO
from dfs.client.session.router import ALIVE_MARGIN
from dfs.client.session.session import DEADLINE, Session
from dfs.errors import FsError, InUse, leaves
from dfs.fuse.closing.last_commit import LastCommitter
from dfs.volume.grants.evictions import eviction_behind
from tests.unit.client.support import VOLUME, filesystem, names, new_leader


async def refusal(leader, mode):
    """The error with which a session of this mode is refused."""
    with pytest.raises(BaseExceptionGroup) as e:
        async with filesystem(leader, seed=2, mode=mode):
            pytest.fail("two writers")
    (cause,) = leaves(e.value)
    assert isinstance(cause, InUse)
    return str(cause)


async def test_an_exclusive_session_writes_and_holds_the_write_lease():
    leader = new_leader()
    leader.delegates = True
    async with filesystem(leader, seed=1, delegate=True, mode="rwx") as fs:
        with trio.fail_after(30):
            for i in range(1000):
                await fs.mkdir(ROOT_INO, b"d%d" % i, 0o755)
                if fs.session.rights().writable:
                    break
                await trio.sleep(0.1)
        assert fs.session.rights().writable
        assert not fs.read_only
        assert fs.session.statistics()["delegation"]


@pytest.mark.parametrize(("there", "asked"), [("rwx", "rw"), ("rwx", "rwx"), ("rw", "rwx")])
async def test_a_client_excluded_by_a_live_session_is_refused_promptly(there, asked):
    leader = new_leader()
    async with filesystem(leader, seed=1, mode=there):
        start = trio.current_time()
        assert "has the volume" in await refusal(leader, asked)
        assert ALIVE_MARGIN < trio.current_time() - start < ALIVE_MARGIN + 1


async def test_readers_are_admitted():
    leader = new_leader()
    async with filesystem(leader, seed=1, mode="rwx") as fs:
        await fs.mkdir(ROOT_INO, b"d", 0o755)
        async with filesystem(leader, seed=2, mode="ro") as reader:
            assert await names(reader, ROOT_INO) == [b"d"]


@pytest.mark.parametrize("ago", [None, 3.0])
async def test_a_session_that_may_be_dead_is_waited_for(ago):
    leader = new_leader()
    dead = Session(leader.client(seed=1), VOLUME, mode="rwx")
    async with trio.open_nursery() as nursery:
        await nursery.start(dead.run)
        nursery.cancel_scope.cancel()
    start = trio.current_time()

    async def age():  # the leader reports how long the session was silent, and finally closes it
        while trio.current_time() < start + 10:
            leader.heard_ago = None if ago is None else ago + trio.current_time() - start
            await trio.sleep(0.01)
        leader.fence(VOLUME, dead.sid)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(age)
        async with filesystem(leader, seed=2, mode="rwx"):
            assert 10 <= trio.current_time() - start < 11


async def test_waiting_for_a_dead_session_times_out():
    leader = new_leader()
    leader.heard_ago = None
    async with filesystem(leader, seed=1, mode="rwx"):
        start = trio.current_time()
        await refusal(leader, "rw")
        assert DEADLINE < trio.current_time() - start < DEADLINE + 2


async def test_the_last_error_of_an_ended_exclusive_mount_is_an_eviction():
    """That error gives the mount process its exit status 77."""
    leader = new_leader()
    async with filesystem(leader, seed=1, mode="rwx", flush=False) as fs:
        leader.fence(VOLUME, fs.session.sid)
        await trio.sleep(1)
        for step in (LastCommitter(fs, daemons=tuple).finish(), fs.shut_down()):
            with pytest.raises(FsError) as caught:
                await step
            assert eviction_behind(caught.value)


async def test_a_lost_exclusive_session_is_not_replaced():
    leader = new_leader()
    async with filesystem(leader, seed=1, mode="rwx", flush=False) as fs:
        await fs.mkdir(ROOT_INO, b"d", 0o755)
        reported = []
        fs.session.on_fenced(lambda held, lost: reported.append((held, lost)))
        leader.fence(VOLUME, fs.session.sid)
        await trio.sleep(1)
        assert reported == [(True, set())]  # nothing of before may be committed any more
        for operation in (fs.getattr(ROOT_INO), fs.mkdir(ROOT_INO, b"e", 0o755)):
            with trio.fail_after(0.1), pytest.raises(FsError, match="mount again") as e:
                await operation
            assert e.value.errno == errno.EIO
        await trio.sleep(5)
        assert leader.calls["vol.open"] == 1
        assert leader.volumes[VOLUME].sessions == {}


async def test_a_waiter_for_updates_is_woken_when_the_session_ends(monkeypatch):
    leader = new_leader()
    async with filesystem(leader, seed=1, mode="rwx", flush=False) as fs:

        async def cut(_received):
            """Queue more entries than a reply holds, so the view lags until a watch fetches the
            rest.
            """

        monkeypatch.setattr(fs.session._follower, "absorb", cut)
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fs.mkdir, ROOT_INO, b"d", 0o755)
                await trio.sleep(1)
                assert len(nursery.child_tasks) == 1
                leader.fence(VOLUME, fs.session.sid)


async def test_a_session_that_has_used_its_inode_numbers_gets_more():
    leader = new_leader()
    async with filesystem(leader, seed=1, mode="rwx") as fs:
        fs.session._state.inodes_allocated = (1 << COUNTER_BITS) - 1
        created = await fs.mkdir(ROOT_INO, b"d", 0o755)
        assert created.ino >> COUNTER_BITS != fs.session.sid
        assert not fs.session.over
