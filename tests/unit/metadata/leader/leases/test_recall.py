"""The timing of grants, recalls and revocations of the write lease, on three metadata nodes."""

import contextlib
from types import SimpleNamespace

import pytest
import trio

from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DfsError,
    DiskFull,
    Fenced,
    InvalidArgument,
    NoQuorum,
    NotHome,
)
from dfs.metadata.journal.host import JournalHandle
from dfs.metadata.leader import service, term
from dfs.metadata.leader.commit.requests import Close, RevokeLease
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.leases import write_lease
from dfs.metadata.leader.term import LeaderTerm
from dfs.metadata.leader.view.tail import kind_of
from dfs.testing.clusters.metadata_cluster import nonce
from dfs.volume import entries
from dfs.volume.items import inode_key
from dfs.wire.methods import lease_rpc
from dfs.wire.methods.lease_rpc import DelegateReply
from dfs.wire.volume_fields import SeqReply
from tests.support.plugins.pinned import violates
from tests.support.protocol import vol
from tests.support.protocol.changes import lease_granted, lease_returned, lease_revoked, put, txn
from tests.support.protocol.vol import VOLUME, held_by, no_lease, recalled_from
from tests.unit.metadata.leader.lease_client import Client, cluster, replicas_of
from tests.unit.metadata.leader.routed_cluster import settle_format


async def two(c):
    return await Client(c, "a").open(), await Client(c, "b").open()


async def persist(client, request):
    """Retry until there is a reply; return the reply or `Fenced`, and the elapsed seconds."""
    start = trio.current_time()
    while True:
        try:
            return await client.ask(request), trio.current_time() - start
        except Fenced as e:
            return e, trio.current_time() - start
        except Busy, DfsError:
            await trio.sleep(0.05)


async def delegations(c):
    held = max(
        (n.node.journals.get(VOLUME) for n in c.nodes.values() if n.up), key=lambda j: j.chosen
    )
    found = [entries.decode(data) for _, data in held.entries(held.base, 1 << 30)]
    return [e.body for e in found if e.kind == entries.DELEGATION]


async def test_the_only_session_gets_the_lease_at_once():
    async with cluster() as c:
        await settle_format(c)
        a = await Client(c, "a").open()
        leader = replicas_of(c)[0]
        grant = await a.ask(vol.request_lease(a.sid))
        assert grant == DelegateReply(epoch=1, seq=a.seq + 1, wait=0.0, leader=leader)
        assert await a.ask(vol.request_lease(a.sid)) == grant
        assert (await a.watch()).lease == held_by(a.sid, epoch=1)

        a.seq = grant.seq
        reply = await a.commit(txn(put(5)), epoch=1)
        assert reply.verdicts == (True,)
        assert reply.lease == held_by(a.sid, epoch=1)

        assert await a.ask(vol.return_lease(a.sid, epoch=1)) == SeqReply(grant.seq + 2, leader)
        assert await a.ask(vol.return_lease(a.sid, epoch=1)) == SeqReply(grant.seq + 2, leader)
        assert (await a.watch(wait=0)).lease == no_lease(epoch=2)
        with pytest.raises(Fenced):
            await a.commit(txn(put(6)), epoch=1)
        assert await delegations(c) == [lease_granted(epoch=1, to=a.sid), lease_returned(epoch=2)]


async def test_ineligible_sessions_do_not_get_the_lease():
    async with cluster() as c:
        ro = await Client(c, "ro").open("ro")
        with pytest.raises(InvalidArgument, match="read-only"):
            await ro.ask(vol.request_lease(ro.sid))
        with pytest.raises(Fenced):
            await ro.ask(vol.request_lease(12345))
        for bad in (
            vol.request_lease("x"),
            vol.return_lease(1, epoch="x"),
            vol.request(lease_rpc.RETURN, sid=1),
        ):
            with pytest.raises(InvalidArgument):
                await ro.ask(bad)


async def test_others_must_be_silent_for_a_lease():
    async with cluster() as c:
        a, b = await two(c)
        await a.beat(20)  # the node has been the leader for a long time
        await b.watch(wait=0)
        epoch, _, wait, _ = await a.ask(vol.request_lease(a.sid))
        assert (epoch, round(wait)) == (0, 15)
        await trio.sleep(10)
        await b.watch(wait=0)
        _, took = await a.hold()
        assert 14.9 < took < 15.1


async def test_sessions_that_ended_do_not_count():
    async with cluster() as c:
        a, b = await two(c)
        assert not (await a.ask(vol.request_lease(a.sid))).epoch
        await b.ask(vol.close(b.sid))
        assert (await a.ask(vol.request_lease(a.sid))).epoch == 1


async def test_a_new_leader_treats_every_session_as_recently_active():
    async with cluster() as c:
        a, _ = await two(c)
        await a.beat(20)
        leader, other, _ = replicas_of(c)
        c.nodes[leader].crash()
        with contextlib.suppress(DfsError):
            await a.raw.send(vol.sync())
        at = other if other in c.owners(VOLUME) else replicas_of(c)[2]
        epoch, _, wait, _ = await a.ask(vol.request_lease(a.sid), at=at)
        assert epoch == 0
        assert 14.0 < wait <= 15.0


async def test_a_recall_wakes_the_holder_and_others_proceed_after_the_return():
    async with cluster() as c:
        a, b = await two(c)
        epoch, _ = await a.hold()
        a.seq = (await a.watch(wait=0)).seq
        got = {}

        async def holder():
            state = (await a.watch()).lease
            got["notified"], got["state"] = trio.current_time(), state
            await a.commit(txn(put(7)), epoch=epoch)
            got["seq"] = (await a.ask(vol.return_lease(a.sid, epoch=epoch))).seq

        async with trio.open_nursery() as nursery:
            nursery.start_soon(holder)
            await trio.sleep(0.1)
            start = trio.current_time()
            reply = await b.commit(txn(put(8), keys=[inode_key(9)]))
        assert got["notified"] - start < 0.05
        assert got["state"] == recalled_from(a.sid, epoch=epoch)
        assert trio.current_time() - start < 0.2
        assert reply.seq == got["seq"] + 1
        assert reply.verdicts == (True,)
        assert reply.lease == no_lease(epoch=epoch + 1)
        assert reply.entries[-1].seq == reply.seq


WAITING = {
    "commit": lambda b: b.commit(txn(put(8))),
    "read": lambda b: b.commit(txn(keys=[inode_key(8)])),
    "known": lambda b: b.commit(txn(put(9)), again=True),
    "open": lambda b: b.ask(vol.open_session("ro", nonce("c"), name="c")),
    "sync": lambda b: b.ask(vol.sync()),
    "watch": lambda b: b.watch(),
}


@pytest.mark.parametrize("request_", WAITING)
async def test_a_request_that_waits_for_a_recall_fails_after_a_second(request_):
    async with cluster() as c:
        a, b = await two(c)
        await b.commit(txn(put(9)))
        await a.hold()
        start, limit = trio.current_time(), 0.5 if request_ == "watch" else 1.0
        with pytest.raises(Busy):
            await WAITING[request_](b)
        assert limit <= trio.current_time() - start < limit + 0.1
        assert (await a.watch()).lease.wanted


async def test_some_requests_do_not_recall_the_lease():
    async with cluster() as c:
        a, b = await two(c)
        await a.commit(txn(put(7)))
        await b.commit(txn(put(8)))
        await a.hold()
        assert (await a.ask(vol.open_session("rw", nonce("a"), name="a"))).sid == a.sid
        assert (await b.ask(vol.request_lease(b.sid))).epoch == 0
        with pytest.raises(Fenced):
            await b.ask(vol.watch(12345, have=0, wait=0.5))
        await b.ask(vol.close(b.sid))
        assert not (await a.watch(wait=0)).lease.wanted


async def test_a_late_request_of_a_dead_process_does_not_recall_the_lease_of_its_successor():
    async with cluster() as c:
        dead, successor = await Client(c, "dead").open(), Client(c, "successor")
        epoch, _ = await dead.hold()

        async def late_watch(delay):
            await trio.sleep(delay)
            with contextlib.suppress(Busy, Fenced):
                await dead.watch(wait=0)

        async with trio.open_nursery() as nursery:
            for n in range(40):  # Some arrive while the entry that closes the session is in flight.
                nursery.start_soon(late_watch, n * 0.001)
            reply = await successor.ask(
                vol.succeed("rw", nonce("successor"), before=(nonce("dead"),))
            )
        successor.sid = reply.sid
        successor.seq = reply.seq
        state = (await successor.watch(wait=0)).lease
        assert state == held_by(successor.sid, epoch=epoch + 1)


async def test_a_watch_without_a_lease_gets_all_entries_after_the_one_that_it_names():
    async with cluster() as c:
        await settle_format(c)
        a = await Client(c, "a").open()
        named = a.seq
        for ino in (7, 8):  # The second commit tells the leader that the session has the first.
            a.seq = (await a.commit(txn(put(ino)))).seq
        reply = await a.watch(wait=0, have=named)
        assert [entry.seq for entry in reply.entries] == [named + 1, named + 2]


async def test_a_forwarding_replica_does_not_treat_a_recall_wait_as_a_failure():
    async with cluster() as c:
        a, b = await two(c)
        epoch, _ = await a.hold()
        leader, other, _ = replicas_of(c)
        for _ in range(6):
            with pytest.raises(Busy):
                await b.commit(txn(put(8)), again=b.no > 0, at=other)
            await a.watch(wait=0)
        assert c.owners(VOLUME) == [leader]
        await a.ask(vol.return_lease(a.sid, epoch=epoch), at=other)
        assert (await b.commit(txn(put(8)), again=True, at=other)).verdicts == (True,)


async def test_an_unresponsive_holder_is_revoked_when_another_session_needs_the_lease():
    async with cluster() as c:
        a, b = await two(c)
        epoch, _ = await a.hold()
        await trio.sleep(100)
        assert len(await delegations(c)) == 1
        await a.watch(wait=0)
        await trio.sleep(5)
        answer, took = await persist(b, vol.commit(b.sid, txn(put(8)), no=1, base=b.seq))
        assert 9.9 < took < 10.3
        assert answer.verdicts == (True,)
        assert await delegations(c) == [
            lease_granted(epoch=epoch, to=a.sid),
            lease_revoked(epoch=epoch + 1, closed=a.sid),
        ]
        for request in (a.watch(), a.commit(txn(put(5)), epoch=epoch), a.commit(txn(put(5)))):
            with pytest.raises(Fenced):
                await request
        assert (await b.ask(vol.request_lease(b.sid))).wait <= 1.0  # there is no other session


@pytest.mark.full
@pytest.mark.parametrize(("commits", "limit"), [(False, 30.0), (True, 120.0)])
async def test_a_holder_that_only_sends_heartbeats_is_eventually_revoked(commits, limit):
    async with cluster() as c:
        a, b = await two(c)
        epoch, _ = await a.hold()
        start = trio.current_time()

        async def holder():
            ino = 10
            while True:
                try:
                    await a.watch(wait=0)
                    if commits:
                        ino += 1
                        await a.commit(txn(put(ino)), epoch=epoch)
                except Busy:
                    pass
                except Fenced:
                    return
                await trio.sleep(0.5)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(holder)
            answer, _ = await persist(b, vol.commit(b.sid, txn(put(8)), no=1, base=b.seq))
        assert answer.verdicts == (True,)
        assert limit <= trio.current_time() - start < limit + 2


@pytest.mark.full
@pytest.mark.parametrize("stall", [40, 130])
async def test_a_holder_gets_time_to_commit_after_the_journal_was_full(stall, monkeypatch):
    def refuse(_journal, _payload, _timeout, then):
        then(DiskFull("the log is full"))

    async with cluster() as c:
        a, b = await two(c)
        epoch, _ = await a.hold()
        with monkeypatch.context() as full:
            full.setattr(JournalHandle, "propose_with_callback", refuse)
            with pytest.raises(Busy):
                await b.ask(vol.sync())
            await a.beat(stall)
        await a.beat(2)
        assert (await a.commit(txn(put(5)), epoch=epoch)).verdicts == (True,)
        with pytest.raises(Fenced):  # It must still return the lease.
            await a.beat(write_lease.NO_PROGRESS + 2)


async def test_a_new_leader_waits_one_lease_period_before_it_revokes():
    async with cluster() as c:
        a, b = await two(c)
        await a.hold()
        await trio.sleep(30)
        leader, *others = replicas_of(c)
        c.nodes[leader].crash()
        start, seq = trio.current_time(), 0
        while not seq:
            for replica in others:
                with contextlib.suppress(DfsError):
                    seq = (await b.commit(txn(put(8)), again=b.no > 0, at=replica)).seq
        assert 15.0 < trio.current_time() - start < 22.0


async def test_closing_the_holder_ends_the_lease():
    async with cluster() as c:
        a, b = await two(c)
        await a.hold()
        await a.ask(vol.close(a.sid))
        assert (await b.commit(txn(put(8)))).lease == no_lease(epoch=2)


async def test_recalls_delay_the_next_grant():
    async with cluster() as c:
        a, b = await two(c)
        kept = []
        for _ in range(3):
            epoch, _ = await a.hold()
            with pytest.raises(Busy):
                await b.ask(vol.sync())
            await a.ask(vol.return_lease(a.sid, epoch=epoch))
            await b.ask(vol.close(b.sid))
            _, took = await a.hold()
            kept.append(round(took))
            await a.ask(vol.return_lease(a.sid, epoch=epoch + 2))
            b = await Client(c, f"b{len(kept)}").open()
        assert kept == [1, 2, 4]


class Slow:
    """Entries of some kinds are proposed only after `go`, or not at all if there is an `error`."""

    def __init__(self, monkeypatch):
        self.kinds, self.error = set(), None
        self.go, self.waits = trio.Event(), trio.Event()
        launch = JournalHandle.propose_with_callback

        async def held(journal, payload, timeout, then):
            self.waits.set()
            await self.go.wait()
            self.kinds = set()
            if self.error is not None:
                then(self.error)
            else:
                launch(journal, payload, timeout, then)

        def launched(journal, payload, timeout, then):
            if kind_of(payload) in self.kinds:
                trio.lowlevel.spawn_system_task(held, journal, payload, timeout, then)
            else:
                launch(journal, payload, timeout, then)

        monkeypatch.setattr(JournalHandle, "propose_with_callback", launched)


@pytest.mark.parametrize("request_", ["watch", "delegate"])
@pytest.mark.parametrize("revoked", [True, False])
async def test_no_heartbeat_is_answered_during_a_revocation(request_, revoked, monkeypatch):
    slow = Slow(monkeypatch)
    async with cluster() as c:
        a, b = await two(c)
        epoch, _ = await a.hold()
        await trio.sleep(20)
        slow.kinds = {entries.DELEGATION}
        slow.error = None if revoked else DiskFull("the log is full")
        with pytest.raises(Busy):
            await b.ask(vol.sync())
        await slow.waits.wait()

        async def beat():
            if request_ == "watch":
                return (await a.watch(wait=0)).lease
            grant = await a.ask(vol.request_lease(a.sid))
            return held_by(a.sid, epoch=grant.epoch)

        with pytest.raises(Busy):
            await beat()
        got = []

        async def waiting():
            try:
                got.append(await beat())
            except Fenced as e:
                got.append(e)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(waiting)
            await trio.sleep(0.2)
            slow.go.set()
        if revoked:
            assert isinstance(got[0], Fenced)
        else:
            assert (got[0].epoch, got[0].holder) == (epoch, a.sid)


@pytest.mark.parametrize("end", [RevokeLease, Close])
async def test_a_commit_in_flight_before_a_revocation_is_answered_after_it(end, monkeypatch):
    slow = Slow(monkeypatch)
    async with cluster() as c:
        a = await Client(c, "a").open()
        epoch, _ = await a.hold()
        replica = c.nodes[replicas_of(c)[0]].node.homes.find(VOLUME)
        slow.kinds = {entries.DATA}
        async with trio.open_nursery() as nursery:
            got = []

            async def commit():
                got.append(await a.commit(txn(put(5)), epoch=epoch))

            nursery.start_soon(commit)
            await slow.waits.wait()
            ending = RevokeLease(epoch=epoch) if end is RevokeLease else Close(sids=(a.sid,))
            nursery.start_soon(replica.current_term().execute, ending)
            await trio.sleep(0.1)
            slow.go.set()
        assert got[0].verdicts == (True,)
        assert got[0].lease == no_lease(epoch=epoch + 1)


async def test_no_reply_overtakes_a_grant_in_flight(monkeypatch):
    slow = Slow(monkeypatch)
    async with cluster() as c:
        a, b = await two(c)
        await trio.sleep(20)
        slow.kinds = {entries.DELEGATION}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.ask, vol.request_lease(a.sid))
            await slow.waits.wait()
            with pytest.raises(Busy):
                await b.watch()
            with pytest.raises(Busy):
                await b.ask(vol.sync())
            slow.go.set()
        assert (await a.watch()).lease == held_by(a.sid, epoch=1)
        with pytest.raises(Busy):
            await b.watch()
        assert (await a.watch()).lease == recalled_from(a.sid, epoch=1)


@pytest.mark.parametrize("flying", [False, True])
async def test_a_heartbeat_is_confirmed_by_a_later_proposal(flying, monkeypatch):
    slow = Slow(monkeypatch)
    async with cluster() as c:
        a = await Client(c, "a").open()
        epoch, _ = await a.hold()
        a.seq = (await a.commit(txn(put(5)), epoch=epoch)).seq
        present = c.nodes[replicas_of(c)[0]].node.homes.find(VOLUME).current_term()
        confirms, confirm = [], present.confirm_leadership

        async def counted():
            confirms.append(trio.current_time())
            await confirm()

        present.confirm_leadership = counted
        slow.kinds = {entries.DATA}
        async with trio.open_nursery() as nursery:
            if flying:
                nursery.start_soon(a.commit, txn(put(6)))
                await slow.waits.wait()
            nursery.start_soon(a.watch)
            await trio.sleep(0.1)
            if not flying:
                nursery.start_soon(a.commit, txn(put(6)))
            await trio.sleep(0.1)
            slow.go.set()
        assert len(confirms) == flying


async def test_a_resend_does_not_renew_the_lease_at_a_partitioned_leader():
    async with cluster() as c:
        a = await Client(c, "a").open()
        epoch, _ = await a.hold()
        await a.commit(txn(put(5)), epoch=epoch)
        names = [c.nodes[n].name for n in replicas_of(c)]
        c.network.partition([[names[0], "a"], names[1:]])
        with pytest.raises((NoQuorum, DeadlineExceeded, NotHome)):
            await a.commit(txn(put(5)), epoch=epoch, again=True)
        with pytest.raises((NoQuorum, DeadlineExceeded, NotHome)):
            await a.ask(vol.request_lease(a.sid))


async def test_an_idle_session_that_becomes_active_is_not_expired(monkeypatch):
    monkeypatch.setattr(service, "SESSION_TTL", 20.0)
    async with cluster() as c:
        a = await Client(c, "a").open()
        await a.hold()
        await trio.sleep(19)
        await a.watch(wait=0)
        await trio.sleep(19)
        assert (await a.watch(wait=0)).lease.holder == a.sid
        await trio.sleep(40)
        with pytest.raises(Fenced):
            await a.watch()
        late = await Client(c, "late").open()
        assert (await late.watch(wait=0)).lease == no_lease(epoch=2)


def _launched(core, count):
    core.count = count


async def _unconfirmed(_self):
    await trio.lowlevel.checkpoint()


BROKEN = {
    "a holder is revoked after 10 s": (
        (write_lease, "SESSION_TIMEOUT", 10.0),
        lambda _: test_an_unresponsive_holder_is_revoked_when_another_session_needs_the_lease(),
        "assert 9.9 < took < 10.3",
    ),
    "a new owner knows of silence before it took over": (
        (
            write_lease.LeaseTimers,
            "idle_time",
            lambda self, sid, now: now - self._last_seen.get(sid, 0.0),
        ),
        lambda _: test_a_new_leader_waits_one_lease_period_before_it_revokes(),
        "assert 15.0 < trio.current_time() - start",
    ),
    "a new owner grants at once": (
        (
            write_lease.LeaseTimers,
            "silence",
            lambda self, sid, now: now - self._last_seen.get(sid, 0.0),
        ),
        lambda _: test_a_new_leader_treats_every_session_as_recently_active(),
        "assert epoch == 0",
    ),
    "a recall without progress lasts 20 s": (
        (write_lease, "NO_PROGRESS", 20.0),
        lambda _: test_a_holder_that_only_sends_heartbeats_is_eventually_revoked(False, 30.0),
        "assert limit <= trio.current_time() - start",
    ),
    "a recall with progress has no end": (
        (write_lease, "RECALL_MAX", 140.0),
        lambda _: test_a_holder_that_only_sends_heartbeats_is_eventually_revoked(True, 120.0),
        "assert limit <= trio.current_time() - start",
    ),
    "no back-off": (
        (write_lease, "BACKOFF_MIN", 0.1),
        lambda _: test_recalls_delay_the_next_grant(),
        "assert kept == [1, 2, 4]",
    ),
    "requests wait for long": (
        (term, "RECALL_WAIT", 3.0),
        lambda _: test_a_request_that_waits_for_a_recall_fails_after_a_second("commit"),
        "assert limit <= trio.current_time() - start",
    ),
    "a beat is answered while a revocation is under way": (
        (LeaderCore, "is_being_fenced", lambda _self, _sid: False),
        lambda m: test_no_heartbeat_is_answered_during_a_revocation("watch", True, m),
        "DID NOT RAISE Busy",
    ),
    "a commit is a beat while a revocation is under way": (
        (LeaderCore, "is_being_fenced", lambda _self, _sid: False),
        lambda m: test_a_commit_in_flight_before_a_revocation_is_answered_after_it(RevokeLease, m),
        "== no_lease(epoch=epoch + 1)",
    ),
    "a grant that is not chosen yet does not count": (
        (LeaderCore, "lessee", property(lambda self: self.holder)),
        lambda m: test_no_reply_overtakes_a_grant_in_flight(m),
        "DID NOT RAISE Busy",
    ),
    "what was in flight proves a beat": (
        (
            LeaderCore,
            "batches_proposed",
            property(lambda self: self.count - self.in_flight, _launched),
        ),
        lambda m: test_a_heartbeat_is_confirmed_by_a_later_proposal(True, m),
        "assert len(confirms) == flying",
    ),
    "an outcome from memory is a beat": (
        (LeaderTerm, "confirm_leadership", _unconfirmed),
        lambda _: test_a_resend_does_not_renew_the_lease_at_a_partitioned_leader(),
        "DID NOT RAISE any of (NoQuorum",
    ),
}


@pytest.mark.full
@pytest.mark.parametrize("rule", BROKEN)
async def test_mutants_are_caught(rule, monkeypatch):
    broken, check, violation = BROKEN[rule]
    monkeypatch.setattr(*broken, raising=False)
    with violates(violation):
        await check(monkeypatch)


@pytest.mark.parametrize("trouble", ["clients cut off", "leader cut off", "leader frozen"])
async def test_an_outage_does_not_count_against_a_lease_holder(trouble, monkeypatch):
    async with cluster() as c:
        a, b = await two(c)
        epoch, _ = await a.hold()
        with monkeypatch.context() as patch:
            if trouble == "leader cut off":
                for each in c.nodes.values():
                    patch.setattr(each.node, "presence", SimpleNamespace(is_up=lambda _: False))
            elif trouble == "leader frozen":
                trio.lowlevel.current_clock().jump(60)
            await trio.sleep(0.1 if trouble == "leader frozen" else 60)
        with pytest.raises(Busy):
            await WAITING["commit" if trouble == "clients cut off" else "open"](b)
        assert (await a.watch(wait=0)).lease == recalled_from(a.sid, epoch=epoch)
