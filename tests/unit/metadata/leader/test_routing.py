"""The `vol.*` service on three real metadata nodes over a simulated network.

`opened(c)` opens a session. `replicas_of(c)` lists the volume's replicas, of which the first leads
at the start. `client.send` finds a node that answers, whereas `send_to` and `commit(at=...)` ask
only one. `vol.sync()` returns (last journal entry, leader), and `c.owners` lists the nodes that
consider themselves the leader.

`txn(put(5), keys=...)` is a transaction that has read these keys as of the entry `base`, and writes
inode 5. Its verdict is False if it conflicts. A *watch* is a long poll for the entries after
`have`, and a *look* is a watch that does not wait.
"""

import contextlib
from random import Random

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DfsError,
    DiskFull,
    Fenced,
    InvalidArgument,
    NoQuorum,
    NotHome,
    Unreachable,
    VolumeNotFound,
)
from dfs.metadata.leader import control, routing, service
from dfs.metadata.leader.commit import requests
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from dfs.metadata.leader.replica import VolumeReplica
from dfs.testing.clusters.metadata_cluster import MetadataCluster, nonce
from dfs.testing.simulator.network import SimNetwork
from dfs.volume import entries, items
from dfs.volume.effects import ADD, PUT, SET
from dfs.volume.items import F_MODE, F_NLINK, group, inode_key
from dfs.wire.methods import watch_rpc
from tests.support.protocol import vol
from tests.support.protocol.changes import data_part, patch, put, txn
from tests.support.protocol.vol import (
    VOLUME,
    Outcome,
    ScriptClient,
    held_by,
    no_lease,
    recalled_from,
)
from tests.unit.metadata.leader.routed_cluster import cluster, opened, replicas_of, settle_format


@pytest.mark.full
async def test_open_commit_watch_close():
    async with cluster() as c:
        await settle_format(c)
        client = ScriptClient(c, "c")
        leader = replicas_of(c)[0]

        session = await client.send(vol.open_session("rw", nonce(1), name="me"))
        sid = session.sid
        assert (session.covered, session.root, session.params["name"]) == (0, b"", "test")
        assert [entry.seq for entry in session.entries] == list(range(1, session.seq + 1))
        assert session.leader == leader

        committed = await client.send(vol.commit(sid, txn(put(5)), no=1, base=session.seq))
        at = committed.seq
        assert at == session.seq + 1
        assert (committed.no, committed.verdicts) == (1, (True,))
        assert committed.lease == no_lease(epoch=0)
        (parts,) = entries.decode(committed.entries[0].data).body
        assert parts == (data_part(put(5), sid=sid, no=1),)

        watched = await client.send(vol.watch(sid, have=session.seq, wait=0.5))
        assert (watched.seq, watched.entries, watched.reset) == (at, committed.entries, None)
        assert watched.lease == no_lease(epoch=0)
        assert await client.send(vol.sync()) == (at, leader)

        assert await client.send(vol.close(sid)) == ()
        assert await client.send(vol.close(sid)) == ()
        with pytest.raises(Fenced):
            await client.send(vol.commit(sid, txn(put(6)), no=2, base=at))
        with pytest.raises(Fenced):
            await client.send(vol.watch(sid, have=at, wait=0.1))


async def test_conflicts_are_detected_from_reads_and_the_base():
    async with cluster() as c:
        a, b = await opened(c, "a"), await opened(c, "b")
        base = b.seq
        seq, _ = await a.commit(txn(put(5)), base=base)
        key, members = inode_key(5), group(5, 0)
        assert (await b.commit(txn(put(7), keys=[key]), base=base)).verdicts == (False,)
        assert (await b.commit(txn(put(7), groups=[members]), base=base)).verdicts == (False,)
        assert (await b.commit(txn(keys=[key]), base=base)).verdicts == (False,)
        assert (await b.commit(txn(keys=[key]), base=seq)) == Outcome(seq=seq, verdicts=(True,))
        assert (await b.commit(txn(put(7), keys=[inode_key(6)]), base=base)).verdicts == (True,)


async def test_additions_do_not_conflict():
    async with cluster() as c:
        a = await opened(c)
        seq, _ = await a.commit(txn(put(5)))
        add = patch(inode_key(5), (F_NLINK, ADD, 1))
        assert (await a.commit(txn(add), base=seq)).verdicts == (True,)
        assert (await a.commit(txn(add, keys=[inode_key(5)]), base=seq)).verdicts == (True,)
        change = patch(inode_key(5), (F_MODE, SET, 1))
        assert (await a.commit(txn(change), base=seq)).verdicts == (True,)
        assert (await a.commit(txn(add, keys=[inode_key(5)]), base=seq)).verdicts == (False,)


async def test_transactions_of_one_request_are_validated_in_order():
    async with cluster() as c:
        a = await opened(c)
        key = inode_key(5)
        _, verdicts = await a.commit(
            txn(put(5)), txn(put(6), keys=[key]), txn(put(7)), txn(keys=[inode_key(8)])
        )
        assert verdicts == (True, False, True, True)
        assert len(await journal(c, entries.DATA)) == 1


async def journal(c, *kinds):
    """Entries of these kinds that the best informed running node holds."""
    held = [n.node.journals.get(VOLUME) for n in c.nodes.values() if n.up]
    found = max(held, key=lambda j: j.chosen).entries(0, 1 << 30)
    return [e for e in (entries.decode(data) for _, data in found) if e.kind in kinds]


async def test_a_request_is_applied_once_however_often_and_wherever_it_is_sent():
    async with cluster() as c:
        a = await opened(c)
        first = await a.commit(txn(put(5)))
        for node in replicas_of(c):
            assert await a.commit(txn(put(5)), no=1, at=node) == first
        c.nodes[replicas_of(c)[0]].crash()
        assert await a.commit(txn(put(5)), no=1) == first
        await a.commit(txn(put(6)), base=first.seq)
        parts = [part for entry in await journal(c, entries.DATA) for part in entry.body[0]]
        assert [no for _sid, no, _verdicts, _effects in parts] == [1, 2]


async def test_another_replica_takes_over_and_the_old_leader_follows_it():
    async with cluster() as c:
        a = await opened(c)
        leader, other, third = replicas_of(c)
        seq, _ = await a.commit(txn(put(5)))
        c.nodes[leader].crash()
        started = trio.current_time()
        with pytest.raises((Unreachable, DeadlineExceeded)):
            await a.client.send_to(leader, vol.sync(), timeout=0.2)
        while True:
            with contextlib.suppress(Unreachable, DeadlineExceeded, NoQuorum, NotHome):
                assert await a.client.send_to(other, vol.sync()) == (seq, other)
                break
        assert 0.4 <= trio.current_time() - started < 2.0
        assert await a.client.send_to(third, vol.sync()) == (seq, other)
        assert c.owners(VOLUME) == [other]
        # The old leader has not heard of the new ballot, but its pre-vote finds the new leader.
        await c.nodes[leader].start()
        assert await a.client.send_to(leader, vol.sync()) == (seq, other)
        assert await a.client.send_to(other, vol.sync()) == (seq, other)
        assert c.owners(VOLUME) == [other]
        assert c.nodes[leader].node.homes.status() == [(VOLUME, seq, other)]


async def test_a_hung_leader_is_detected_once_for_all_volumes():
    async with cluster() as c:
        a, volumes = await opened(c), [VOLUME]
        leader, other, _ = replicas_of(c)
        while len(volumes) < 2:  # another volume with the same replicas in the same order
            volume = c.random.randbytes(16)
            if c.map().volume_replicas(volume) == replicas_of(c):
                await c.create(volume)
                volumes.append(volume)
        for volume in volumes:
            assert (await a.client.send_to(leader, vol.sync(), volume=volume)).leader == leader
        c.network.isolate(c.nodes[leader].name)
        took = []
        for volume in volumes:
            started = trio.current_time()
            reply = await a.client.send_to(other, vol.sync(), volume=volume, timeout=5)
            assert reply.leader == other
            took.append(trio.current_time() - started)
        assert took[0] < 2
        assert took[1] < 0.6


async def test_a_look_waits_no_longer_for_a_hung_leader_than_other_requests():
    async with cluster() as c:
        a = await opened(c)
        leader, other, _ = replicas_of(c)
        c.network.isolate(c.nodes[leader].name)
        started = trio.current_time()
        await a.client.send_to(other, vol.watch(a.sid, have=a.seq, wait=0.0), timeout=5)
        assert trio.current_time() - started < 1.8


async def test_timeouts_of_one_leader_do_not_count_against_the_next():
    async with cluster() as c:
        a = await opened(c)
        leader, other, third = replicas_of(c)
        c.network.isolate(c.nodes[leader].name)
        named = []

        async def ask(home, at):
            await trio.sleep(at)
            named.append((await a.client.send_to(home, vol.sync(), timeout=5)).leader)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, other, 0.0)  # takes over after 1.5 s
            nursery.start_soon(ask, third, 1.0)  # waits for the old leader until 2.5 s
            nursery.start_soon(ask, third, 2.0)  # finds the new one
        assert named == [other] * 3


async def test_a_replica_that_waits_for_a_hung_leader_is_not_considered_hung():
    async with cluster() as c:
        a = await opened(c)
        leader, other, _ = replicas_of(c)
        c.network.isolate(c.nodes[leader].name)
        with pytest.raises(NoQuorum, match="no leader"):
            await a.client.send_to(other, vol.sync(), timeout=0.3)


async def test_replicas_forward_to_the_leader():
    async with cluster() as c:
        a = await opened(c)
        leader, other, _ = replicas_of(c)
        assert c.owners(VOLUME) == [leader]
        seq, verdicts = await a.commit(txn(put(5)), at=other)
        assert verdicts == (True,)
        assert await a.client.send_to(other, vol.sync()) == (seq, leader)
        assert c.nodes[other].node.homes.forwarded == 2
        assert c.owners(VOLUME) == [leader]


@pytest.mark.full
async def test_a_leadership_transfer_delays_no_request(monkeypatch):
    """This holds even for a long journal, which takes a second to read here."""
    read = VolumeReplica._read

    async def slow(self, begun=None):
        if begun is None:
            await trio.sleep(0.9)
        return await read(self, begun)

    async with cluster() as c:
        sessions = [await opened(c, f"c{i}") for i in range(4)]
        leader, other, third = replicas_of(c)
        took = []

        async def write(session, number):
            for i in range(100):
                began = trio.current_time()
                request = vol.commit(session.sid, txn(put(1000 * number + i + 5)), no=i + 1, base=0)
                answer = await session.client.send_to(leader, request)
                assert answer.verdicts == (True,)
                took.append(trio.current_time() - began)
                await trio.sleep(0.01)

        async with trio.open_nursery() as nursery:
            for number, session in enumerate(sessions):
                nursery.start_soon(write, session, number)
            await trio.sleep(0.05)
            monkeypatch.setattr(VolumeReplica, "_read", slow)
            assert await sessions[0].client.send_to(other, vol.lead()) == (other,)
        assert c.owners(VOLUME) == [other]
        assert max(took) < 0.2
        written = await journal(c, entries.DATA)
        found = {effects[0][1] for e in written for *_, effects in e.body[0]}
        assert len(found) == 400
        assert await sessions[0].client.send_to(other, vol.lead()) == (other,)
        assert await sessions[0].client.send_to(third, vol.lead()) == (third,)
        with pytest.raises(
            Busy, match="moved to this node less than 5 s ago"
        ):  # no game of ping-pong
            await sessions[0].client.send_to(other, vol.lead())


async def test_only_replicas_can_be_asked_to_lead():
    async with cluster(nodes=4) as c:
        a = await opened(c)
        stranger = next(n for n in c.nodes if n not in replicas_of(c))
        with pytest.raises(NotHome, match=f"node {stranger} is not a replica"):
            await a.client.send_to(stranger, vol.lead())


@pytest.mark.full
async def test_a_partitioned_leader_serves_no_current_state():
    async with cluster() as c:
        a, b = await opened(c, "a"), await opened(c, "b")
        leader, other, third = replicas_of(c)
        old = a.seq
        names = {n: c.nodes[n].name for n in replicas_of(c)}
        c.network.partition([[names[leader], "a"], [names[other], names[third], "b"]])
        for request in (
            vol.sync(),
            vol.watch(a.sid, have=old, wait=0.1),
            vol.commit(a.sid, txn(keys=[inode_key(5)]), no=1, base=old),
            vol.commit(a.sid, txn(put(9)), no=2, base=old),
            vol.watch(12345, have=old, wait=0.1),
        ):
            with pytest.raises((NoQuorum, DeadlineExceeded, NotHome)):
                await a.client.send_to(leader, request, timeout=6.0)
        seq, verdicts = await b.commit(txn(put(5)))
        assert verdicts == (True,)
        c.network.heal()
        assert (await a.client.send(vol.sync())).seq >= seq
        outcome = await a.commit(txn(keys=[inode_key(5)]), base=old, no=3)
        assert outcome.verdicts == (False,)


async def test_watch_wakes_on_other_sessions_and_sends_heartbeats_when_idle():
    async with cluster() as c:
        a, b = await opened(c, "a"), await opened(c, "b")
        start = trio.current_time()
        seq, news, reset, *_ = await b.watch(wait=9.0)
        assert (seq, news, reset) == (b.seq, (), None)
        assert 0.5 <= trio.current_time() - start < 0.6
        got = []

        async def wait():
            got.append(await b.watch())
            got.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await trio.sleep(0.1)
            seq, _ = await a.commit(txn(put(5)), base=b.seq)
            done = trio.current_time()
        (at, news, reset, *_), when = got
        assert (at, [n for n, _ in news], reset) == (seq, [seq], None)
        assert when - done < 0.01


async def test_returning_a_revoked_lease_reports_the_revocation():
    async with cluster() as c:
        a = await opened(c, "a")
        epoch, *_ = await a.client.send(vol.request_lease(a.sid))
        for _ in range(2):  # the answer may be lost
            await a.client.send(vol.return_lease(a.sid, epoch=epoch))
        epoch, *_ = await a.client.send(vol.request_lease(a.sid))
        assert epoch == 3
        await trio.sleep(SESSION_TIMEOUT)
        await opened(c, "b")
        with pytest.raises(Fenced):
            await a.client.send(vol.return_lease(a.sid, epoch=epoch))


async def test_a_holders_watch_sleeps_through_its_own_commits():
    async with cluster() as c:
        a = await opened(c, "a")
        epoch = 0
        while not epoch:
            epoch, seq, wait, _ = await a.client.send(vol.request_lease(a.sid))
            await trio.sleep(wait)
        got = []

        async def watch(have):
            start = trio.current_time()
            reply = await a.watch(have=have)
            got.append((reply, trio.current_time() - start))

        async def commit(no, have):
            request = vol.commit(a.sid, txn(put(10 + no)), no=no, base=have, epoch=epoch)
            reply = await a.client.send(request)
            return Outcome(reply.seq, reply.verdicts)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch, seq)
            await trio.sleep(0.1)
            assert await commit(no=1, have=seq) == Outcome(seq=seq + 1, verdicts=(True,))
            assert await commit(no=2, have=seq + 1) == Outcome(seq=seq + 2, verdicts=(True,))
            await trio.sleep(0.1)
            assert not got
        # The session has acknowledged the first entry, so only the second is new.
        reply, waited = got[0]
        assert reply.seq == seq + 2
        assert [entry.seq for entry in reply.entries] == [seq + 2]
        assert reply.lease == held_by(a.sid, epoch=epoch)
        assert waited >= 0.5
        with trio.move_on_after(0.2):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch, seq + 2)
                await trio.sleep(0.05)
                nursery.start_soon(opened, c, "b")
        reply, waited = got[1]
        assert reply.lease == recalled_from(a.sid, epoch=epoch)
        assert waited < 0.1


async def test_commits_that_wait_share_entries():
    async with cluster() as c:
        sessions = [await opened(c, f"c{i}") for i in range(20)]
        before = len(await journal(c, entries.DATA))

        async def one(i, session):
            assert (await session.commit(txn(put(100 + i)))).verdicts == (True,)

        async with trio.open_nursery() as nursery:
            for i, session in enumerate(sessions):
                nursery.start_soon(one, i, session)
        assert len(await journal(c, entries.DATA)) - before <= 6


async def test_a_conflict_inside_a_batch_waits_and_is_validated_again():
    async with cluster() as c:
        sessions = [await opened(c, f"c{i}") for i in range(6)]
        base = sessions[-1].seq
        verdicts = []

        async def one(session):
            key = inode_key(5)
            verdicts.append((await session.commit(txn(put(5), keys=[key]), base=base)).verdicts)

        async with trio.open_nursery() as nursery:
            for session in sessions:
                nursery.start_soon(one, session)
        assert sorted(verdicts) == [(False,)] * 5 + [(True,)]


async def test_open_is_idempotent_by_nonce():
    async with cluster() as c:
        a = await opened(c)
        for node in replicas_of(c):
            answer = await a.client.send_to(node, vol.open_session("rw", nonce("c"), name="c"))
            assert answer.sid == a.sid
        assert len(await journal(c, entries.SESSION)) == 1


async def test_session_ids_are_never_used_twice():
    async with cluster() as c:
        sids = []
        for i in range(4):
            sids.append((await opened(c, f"c{i}")).sid)
            leader = c.nodes[replicas_of(c)[0]]
            leader.crash()
            await leader.start()
        assert len(set(sids)) == 4


async def test_invalid_requests_are_refused():
    async with cluster() as c:
        a, ro = await opened(c, "a"), await opened(c, "ro", "ro")
        now = c.clock.time_ns()
        with pytest.raises(InvalidArgument, match="read-only"):
            await ro.commit(txn(put(5)))
        assert (await ro.commit(txn(keys=[inode_key(5)]))).verdicts == (True,)
        limits = PUT, items.QUOTA_KEY, items.encode_quota(1 << 30, 0)
        with pytest.raises(InvalidArgument, match="read-only"):
            await ro.commit(txn(limits, put(5)))
        reply = await ro.commit(txn(limits))
        assert reply.verdicts == (True,)  # beside an exclusive session, too
        with pytest.raises(InvalidArgument, match="touch its chunks"):
            await a.commit(txn(put(5)), oldest=now - 13 * 3600 * 10**9)
        assert (await a.commit(txn(put(5)), oldest=now - 3600 * 10**9)).verdicts == (True,)
        for bad in (
            vol.commit(a.sid, txn(), no=0, base=1),
            vol.commit(a.sid, no=9, base=1),
            vol.commit(a.sid, (1, 2, 3), no=9, base=1),
            vol.commit(a.sid, txn((PUT, b"short", b"")), no=9, base=1),
            vol.commit(a.sid, txn(), no=9, base=-1, have=1),
            vol.commit(a.sid, txn(), no="9", base=1),
            vol.open_session("rx", nonce(1)),
            vol.open_session("rw", b"short"),
            vol.request(watch_rpc.WATCH, sid=a.sid, have=1),
            vol.watch(a.sid, have="1", wait=0.1),
            vol.close("x"),
        ):
            with pytest.raises(InvalidArgument):
                await a.client.send(bad)
        with pytest.raises(InvalidArgument, match="volume must be 16 bytes"):
            await a.client.send_to(1, vol.sync(), volume=b"v")


@pytest.mark.parametrize("many", [4, 1000])
async def test_validation_of_a_large_commit_yields_to_other_tasks(monkeypatch, many):
    monkeypatch.setattr(requests, "EFFECTS_PER_YIELD", many)
    monkeypatch.setattr(service, "EFFECTS_PER_YIELD", many)
    turns, seen = Turns(), []
    validate = requests.validate

    def noted(effects, **options):
        seen.append((turns.count, len(effects)))
        validate(effects, **options)

    async with cluster() as c:
        a = await opened(c)
        txns = [txn(*[put(i) for i in range(2, 12)]), txn(put(20)), txn(put(21))]
        bad = [txn(*[put(i) for i in range(30, 42)]), txn((PUT, b"?", b""))]
        monkeypatch.setattr(requests, "validate", noted)
        monkeypatch.setattr(service, "validate", noted)
        trio.lowlevel.add_instrument(turns)
        assert (await a.commit(*txns)).verdicts == (True, True, True)
        with pytest.raises(InvalidArgument, match="key"):
            await a.commit(*bad)
        trio.lowlevel.remove_instrument(turns)
    assert max(size for _, size in seen) <= many
    assert sum(size for _, size in seen) == 12 + 13
    assert len({turn for turn, _ in seen}) == (7 if many == 4 else 2)


class Turns(trio.abc.Instrument):
    """Counts the turns of tasks."""

    count = 0

    def before_task_step(self, task):
        self.count += 1


async def test_the_number_of_sessions_is_limited(monkeypatch):
    monkeypatch.setattr(control, "MAX_SESSIONS", 3)
    async with cluster() as c:
        held = [await opened(c, f"c{i}") for i in range(3)]
        late = ScriptClient(c, "late")
        with pytest.raises(Busy, match="open sessions"):
            await late.send_to(replicas_of(c)[0], vol.open_session("rw", nonce("late")))
        await held[0].client.send(vol.close(held[0].sid))
        await late.send(vol.open_session("rw", nonce("late")))


async def test_only_sessions_without_heartbeats_expire(monkeypatch):
    monkeypatch.setattr(service, "SESSION_TTL", 20.0)
    async with cluster() as c:
        silent, beating = await opened(c, "silent"), await opened(c, "beating")
        for _ in range(30):
            await beating.watch()
        c.nodes[replicas_of(c)[0]].crash()  # the count restarts with the new leader
        for _ in range(30):
            beating.seq = (await beating.watch()).seq
        assert (await silent.commit(txn(keys=[inode_key(5)]))).verdicts == (True,)
        for _ in range(60):
            beating.seq = (await beating.watch()).seq
        with pytest.raises(Fenced):
            await silent.commit(txn(put(5)))
        assert (await beating.commit(txn(put(5)))).verdicts == (True,)


async def test_a_node_that_is_not_a_replica_names_the_replicas():
    async with cluster(nodes=5) as c:
        client = ScriptClient(c, "c")
        outsider = next(n for n in c.nodes if n not in replicas_of(c))
        with pytest.raises(NotHome) as e:
            await client.send_to(outsider, vol.sync())
        assert e.value.details == replicas_of(c)


async def test_a_volume_that_does_not_exist_is_not_found():
    async with cluster() as c:
        client = ScriptClient(c, "c")
        with pytest.raises(VolumeNotFound):
            await client.send_to(1, vol.sync(), volume=b"w" * 16)
        c.nodes[2].crash()
        with pytest.raises(VolumeNotFound):  # a majority of the replicas has none
            await client.send_to(1, vol.sync(), volume=b"w" * 16)
        c.nodes[3].crash()
        with pytest.raises((Unreachable, DeadlineExceeded, NoQuorum)):
            await client.send_to(1, vol.sync(), volume=b"w" * 16, timeout=8.0)


async def test_a_replica_that_missed_the_creation_forwards_requests():
    network = SimNetwork(Random(1), SystemClock())
    async with network, trio.open_nursery() as nursery:
        c = MetadataCluster(1, network, nursery)
        await c.start()
        blank = replicas_of(c)[0]
        c.nodes[blank].crash()
        await c.create(VOLUME)
        await c.nodes[blank].start()
        client = ScriptClient(c, "c")
        seq, leader = await client.send_to(blank, vol.sync(), timeout=5.0)
        assert (seq, leader in replicas_of(c)[1:]) == (1, True)
        nursery.cancel_scope.cancel()


async def test_a_client_far_behind_gets_entries_in_portions(monkeypatch):
    monkeypatch.setattr("dfs.metadata.leader.view.tail.ANSWER_BYTES", 2000)
    async with cluster() as c:
        a = await opened(c)
        start = a.seq
        for i in range(30):
            last, _ = await a.commit(txn(*[put(10 * i + j) for j in range(1, 6)]))
        seq, news, reset, *_ = await a.watch(have=start)
        assert (seq, reset) == (last, None)
        have = start
        while news:
            assert news[0].seq == have + 1
            have = news[-1].seq
            news = (await a.watch(have=have)).entries if have < last else ()
        assert have == last


async def test_status_names_volume_seq_and_leader():
    async with cluster() as c:
        a = await opened(c)
        seq, _ = await a.commit(txn(put(5)))
        await trio.sleep(1)
        for number in replicas_of(c):
            assert c.nodes[number].node.homes.status() == [(VOLUME, seq, replicas_of(c)[0])]


async def test_a_slow_failover_is_not_mistaken_for_a_dead_leader(monkeypatch):
    async with cluster() as c:
        a = await opened(c)
        leader, other, _ = replicas_of(c)
        await a.commit(txn(put(5)))
        c.nodes[leader].crash()
        await c.nodes[leader].start()
        rebuild = VolumeReplica._rebuild

        async def slow(self, begun):
            await trio.sleep(6)
            return await rebuild(self, begun)

        monkeypatch.setattr(VolumeReplica, "_rebuild", slow)
        busy = 0
        for _ in range(100):
            try:
                answer = await a.client.send_to(other, vol.sync(), timeout=3.0)
                break
            except Busy:
                busy += 1
        assert busy > 2
        assert answer.leader == leader
        taken = [n.node.homes.statistics()["take_overs"] for n in c.nodes.values()]
        assert sum(taken) == 1


async def big_commits(session, node):
    for i in range(20):  # the first commits fit into the log's preallocated space
        await session.commit(txn(*[put(100 + n, i) for n in range(3000)]), at=node)
        await trio.sleep(0.1)


@pytest.mark.full
async def test_a_full_disk_at_the_leader_is_an_error_and_another_replica_helps():
    async with cluster() as c:
        a = await opened(c)
        leader, other, third = replicas_of(c)
        c.nodes[leader].disk.full = True
        with pytest.raises(DiskFull):
            await big_commits(a, leader)
        a.no += 1
        request = vol.commit(a.sid, txn(put(6)), no=a.no, base=a.seq)
        for _ in range(10):
            with contextlib.suppress(DfsError):
                answer = await a.client.send_to(other, request, timeout=3.0)
                break
        assert answer.verdicts == (True,)
        assert answer.leader in (other, third)
        c.nodes[leader].disk.full = False
        await trio.sleep(5)
        assert (await a.commit(txn(put(7)), base=answer.seq)).verdicts == (True,)


async def test_a_commit_that_is_decided_after_the_dispatcher_has_stopped_starts_no_task(
    monkeypatch,
):
    run, scopes = routing.VolumeDispatcher.run, {}

    async def stoppable(self, *, task_status):
        with trio.CancelScope() as scopes[self]:
            await run(self, task_status=task_status)

    monkeypatch.setattr(routing.VolumeDispatcher, "run", stoppable)
    async with cluster() as c, trio.open_nursery() as nursery:
        session = await opened(c)
        (dispatcher,) = [d for d in scopes if (r := d.find(VOLUME)) and r.is_leader()]
        replica, callbacks = dispatcher.find(VOLUME), []
        monkeypatch.setattr(
            type(replica.journal), "propose_with_callback", lambda *args: callbacks.append(args[-1])
        )
        nursery.start_soon(session.commit, txn(put(5)))
        await trio.sleep(0.1)
        scopes[dispatcher].cancel()
        await trio.sleep(0.001)
        callbacks[0](NoQuorum("the journals stop later"))
        with pytest.raises(NotHome, match="is stopping"):
            await replica.take_over()
        nursery.cancel_scope.cancel()
