"""The leader's lock service on three real metadata nodes.

In the leader's table, the owner of a lock and the ticket of a waiter are (session, number).
"""

import contextlib
import errno
from functools import partial

import pytest
import trio
import trio.lowlevel

from dfs.errors import Busy, DeadlineExceeded, DfsError, Fenced, InvalidArgument, NoQuorum, NotHome
from dfs.metadata.leader.locking.lock_table import LeaderLockTable
from dfs.metadata.leader.sessions import SessionRecord
from dfs.metadata.leader.term import LeaderTerm
from dfs.volume import entries
from dfs.volume.grants.lock_requests import (
    DONE,
    FREE,
    HAVE,
    LEAVE,
    OTHER_SESSION,
    QUEUED,
    TAKE,
    TEST,
    WAIT,
)
from dfs.volume.grants.locks import END, EXCLUSIVE, SHARED, LockTarget, RangeLock
from dfs.wire.methods import lock_rpc
from tests.support.protocol import vol
from tests.support.protocol.changes import put, txn
from tests.support.protocol.vol import VOLUME, LockAsk, LockConflict, ScriptClient
from tests.unit.metadata.leader.routed_cluster import cluster


class Client:
    """A session that locks one file, or does not know of locks."""

    def __init__(self, cluster, name, *, tells=True):
        self.raw = ScriptClient(cluster, name)
        self.name = name
        self.tells = tells
        self.no = self.ticket = 0

    async def open(self):
        kind = entries.REPORTS_LOCKS if self.tells else entries.REPORTS_GC_CYCLE
        nonce = (kind + self.name.encode()).ljust(16, b".")
        self.sid, self.seq, *_ = await self.raw.send(vol.open_session("rw", nonce, name=self.name))
        return self

    def asked(self, what, kind=EXCLUSIVE, owner=1, start=0, end=END):
        self.ticket += 1
        return LockAsk(
            what, self.ticket, ino=5, flock=False, owner=owner, kind=kind, start=start, end=end
        )

    async def send(self, *asks, whole=False, again=False):
        """Send a lock request. With `whole`, it reports all locks of the session."""
        self.no += not again
        request = partial(vol.lock, self.sid, *asks, no=self.no, have=self.seq)
        reply = await self.raw.send(request(whole=int(whole)))
        if whole and reply.outcomes is None:
            reply = await self.raw.send(request(whole=reply.loan))
        return reply

    async def one(self, what, *args, **kw):
        """The outcome of one ask, or None if the leader first needs a report."""
        outcomes, *_ = await self.send(self.asked(what, *args, **kw))
        return outcomes and outcomes[0]

    async def granted(self, *tickets, wait=0.5):
        request = vol.request(
            lock_rpc.GRANTED, sid=self.sid, have=self.seq, tickets=tickets, wait=wait
        )
        return await self.raw.send(request)

    async def watch(self):
        return await self.raw.send(vol.watch(self.sid, have=self.seq, wait=0.5))

    async def live(self):
        """Follow the volume, and report the locks on request."""
        while True:
            reply = await self.watch()
            self.seq = reply.seq
            if reply.lease.wanted:
                await self.send(whole=True)
            await trio.sleep(0.1)


async def three(c):
    return [await Client(c, name).open() for name in "abc"]


async def test_a_lock_excludes_others_until_it_is_released():
    async with cluster() as c:
        a, b, _ = await three(c)
        assert await a.one(TAKE, start=10, end=19) == DONE
        assert await b.one(TAKE, start=0, end=9) == DONE
        assert await b.one(TAKE, SHARED, start=15) == errno.EAGAIN
        assert await b.one(TEST, start=15) == LockConflict(10, 19, EXCLUSIVE, OTHER_SESSION)
        assert await a.one(TEST, owner=2) == LockConflict(0, 9, EXCLUSIVE, OTHER_SESSION)
        assert await b.one(WAIT) == QUEUED
        ticket = b.ticket
        assert (await b.granted(ticket, wait=0.1)).decided == ()
        await a.one(FREE)
        assert (await b.granted(ticket)).decided == ((ticket, True),)
        assert await a.one(WAIT) == QUEUED
        assert await a.one(LEAVE) == errno.ENOENT


async def test_a_lock_reply_includes_earlier_commits():
    async with cluster() as c:
        a, b, _ = await three(c)
        await a.one(TAKE)
        assert await b.one(WAIT) == QUEUED
        have, ticket = b.seq, b.ticket
        seq = (await a.raw.send(vol.commit(a.sid, txn(put(7)), no=1, base=a.seq))).seq
        await a.one(FREE)
        found, at, news, _ = await b.granted(ticket)
        assert found == ((ticket, True),)
        assert at == seq
        assert [n for n, _ in news] == list(range(have + 1, seq + 1))


async def test_a_request_that_would_deadlock_is_refused():
    async with cluster() as c:
        a, b, _ = await three(c)
        await a.one(TAKE, start=0, end=0)
        await b.one(TAKE, start=1, end=1)
        assert await a.one(WAIT, start=1, end=1) == QUEUED
        assert await b.one(WAIT, start=0, end=0) == errno.EDEADLK


async def test_a_repeated_request_is_applied_once():
    async with cluster() as c:
        a, b, _ = await three(c)
        asked = a.asked(TAKE)
        assert (await a.send(asked)).outcomes == (DONE,)
        assert (await a.send(asked, again=True)).outcomes == (DONE,)
        await a.one(FREE)
        a.no -= 1
        with pytest.raises(InvalidArgument):
            await a.send(asked, again=True)
        assert await b.one(TAKE) == DONE


async def test_a_new_leader_grants_nothing_until_all_sessions_have_reported():
    async with cluster() as c:
        a, b, idle = await three(c)
        old = await Client(c, "old", tells=False).open()
        assert await a.one(TAKE) == DONE
        (owner,) = c.owners(VOLUME)
        c.nodes[owner].crash()
        assert await b.one(TAKE, start=0, end=5) is None  # this session must report too
        outcomes, *_ = await b.send(whole=True)
        assert outcomes == ()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(idle.live)
            nursery.start_soon(old.live)
            with trio.move_on_after(5):
                await b.one(TAKE, start=0, end=5)
                pytest.fail("a lock was granted that another session may hold")
            assert (await a.watch()).lease.wanted
            await a.send(a.asked(HAVE), whole=True)
            b.no += 1
            assert await b.one(TAKE, start=0, end=5) == errno.EAGAIN
            await a.one(FREE)
            assert await b.one(TAKE, start=0, end=5) == DONE
            nursery.cancel_scope.cancel()


async def believe(_):
    """A mutant: the leader does not ask a majority to confirm it."""
    await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("mutant", [False, True])
async def test_a_partitioned_leader_grants_nothing(mutant, monkeypatch):
    async with cluster() as c:
        a, *_ = await three(c)
        assert await a.one(TEST) == DONE
        (owner,) = c.owners(VOLUME)
        others = [node.name for node in c.nodes.values() if node.number != owner]
        c.network.partition([[c.nodes[owner].name], others])
        if mutant:
            monkeypatch.setattr(LeaderTerm, "confirm_leadership", believe)
        request = vol.lock(a.sid, a.asked(TAKE), no=2, have=a.seq)
        if mutant:
            assert (await a.raw.send_to(owner, request, timeout=5)).outcomes == (DONE,)
        else:
            with pytest.raises((NoQuorum, NotHome, DeadlineExceeded)):
                await a.raw.send_to(owner, request, timeout=5)


async def test_a_lock_report_to_another_leader_is_ignored():
    """A retrying replica may deliver the report after the session has taken more locks."""
    async with cluster() as c:
        a, b, _ = await three(c)
        table_number = (await a.raw.send(vol.lock(a.sid, no=1, have=a.seq, whole=1))).loan
        reply = await a.raw.send(vol.lock(a.sid, no=1, have=a.seq, whole=table_number))
        assert reply.outcomes == ()
        a.no = 1
        assert await a.one(TAKE) == DONE
        (owner,) = c.owners(VOLUME)
        c.nodes[owner].crash()
        reply = await a.raw.send(vol.lock(a.sid, no=1, have=a.seq, whole=table_number))
        assert reply.outcomes is None
        await b.send(whole=True)
        with trio.move_on_after(3):
            await b.one(TAKE)
            pytest.fail("a lock was granted that another session holds")


@pytest.mark.parametrize("taken_over", [False, True])
async def test_locks_of_dead_clients_are_released_when_their_sessions_end(taken_over):
    async with cluster() as c:
        a, b, idle = await three(c)
        assert await a.one(TAKE) == DONE
        if taken_over:
            (owner,) = c.owners(VOLUME)
            c.nodes[owner].crash()
        start = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(idle.live)
            outcome = None
            while outcome != DONE:
                with contextlib.suppress(Busy):
                    outcomes, *_ = await b.send(b.asked(TAKE))
                    outcome = outcomes and outcomes[0]
                    if outcomes is None:
                        await b.send(whole=True)
                await trio.sleep(0.2)
            nursery.cancel_scope.cancel()
        assert 14 < trio.current_time() - start < 20
        with pytest.raises(Fenced):
            await a.watch()


async def test_a_waiter_gets_the_lock_when_a_successor_reports_no_locks():
    async with cluster() as c, trio.open_nursery() as nursery:
        a, b, _ = await three(c)
        await a.one(TAKE)
        assert await b.one(WAIT) == QUEUED
        successor = Client(c, "successor")
        nonce = entries.REPORTS_LOCKS.ljust(16, b"h")
        before = (entries.REPORTS_LOCKS + b"a").ljust(16, b".")
        request = vol.succeed("rw", nonce, name="successor", before=(before,))
        successor.sid, successor.seq, *_ = await successor.raw.send(request)
        nursery.start_soon(successor.live)
        with trio.fail_after(5):
            while not (found := (await b.granted(b.ticket)).decided):
                pass
        assert found == ((b.ticket, True),)
        nursery.cancel_scope.cancel()


async def test_a_lone_session_grants_locks_locally_until_others_open():
    async with cluster() as c:
        a = await Client(c, "a").open()
        assert (await a.raw.send(vol.request_lease(a.sid))).epoch == 1
        outcomes, epoch, *_ = await a.send(a.asked(TAKE))
        assert (outcomes, epoch) == ((DONE,), 1)
        async with trio.open_nursery() as nursery:

            async def come():
                b = await Client(c, "b").open()
                assert await b.one(TAKE) == errno.EAGAIN
                nursery.cancel_scope.cancel()

            nursery.start_soon(come)
            await trio.sleep(1)
            assert (await a.watch()).lease.wanted
            await a.raw.send(vol.return_lease(a.sid, epoch=1))
            await trio.sleep(1)
            assert (await a.watch()).lease.wanted  # now it is about the locks
            await a.send(a.asked(HAVE), whole=True)
            await trio.sleep_forever()


async def test_invalid_lock_requests_are_refused():
    async with cluster() as c:
        a, *_ = await three(c)
        good = a.asked(TAKE)
        for wrong in (
            good._replace(what=HAVE),
            good._replace(what=6),
            good._replace(ino=b"5"),
            good._replace(flock=1),
            good._replace(kind=2),
            good._replace(start=-1),
            good._replace(start=END + 1),
            good._replace(end=-1),
        ):
            with pytest.raises(DfsError) as caught:
                await a.send(wrong)
            assert isinstance(caught.value, InvalidArgument)
        twice = a.asked(HAVE, start=0, end=9), a.asked(HAVE, SHARED, start=9, end=9)
        with pytest.raises(InvalidArgument):
            await a.send(*twice, whole=True)


def test_no_lock_report_is_awaited_from_an_exclusive_session():
    """Waiting for its report could close the session, and with it the mount of a database."""
    nonce = entries.REPORTS_LOCKS.ljust(16)
    assert [SessionRecord(1, mode, nonce, "").reports_locks for mode in ("rw", "ro", "rwx")] == [
        1,
        1,
        0,
    ]


def test_a_successor_inherits_locks_until_it_reports_its_own():
    """No other session gets the locks meanwhile; a successor that reports none has none."""
    place = LockTarget(ino=5, flock=False)
    lock = RangeLock(start=0, end=9, kind=EXCLUSIVE, owner=(1, 77))
    for reports in (True, False):
        locks = LeaderLockTable(())
        locks.table.take(place, lock)
        locks.table.wait((2, 1), place, RangeLock(start=3, end=3, kind=SHARED, owner=(2, 1)))
        locks.succeed(1, successor=3, tells=reports)
        assert locks.has_reported(3) != reports
        assert locks.table.decided == ({} if reports else {(2, 1): True})
        if reports:
            assert [*locks.table.at(place)] == [lock._replace(owner=(3, 77))]
            locks.report(sid=3, no=1, asks=())
            assert locks.table.decided == {(2, 1): True}


def test_the_successor_of_two_sessions_inherits_the_locks_of_both():
    """A process that was killed before its first report leaves a session without locks."""
    place = LockTarget(ino=5, flock=False)
    lock = RangeLock(start=0, end=9, kind=EXCLUSIVE, owner=(1, 77))
    locks = LeaderLockTable(())
    locks.table.take(place, lock)
    locks.table.wait((9, 1), place, RangeLock(start=3, end=3, kind=SHARED, owner=(9, 1)))
    for old in (1, 2):
        locks.succeed(old, successor=3, tells=True)
    assert [*locks.table.at(place)] == [lock._replace(owner=(3, 77))]
    assert not locks.table.decided


def test_inherited_locks_end_with_a_successor_that_never_reported():
    place = LockTarget(ino=5, flock=False)
    wanted = RangeLock(start=3, end=3, kind=SHARED, owner=(9, 1))
    locks = LeaderLockTable(())
    locks.table.take(place, RangeLock(start=0, end=9, kind=EXCLUSIVE, owner=(1, 77)))
    locks.table.wait((9, 1), place, wanted)
    locks.succeed(1, successor=2, tells=True)
    locks.retain({9})
    assert [*locks.table.at(place)] == [wanted]
    assert locks.unreported(9) == ()
