"""The leader's lock service on three real metadata nodes."""

import contextlib
import errno
from random import Random

import pytest
import trio
import trio.lowlevel

from dfs.base.clock import SystemClock
from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DfsError,
    Fenced,
    InvalidArgument,
    NoQuorum,
    NotHome,
)
from dfs.metadata.leader.lock_table import LeaderLockTable
from dfs.metadata.leader.sessions import SessionRecord
from dfs.metadata.leader.term import LeaderTerm
from dfs.testing.clusters.metadata_cluster import MetadataCluster, RawVolumeClient
from dfs.testing.simulator.network import SimNetwork
from dfs.volume import entries
from dfs.volume.effects import PUT
from dfs.volume.items import DIR, Inode, inode_key
from dfs.volume.lock_requests import (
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
from dfs.volume.locks import END, EXCLUSIVE, SHARED, LockTarget, RangeLock

VOLUME = b"v" * 16


@contextlib.asynccontextmanager
async def cluster():
    network = SimNetwork(Random(1), SystemClock())
    async with network, trio.open_nursery() as nursery:
        made = MetadataCluster(1, network, nursery)
        await made.start()
        await made.create(VOLUME)
        yield made
        nursery.cancel_scope.cancel()


class Client:
    """A session that locks one file, or does not know of locks."""

    def __init__(self, cluster, name, *, tells=True):
        self.raw = RawVolumeClient(cluster, name)
        self.name = name
        self.tells = tells
        self.no = self.ticket = 0

    async def open(self):
        kind = entries.REPORTS_LOCKS if self.tells else entries.REPORTS_GC_CYCLE
        nonce = (kind + self.name.encode()).ljust(16, b".")
        self.sid, self.seq, *_ = await self.raw.ask("vol.open", VOLUME, "rw", nonce, self.name)
        return self

    def asked(self, what, kind=EXCLUSIVE, owner=1, start=0, end=END):
        self.ticket += 1
        return (what, self.ticket, 5, False, owner, kind, start, end)

    async def send(self, *asks, whole=False, again=False):
        self.no += not again
        args = VOLUME, self.sid, self.no, self.seq
        answer = await self.raw.ask("vol.lock", *args, int(whole), asks)
        if whole and answer[0] is None:
            answer = await self.raw.ask("vol.lock", *args, answer[1], asks)
        return answer

    async def one(self, what, *args, **kw):
        outcomes, *_ = await self.send(self.asked(what, *args, **kw))
        return outcomes and outcomes[0]

    async def granted(self, *tickets, wait=0.5):
        args = (self.sid, self.seq, tickets, wait)
        return await self.raw.ask("vol.granted", VOLUME, *args)

    async def watch(self):
        return (await self.raw.ask("vol.watch", VOLUME, self.sid, self.seq, 0.5))[-1]

    async def live(self):
        """Follow the volume, and report the locks on request."""
        while True:
            self.seq, *_, (_, _, wanted) = await self.raw.ask(
                "vol.watch", VOLUME, self.sid, self.seq, 0.5
            )
            if wanted:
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
        assert await b.one(TEST, start=15) == (10, 19, EXCLUSIVE, OTHER_SESSION)
        assert await a.one(TEST, owner=2) == (0, 9, EXCLUSIVE, OTHER_SESSION)
        assert await b.one(WAIT) == QUEUED
        ticket = b.ticket
        assert (await b.granted(ticket, wait=0.1))[0] == ()
        await a.one(FREE)
        assert (await b.granted(ticket))[0] == ((ticket, True),)
        assert await a.one(WAIT) == QUEUED
        assert await a.one(LEAVE) == errno.ENOENT


async def test_a_lock_reply_includes_earlier_commits():
    async with cluster() as c:
        a, b, _ = await three(c)
        await a.one(TAKE)
        assert await b.one(WAIT) == QUEUED
        have, ticket = b.seq, b.ticket
        effect = (PUT, inode_key(7), Inode(DIR, 0).encode())
        args = (a.sid, 1, a.seq, a.seq, (((), (), (effect,)),), 0)
        _, seq, *_ = await a.raw.ask("vol.commit", VOLUME, *args)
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
        assert (await a.send(asked))[0] == (DONE,)
        assert (await a.send(asked, again=True))[0] == (DONE,)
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
            assert (await a.watch())[2]
            await a.send(a.asked(HAVE), whole=True)
            b.no += 1
            assert await b.one(TAKE, start=0, end=5) == errno.EAGAIN
            await a.one(FREE)
            assert await b.one(TAKE, start=0, end=5) == DONE
            nursery.cancel_scope.cancel()


async def believe(_):
    """Take the lock locally, without a request."""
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
        args = (VOLUME, a.sid, 2, a.seq, 0, (a.asked(TAKE),))
        if mutant:
            assert (await a.raw.call(owner, "vol.lock", *args, timeout=5))[0] == (DONE,)
        else:
            with pytest.raises((NoQuorum, NotHome, DeadlineExceeded)):
                await a.raw.call(owner, "vol.lock", *args, timeout=5)


async def test_a_lock_report_to_another_leader_is_ignored():
    """A retrying replica may deliver the report after the session has taken more locks."""
    async with cluster() as c:
        a, b, _ = await three(c)
        book = (await a.raw.ask("vol.lock", VOLUME, a.sid, 1, a.seq, 1, ()))[1]
        assert (await a.raw.ask("vol.lock", VOLUME, a.sid, 1, a.seq, book, ()))[0] == ()
        a.no = 1
        assert await a.one(TAKE) == DONE
        (owner,) = c.owners(VOLUME)
        c.nodes[owner].crash()
        assert (await a.raw.ask("vol.lock", VOLUME, a.sid, 1, a.seq, book, ()))[0] is None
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
        args = VOLUME, "rw", nonce, "successor", (before,)
        successor.sid, successor.seq, *_ = await successor.raw.ask("vol.succeed", *args)
        nursery.start_soon(successor.live)
        with trio.fail_after(5):
            while not (found := (await b.granted(b.ticket))[0]):
                pass
        assert found == ((b.ticket, True),)
        nursery.cancel_scope.cancel()


async def test_a_lone_session_grants_locks_locally_until_others_open():
    async with cluster() as c:
        a = await Client(c, "a").open()
        assert (await a.raw.ask("vol.delegate", VOLUME, a.sid))[0] == 1
        outcomes, epoch, *_ = await a.send(a.asked(TAKE))
        assert (outcomes, epoch) == ((DONE,), 1)
        async with trio.open_nursery() as nursery:

            async def come():
                b = await Client(c, "b").open()
                assert await b.one(TAKE) == errno.EAGAIN
                nursery.cancel_scope.cancel()

            nursery.start_soon(come)
            await trio.sleep(1)
            assert (await a.watch())[2]
            await a.raw.ask("vol.return", VOLUME, a.sid, 1)
            await trio.sleep(1)
            assert (await a.watch())[2]  # now it is about the locks
            await a.send(a.asked(HAVE), whole=True)
            await trio.sleep_forever()


async def test_invalid_lock_requests_are_refused():
    async with cluster() as c:
        a, *_ = await three(c)
        good = a.asked(TAKE)
        for i, wrong in [(0, 0), (0, 6), (2, b"5"), (3, 1), (5, 2), (6, -1), (6, END + 1), (7, -1)]:
            with pytest.raises(DfsError) as caught:
                await a.send((*good[:i], wrong, *good[i + 1 :]))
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
    place, lock = LockTarget(5, False), RangeLock(0, 9, EXCLUSIVE, (1, 77))
    for reports in (True, False):
        book = LeaderLockTable(())
        book.table.take(place, lock)
        book.table.wait((2, 1), place, RangeLock(3, 3, SHARED, (2, 1)))
        book.succeed(1, 3, tells=reports)
        assert book.has_reported(3) != reports
        assert book.table.decided == ({} if reports else {(2, 1): True})
        if reports:
            assert [*book.table.at(place)] == [lock._replace(owner=(3, 77))]
            book.report(3, 1, ())
            assert book.table.decided == {(2, 1): True}


def test_the_successor_of_two_sessions_inherits_the_locks_of_both():
    """A process that was killed before its first report leaves a session without locks."""
    place, lock = LockTarget(5, False), RangeLock(0, 9, EXCLUSIVE, (1, 77))
    book = LeaderLockTable(())
    book.table.take(place, lock)
    book.table.wait((9, 1), place, RangeLock(3, 3, SHARED, (9, 1)))
    for old in (1, 2):
        book.succeed(old, 3, tells=True)
    assert [*book.table.at(place)] == [lock._replace(owner=(3, 77))]
    assert not book.table.decided


def test_inherited_locks_end_with_a_successor_that_never_reported():
    place, wanted = LockTarget(5, False), RangeLock(3, 3, SHARED, (9, 1))
    locks = LeaderLockTable(())
    locks.table.take(place, RangeLock(0, 9, EXCLUSIVE, (1, 77)))
    locks.table.wait((9, 1), place, wanted)
    locks.succeed(1, 2, tells=True)
    locks.retain({9})
    assert [*locks.table.at(place)] == [wanted]
    assert locks.unreported(9) == ()
