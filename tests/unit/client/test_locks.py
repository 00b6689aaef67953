"""Locks of a client's open files: among its programs, and what they promise about data."""

import errno

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.client.session.locking.local_locks import LocalLocks, PendingLockRequest
from dfs.client.session.locking.lock_client import LockMode
from dfs.errors import FsError
from dfs.volume.grants.lock_requests import DONE, FREE, QUEUED, TAKE, WAIT, make_request
from dfs.volume.grants.locks import EXCLUSIVE, LockTarget, RangeLock
from dfs.wire.methods import lock_rpc
from tests.support.protocol.vol import LockAsk
from tests.unit.client.support import filesystem, new_leader


def lock_reply(outcomes, *, seq, lease_epoch=0):
    """A `lease_epoch` above 0 grants the write lease, whose holder may handle locks locally."""
    return lock_rpc.LockReply(outcomes, lease_epoch, seq, entries=(), leader=1)


def granted_reply(tickets, *, seq):
    decided = tuple((ticket, True) for ticket in tickets)
    return lock_rpc.GrantedReply(decided, seq, entries=(), leader=1)


async def opened(fs, name=b"file"):
    _, handle = await fs.create(ROOT_INO, name, 0o644, exclusive=False)
    return handle


async def refused(number, work):
    with pytest.raises(FsError) as caught:
        await work
    assert caught.value.errno == number


async def test_an_exclusive_client_locks_without_requests():
    leader = new_leader()
    async with filesystem(leader, mode="rwx") as fs:
        one, two = await opened(fs), await opened(fs)
        await fs.lock(one, LockSpec(owner=1))
        await refused(errno.EAGAIN, fs.lock(two, LockSpec(owner=2), wait=False))
        assert "vol.lock" not in leader.calls
        await fs.release(one)
        await fs.release(two)


async def test_locks_are_local_if_the_leader_does_not_support_them():
    """This is the behaviour of releases without cluster-wide locks."""
    async with filesystem(new_leader()) as fs:
        one, two = await opened(fs), await opened(fs)
        await fs.lock(one, LockSpec(owner=1, start=0, end=9))
        await refused(errno.EAGAIN, fs.lock(two, LockSpec(owner=2), wait=False))
        found = await fs.find_lock(two, LockSpec(owner=2), shared=True)
        _session, owner = found.owner
        assert (found.start, found.end, owner) == (0, 9, 1)
        await fs.lock(two, LockSpec(owner=2, flock=True))  # the other kind of lock
        with trio.move_on_after(5) as scope:
            await fs.lock(two, LockSpec(owner=2))
        assert scope.cancelled_caught
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fs.lock, two, LockSpec(owner=2))
            await trio.sleep(1)
            await fs.unlock(one, LockSpec(owner=1))
        await refused(errno.EAGAIN, fs.lock(one, LockSpec(owner=1), wait=False))
        await fs.release(two)  # ends what was locked through it
        await fs.lock(one, LockSpec(owner=1), wait=False)
        await fs.flush(one, owner=1)  # as does a process that closes the file
        assert await fs.find_lock(one, LockSpec(owner=2)) is None
        await refused(errno.EINVAL, fs.lock(one, LockSpec(owner=1, start=5, end=4)))
        await fs.release(one)


async def test_a_local_waiter_is_served_by_an_unlock_recorded_earlier():
    """This happens while the write lease of the client has expired."""
    here = LocalLocks()
    place = LockTarget(ino=1, flock=False)
    session = 0
    first = RangeLock(start=0, end=9, kind=EXCLUSIVE, owner=(session, 1))
    second = RangeLock(start=0, end=9, kind=EXCLUSIVE, owner=(session, 2))
    here.submit(PendingLockRequest(make_request(TAKE, ticket=1, place=place, lock=first)))
    waiting = PendingLockRequest(make_request(WAIT, ticket=2, place=place, lock=second))
    here.submit(waiting)
    here.table.drop(place, first)
    here.submit(PendingLockRequest(make_request(FREE, ticket=3, place=place, lock=first)))
    assert waiting.outcome == DONE


async def test_a_grant_that_arrives_while_the_locks_are_being_resent_is_ignored():
    """The leader forgets the grant, because the resent state does not include it."""
    async with filesystem(new_leader()) as fs:
        handle = await opened(fs)
        locks = fs.session.locks
        router = fs.session._state.router
        resending = trio.Event()
        resend_answered = trio.Event()
        real_ask = router.ask

        async def ask(method, request, **kw):
            if method is lock_rpc.GRANTED:
                await trio.sleep(0.1)
                tickets = request.tickets if resending.is_set() else ()
                return granted_reply(tickets, seq=request.have)
            if method is not lock_rpc.LOCK:
                return await real_ask(method, request, **kw)
            if request.whole:
                resending.set()
                await resend_answered.wait()
                return lock_reply(outcomes=(), seq=request.have)
            outcome = DONE if resend_answered.is_set() else QUEUED
            return lock_reply((outcome,) * len(request.asks), seq=request.have)

        router.ask = ask
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fs.lock, handle, LockSpec(owner=1))
            await trio.sleep(1)
            locks._report_now()  # as by a watch
            await trio.sleep(2)
            assert resending.is_set()
            assert not locks.holds(
                LockTarget(fs.handles.file(handle).file.ino, flock=False), owner=1
            )
            resend_answered.set()
        assert locks.holds(LockTarget(fs.handles.file(handle).file.ino, flock=False), owner=1)
        router.ask = real_ask


async def test_the_lock_table_is_not_local_while_a_grant_is_undelivered():
    """Otherwise another local program would get the same lock."""
    async with filesystem(new_leader()) as fs:
        one, two = await opened(fs), await opened(fs, b"other")
        locks = fs.session.locks
        router = fs.session._state.router
        real_ask = router.ask

        async def ask(method, request, **kw):
            if method is lock_rpc.GRANTED:
                await trio.sleep(0.4)
                return granted_reply(tickets=(), seq=request.have)
            if method is not lock_rpc.LOCK:
                return await real_ask(method, request, **kw)
            asks = [LockAsk(*fields) for fields in request.asks]
            if any(each.ino == fs.handles.file(one).file.ino for each in asks):
                return lock_reply((QUEUED,) * len(asks), seq=0)
            return lock_reply((DONE,) * len(asks), seq=0, lease_epoch=9)

        router.ask = ask
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fs.lock, one, LockSpec(owner=1))
            await trio.sleep(1)
            await fs.lock(two, LockSpec(owner=2))
            assert locks._mode is LockMode.REMOTE
            nursery.cancel_scope.cancel()
        router.ask = real_ask


async def test_writes_are_committed_before_the_lock_is_released():
    async with filesystem(new_leader()) as fs:
        handle = await opened(fs)
        file = fs.handles.file(handle).file
        for give_up in (
            lambda: fs.unlock(handle, LockSpec(owner=1)),
            lambda: fs.lock(handle, LockSpec(owner=1), shared=True),
            lambda: fs.release(handle),
        ):
            await fs.lock(handle, LockSpec(owner=1))
            await fs.write(handle, 0, b"x")
            assert file.buffer
            await give_up()
            assert not file.buffer


async def test_writes_that_fail_to_commit_at_unlock_are_not_committed_later():
    leader = new_leader()
    async with filesystem(leader) as fs:
        handle, other = await opened(fs), await opened(fs)
        await fs.lock(handle, LockSpec(owner=1, start=0, end=9))
        await fs.lock(other, LockSpec(owner=2, start=10, end=19))
        await fs.write(handle, 0, b"x" * 10_000)
        leader.chunks.full = True
        await refused(errno.ENOSPC, fs.unlock(handle, LockSpec(owner=1)))
        leader.chunks.full = False
        await refused(errno.ENOSPC, fs.unlock(other, LockSpec(owner=2)))  # it may have written, too
        await refused(errno.ENOSPC, fs.fsync(handle))
        await fs.fsync(handle)
        assert (await fs.getattr(fs.handles.file(handle).file.ino)).size == 0
        await fs.release(handle)
        await fs.release(other)


async def test_a_local_downgrade_admits_waiters_and_too_many_locks_are_refused(monkeypatch):
    async with filesystem(new_leader(), mode="rwx") as fs:
        one, two = await opened(fs), await opened(fs)
        await fs.lock(one, LockSpec(owner=1))
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lambda: fs.lock(two, LockSpec(owner=2), shared=True))
                await trio.sleep(1)
                await fs.lock(one, LockSpec(owner=1), shared=True)
        monkeypatch.setattr("dfs.volume.grants.locks.MAX_LOCKS", 2)
        await refused(errno.ENOLCK, fs.lock(two, LockSpec(owner=3), shared=True))


async def test_the_late_release_of_a_handle_leaves_the_lock_of_its_reused_owner():
    async with filesystem(new_leader()) as fs:
        old, new, rival = [await opened(fs) for _ in range(3)]
        spec = LockSpec(owner=1, flock=True)
        await fs.lock(old, spec)
        await fs.write(old, 0, bytes(1 << 20))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fs.lock, new, spec)
            await trio.lowlevel.checkpoint()
            await trio.lowlevel.checkpoint()
            await fs.release(old)
        await refused(errno.EAGAIN, fs.lock(rival, LockSpec(owner=2, flock=True), wait=False))
