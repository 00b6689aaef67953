"""The `vol.*` service on three real metadata nodes over a simulated network."""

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
from dfs.metadata.leader import control, requests, routing, service
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.write_lease import SESSION_TIMEOUT
from dfs.testing.clusters.metadata_cluster import MetadataCluster, RawVolumeClient, nonce
from dfs.testing.simulator.network import SimNetwork
from dfs.volume import entries, items
from dfs.volume.effects import ADD, PATCH, PUT, SET
from dfs.volume.items import F_MODE, F_NLINK, group, inode_key
from tests.unit.metadata.leader.routed_cluster import VOLUME, cluster, opened, put, replicas_of, txn


@pytest.mark.full
async def test_open_commit_watch_close():
    async with cluster() as c:
        client = RawVolumeClient(c, "c")
        sid, seq, covered, root, tail, owner, params = await client.ask(
            "vol.open", VOLUME, "rw", nonce(1), "me"
        )
        assert (covered, root, params["name"]) == (0, b"", "test")
        assert [s for s, _ in tail] == list(range(1, seq + 1))
        assert owner == c.map().volume_replicas(VOLUME)[0]
        no, at, verdicts, news, _, state = await client.ask(
            "vol.commit", VOLUME, sid, 1, seq, seq, (txn([put(5)]),), 0
        )
        assert (no, at, verdicts, state) == (1, seq + 1, (True,), (0, 0, False))
        assert entries.decode(news[0][1]).body == (((sid, 1, (True,), (put(5),)),),)
        seq2, news2, reset, _, state = await client.ask("vol.watch", VOLUME, sid, seq, 0.5)
        assert (seq2, news2, reset, state) == (at, news, None, (0, 0, False))
        assert await client.ask("vol.sync", VOLUME) == (at, owner)
        assert await client.ask("vol.close", VOLUME, sid) == ()
        assert await client.ask("vol.close", VOLUME, sid) == ()
        with pytest.raises(Fenced):
            await client.ask("vol.commit", VOLUME, sid, 2, at, at, (txn([put(6)]),), 0)
        with pytest.raises(Fenced):
            await client.ask("vol.watch", VOLUME, sid, at, 0.1)


async def test_conflicts_are_detected_from_reads_and_the_base():
    async with cluster() as c:
        a, b = await opened(c, "a"), await opened(c, "b")
        base = b.seq
        seq, _ = await a.commit(txn([put(5)]), base=base)
        key, members = inode_key(5), group(5, 0)
        assert (await b.commit(txn([put(7)], keys=[key]), base=base))[1] == (False,)
        assert (await b.commit(txn([put(7)], groups=[members]), base=base))[1] == (False,)
        assert (await b.commit(txn(keys=[key]), base=base))[1] == (False,)
        assert (await b.commit(txn(keys=[key]), base=seq)) == (seq, (True,))
        assert (await b.commit(txn([put(7)], keys=[inode_key(6)]), base=base))[1] == (True,)


async def test_additions_do_not_conflict():
    async with cluster() as c:
        a = await opened(c)
        seq, _ = await a.commit(txn([put(5)]))
        add = (PATCH, inode_key(5), ((F_NLINK, ADD, 1),))
        assert (await a.commit(txn([add]), base=seq))[1] == (True,)
        assert (await a.commit(txn([add], keys=[inode_key(5)]), base=seq))[1] == (True,)
        change = (PATCH, inode_key(5), ((F_MODE, SET, 1),))
        assert (await a.commit(txn([change]), base=seq))[1] == (True,)
        assert (await a.commit(txn([add], keys=[inode_key(5)]), base=seq))[1] == (False,)


async def test_transactions_of_one_request_are_validated_in_order():
    async with cluster() as c:
        a = await opened(c)
        key = inode_key(5)
        _, verdicts = await a.commit(
            txn([put(5)]), txn([put(6)], keys=[key]), txn([put(7)]), txn(keys=[inode_key(8)])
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
        first = await a.commit(txn([put(5)]))
        for node in replicas_of(c):
            assert await a.commit(txn([put(5)]), no=1, at=node) == first
        c.nodes[replicas_of(c)[0]].crash()
        assert await a.commit(txn([put(5)]), no=1) == first
        await a.commit(txn([put(6)]), base=first[0])
        assert [e.body[0][0][1] for e in await journal(c, entries.DATA)] == [1, 2]


async def test_another_replica_takes_over_and_the_old_leader_follows_it():
    async with cluster() as c:
        a = await opened(c)
        owner, other, third = replicas_of(c)
        seq, _ = await a.commit(txn([put(5)]))
        c.nodes[owner].crash()
        started = trio.current_time()
        with pytest.raises((Unreachable, DeadlineExceeded)):
            await a.client.call(owner, "vol.sync", VOLUME, timeout=0.2)
        while True:
            with contextlib.suppress(Unreachable, DeadlineExceeded, NoQuorum, NotHome):
                assert await a.client.call(other, "vol.sync", VOLUME) == (seq, other)
                break
        assert 0.4 <= trio.current_time() - started < 2.0
        assert await a.client.call(third, "vol.sync", VOLUME) == (seq, other)
        assert c.owners(VOLUME) == [other]
        # the first choice takes it back when it is asked again, and the others notice
        await c.nodes[owner].start()
        assert await a.client.call(owner, "vol.sync", VOLUME) == (seq, owner)
        assert await a.client.call(other, "vol.sync", VOLUME) == (seq, owner)
        assert c.owners(VOLUME) == [owner]


async def test_a_hung_leader_is_detected_once_for_all_volumes():
    async with cluster() as c:
        a, volumes = await opened(c), [VOLUME]
        owner, other, _ = replicas_of(c)
        while len(volumes) < 2:  # another volume with the same replicas in the same order
            volume = c.random.randbytes(16)
            if c.map().volume_replicas(volume) == replicas_of(c):
                await c.create(volume)
                volumes.append(volume)
        for volume in volumes:
            assert (await a.client.call(owner, "vol.sync", volume))[1] == owner
        c.network.isolate(c.nodes[owner].name)
        took = []
        for volume in volumes:
            started = trio.current_time()
            assert (await a.client.call(other, "vol.sync", volume, timeout=5))[1] == other
            took.append(trio.current_time() - started)
        assert took[0] < 2
        assert took[1] < 0.6


async def test_a_look_waits_no_longer_for_a_hung_leader_than_other_requests():
    async with cluster() as c:
        a = await opened(c)
        owner, other, _ = replicas_of(c)
        c.network.isolate(c.nodes[owner].name)
        started = trio.current_time()
        await a.client.call(other, "vol.watch", VOLUME, a.sid, a.seq, 0.0, timeout=5)
        assert trio.current_time() - started < 1.8


async def test_timeouts_of_one_leader_do_not_count_against_the_next():
    async with cluster() as c:
        a = await opened(c)
        owner, other, third = replicas_of(c)
        c.network.isolate(c.nodes[owner].name)
        named = []

        async def ask(home, at):
            await trio.sleep(at)
            named.append((await a.client.call(home, "vol.sync", VOLUME, timeout=5))[1])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, other, 0.0)  # takes over after 1.5 s
            nursery.start_soon(ask, third, 1.0)  # waits for the old leader until 2.5 s
            nursery.start_soon(ask, third, 2.0)  # finds the new one
        assert named == [other] * 3


async def test_a_replica_that_waits_for_a_hung_leader_is_not_considered_hung():
    async with cluster() as c:
        a = await opened(c)
        owner, other, _ = replicas_of(c)
        c.network.isolate(c.nodes[owner].name)
        with pytest.raises(NoQuorum, match="no leader"):
            await a.client.call(other, "vol.sync", VOLUME, timeout=0.3)


async def test_replicas_forward_to_the_leader():
    async with cluster() as c:
        a = await opened(c)
        owner, other, _ = replicas_of(c)
        assert c.owners(VOLUME) == [owner]
        seq, verdicts = await a.commit(txn([put(5)]), at=other)
        assert verdicts == (True,)
        assert await a.client.call(other, "vol.sync", VOLUME) == (seq, owner)
        assert c.nodes[other].node.homes.forwarded == 2
        assert c.owners(VOLUME) == [owner]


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
        owner, other, third = replicas_of(c)
        took = []

        async def write(session, number):
            for i in range(100):
                began = trio.current_time()
                args = (VOLUME, session.sid, i + 1, 0, 0, (txn([put(1000 * number + i + 5)]),), 0)
                answer = await session.client.call(owner, "vol.commit", *args)
                assert answer[2] == (True,)
                took.append(trio.current_time() - began)
                await trio.sleep(0.01)

        async with trio.open_nursery() as nursery:
            for number, session in enumerate(sessions):
                nursery.start_soon(write, session, number)
            await trio.sleep(0.05)
            monkeypatch.setattr(VolumeReplica, "_read", slow)
            assert await sessions[0].client.call(other, "vol.lead", VOLUME) == (other,)
        assert c.owners(VOLUME) == [other]
        assert max(took) < 0.2
        written = await journal(c, entries.DATA)
        found = {effects[0][1] for e in written for *_, effects in e.body[0]}
        assert len(found) == 400
        assert await sessions[0].client.call(other, "vol.lead", VOLUME) == (other,)
        assert await sessions[0].client.call(third, "vol.lead", VOLUME) == (third,)
        with pytest.raises(
            Busy, match="moved to this node less than 5 s ago"
        ):  # no game of ping-pong
            await sessions[0].client.call(other, "vol.lead", VOLUME)


async def test_only_replicas_can_be_asked_to_lead():
    async with cluster(nodes=4) as c:
        a = await opened(c)
        stranger = next(n for n in c.nodes if n not in replicas_of(c))
        with pytest.raises(NotHome, match=f"node {stranger} is not a replica"):
            await a.client.call(stranger, "vol.lead", VOLUME)


@pytest.mark.full
async def test_a_partitioned_leader_serves_no_current_state():
    async with cluster() as c:
        a, b = await opened(c, "a"), await opened(c, "b")
        owner, other, third = replicas_of(c)
        old = a.seq
        names = {n: c.nodes[n].name for n in replicas_of(c)}
        c.network.partition([[names[owner], "a"], [names[other], names[third], "b"]])
        for method, args in (
            ("vol.sync", ()),
            ("vol.watch", (a.sid, old, 0.1)),
            ("vol.commit", (a.sid, 1, old, old, (txn(keys=[inode_key(5)]),), 0)),
            ("vol.commit", (a.sid, 2, old, old, (txn([put(9)]),), 0)),
            ("vol.watch", (12345, old, 0.1)),
        ):
            with pytest.raises((NoQuorum, DeadlineExceeded, NotHome)):
                await a.client.call(owner, method, VOLUME, *args, timeout=6.0)
        seq, verdicts = await b.commit(txn([put(5)]))
        assert verdicts == (True,)
        c.network.heal()
        assert (await a.client.ask("vol.sync", VOLUME))[0] >= seq
        verdict = await a.commit(txn(keys=[inode_key(5)]), base=old, no=3)
        assert verdict[1] == (False,)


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
            seq, _ = await a.commit(txn([put(5)]), base=b.seq)
            done = trio.current_time()
        (at, news, reset, *_), when = got
        assert (at, [n for n, _ in news], reset) == (seq, [seq], None)
        assert when - done < 0.01


async def test_returning_a_revoked_lease_reports_the_revocation():
    async with cluster() as c:
        a = await opened(c, "a")
        epoch, *_ = await a.client.ask("vol.delegate", VOLUME, a.sid)
        for _ in range(2):  # the answer may be lost
            await a.client.ask("vol.return", VOLUME, a.sid, epoch)
        epoch, *_ = await a.client.ask("vol.delegate", VOLUME, a.sid)
        assert epoch == 3
        await trio.sleep(SESSION_TIMEOUT)
        await opened(c, "b")
        with pytest.raises(Fenced):
            await a.client.ask("vol.return", VOLUME, a.sid, epoch)


async def test_a_holders_watch_sleeps_through_its_own_commits():
    async with cluster() as c:
        a = await opened(c, "a")
        epoch = 0
        while not epoch:
            epoch, seq, wait, _ = await a.client.ask("vol.delegate", VOLUME, a.sid)
            await trio.sleep(wait)
        got = []

        async def watch(have):
            start = trio.current_time()
            at, news, _, _, state = await a.watch(have=have)
            got.append((at, [n for n, _ in news], state, trio.current_time() - start))

        async def commit(no, have):
            part = (txn([put(10 + no)]),)
            args = (VOLUME, a.sid, no, have, have, part, 0, epoch)
            return (await a.client.ask("vol.commit", *args))[1:3]

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch, seq)
            await trio.sleep(0.1)
            assert await commit(1, seq) == (seq + 1, (True,))
            assert await commit(2, seq + 1) == (seq + 2, (True,))
            await trio.sleep(0.1)
            assert not got
        # The session has acknowledged the first entry, so only the second is new.
        assert got[0][:3] == (seq + 2, [seq + 2], (epoch, a.sid, False))
        assert got[0][3] >= 0.5
        with trio.move_on_after(0.2):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch, seq + 2)
                await trio.sleep(0.05)
                nursery.start_soon(opened, c, "b")
        assert got[1][2] == (epoch, a.sid, True)
        assert got[1][3] < 0.1


async def test_commits_that_wait_share_entries():
    async with cluster() as c:
        sessions = [await opened(c, f"c{i}") for i in range(20)]
        before = len(await journal(c, entries.DATA))

        async def one(i, session):
            assert (await session.commit(txn([put(100 + i)])))[1] == (True,)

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
            verdicts.append((await session.commit(txn([put(5)], keys=[key]), base=base))[1])

        async with trio.open_nursery() as nursery:
            for session in sessions:
                nursery.start_soon(one, session)
        assert sorted(verdicts) == [(False,)] * 5 + [(True,)]


async def test_open_is_idempotent_by_nonce():
    async with cluster() as c:
        a = await opened(c)
        for node in replicas_of(c):
            answer = await a.client.call(node, "vol.open", VOLUME, "rw", nonce("c"), "c")
            assert answer[0] == a.sid
        assert len(await journal(c, entries.SESSION)) == 1


async def test_session_ids_are_never_used_twice():
    async with cluster() as c:
        sids = []
        for i in range(4):
            sids.append((await opened(c, f"c{i}")).sid)
            owner = c.nodes[replicas_of(c)[0]]
            owner.crash()
            await owner.start()
        assert len(set(sids)) == 4


async def test_invalid_requests_are_refused():
    async with cluster() as c:
        a, ro = await opened(c, "a"), await opened(c, "ro", "ro")
        now = c.clock.time_ns()
        with pytest.raises(InvalidArgument, match="read-only"):
            await ro.commit(txn([put(5)]))
        assert (await ro.commit(txn(keys=[inode_key(5)])))[1] == (True,)
        limits = PUT, items.QUOTA_KEY, items.encode_quota(1 << 30, 0)
        with pytest.raises(InvalidArgument, match="read-only"):
            await ro.commit(txn([limits, put(5)]))
        assert (await ro.commit(txn([limits])))[1] == (True,)  # beside an exclusive session, too
        with pytest.raises(InvalidArgument, match="touch its chunks"):
            await a.commit(txn([put(5)]), oldest=now - 13 * 3600 * 10**9)
        assert (await a.commit(txn([put(5)]), oldest=now - 3600 * 10**9))[1] == (True,)
        for bad in (
            ("vol.commit", (a.sid, 0, 1, 1, (txn(),), 0)),
            ("vol.commit", (a.sid, 9, 1, 1, (), 0)),
            ("vol.commit", (a.sid, 9, 1, 1, ((1, 2, 3),), 0)),
            ("vol.commit", (a.sid, 9, 1, 1, (txn([(PUT, b"short", b"")]),), 0)),
            ("vol.commit", (a.sid, 9, -1, 1, (txn(),), 0)),
            ("vol.commit", (a.sid, "9", 1, 1, (txn(),), 0)),
            ("vol.open", ("rx", nonce(1), "")),
            ("vol.open", ("rw", b"short", "")),
            ("vol.watch", (a.sid, 1)),
            ("vol.watch", (a.sid, "1", 0.1)),
            ("vol.close", ("x",)),
        ):
            with pytest.raises(InvalidArgument):
                await a.client.ask(bad[0], VOLUME, *bad[1])
        with pytest.raises(InvalidArgument, match="volume must be 16 bytes"):
            await a.client.call(1, "vol.sync", b"v")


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
        txns = [txn([put(i) for i in range(2, 12)]), txn([put(20)]), txn([put(21)])]
        bad = [txn([put(i) for i in range(30, 42)]), txn([(PUT, b"?", b"")])]
        monkeypatch.setattr(requests, "validate", noted)
        monkeypatch.setattr(service, "validate", noted)
        trio.lowlevel.add_instrument(turns)
        assert (await a.commit(*txns))[1] == (True, True, True)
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
        late = RawVolumeClient(c, "late")
        with pytest.raises(Busy, match="open sessions"):
            await late.call(replicas_of(c)[0], "vol.open", VOLUME, "rw", nonce("late"), "")
        await held[0].client.ask("vol.close", VOLUME, held[0].sid)
        await late.ask("vol.open", VOLUME, "rw", nonce("late"), "")


async def test_only_sessions_without_heartbeats_expire(monkeypatch):
    monkeypatch.setattr(service, "SESSION_TTL", 20.0)
    async with cluster() as c:
        silent, beating = await opened(c, "silent"), await opened(c, "beating")
        for _ in range(30):
            await beating.watch()
        c.nodes[replicas_of(c)[0]].crash()  # the count restarts with the new leader
        for _ in range(30):
            beating.seq = (await beating.watch())[0]
        assert (await silent.commit(txn(keys=[inode_key(5)])))[1] == (True,)
        for _ in range(60):
            beating.seq = (await beating.watch())[0]
        with pytest.raises(Fenced):
            await silent.commit(txn([put(5)]))
        assert (await beating.commit(txn([put(5)])))[1] == (True,)


async def test_a_node_that_is_not_a_replica_names_the_replicas():
    async with cluster(nodes=5) as c:
        client = RawVolumeClient(c, "c")
        outsider = next(n for n in c.nodes if n not in replicas_of(c))
        with pytest.raises(NotHome) as e:
            await client.call(outsider, "vol.sync", VOLUME)
        assert e.value.details == replicas_of(c)


async def test_a_volume_that_does_not_exist_is_not_found():
    async with cluster() as c:
        client = RawVolumeClient(c, "c")
        with pytest.raises(VolumeNotFound):
            await client.call(1, "vol.sync", b"w" * 16)
        c.nodes[2].crash()
        with pytest.raises(VolumeNotFound):  # a majority of the replicas has none
            await client.call(1, "vol.sync", b"w" * 16)
        c.nodes[3].crash()
        with pytest.raises((Unreachable, DeadlineExceeded, NoQuorum)):
            await client.call(1, "vol.sync", b"w" * 16, timeout=8.0)


async def test_a_replica_that_missed_the_creation_forwards_requests():
    network = SimNetwork(Random(1), SystemClock())
    async with network, trio.open_nursery() as nursery:
        c = MetadataCluster(1, network, nursery)
        await c.start()
        blank = replicas_of(c)[0]
        c.nodes[blank].crash()
        await c.create(VOLUME)
        await c.nodes[blank].start()
        client = RawVolumeClient(c, "c")
        seq, owner = await client.call(blank, "vol.sync", VOLUME, timeout=5.0)
        assert (seq, owner in replicas_of(c)[1:]) == (1, True)
        nursery.cancel_scope.cancel()


async def test_a_client_far_behind_gets_entries_in_portions(monkeypatch):
    monkeypatch.setattr("dfs.metadata.leader.tail.ANSWER_BYTES", 2000)
    async with cluster() as c:
        a = await opened(c)
        start = a.seq
        for i in range(30):
            last, _ = await a.commit(txn([put(10 * i + j) for j in range(1, 6)]))
        seq, news, reset, *_ = await a.watch(have=start)
        assert (seq, reset) == (last, None)
        have = start
        while news:
            assert news[0][0] == have + 1
            have = news[-1][0]
            news = (await a.watch(have=have))[1] if have < last else ()
        assert have == last


async def test_status_names_volume_seq_and_leader():
    async with cluster() as c:
        a = await opened(c)
        seq, _ = await a.commit(txn([put(5)]))
        await trio.sleep(1)
        for number in replicas_of(c):
            assert c.nodes[number].node.homes.status() == [(VOLUME, seq, replicas_of(c)[0])]


async def test_a_slow_failover_is_not_mistaken_for_a_dead_leader(monkeypatch):
    async with cluster() as c:
        a = await opened(c)
        owner, other, _ = replicas_of(c)
        await a.commit(txn([put(5)]))
        c.nodes[owner].crash()
        await c.nodes[owner].start()
        rebuild = VolumeReplica._rebuild

        async def slow(self, begun):
            await trio.sleep(6)
            return await rebuild(self, begun)

        monkeypatch.setattr(VolumeReplica, "_rebuild", slow)
        busy = 0
        for _ in range(100):
            try:
                answer = await a.client.call(other, "vol.sync", VOLUME, timeout=3.0)
                break
            except Busy:
                busy += 1
        assert busy > 2
        assert answer[1] == owner
        taken = [n.node.homes.statistics()["take_overs"] for n in c.nodes.values()]
        assert sum(taken) == 1


async def big_commits(session, node):
    for i in range(20):  # the first commits fit into the log's preallocated space
        await session.commit(txn([put(100 + n, i) for n in range(3000)]), at=node)
        await trio.sleep(0.1)


@pytest.mark.full
async def test_a_full_disk_at_the_leader_is_an_error_and_another_replica_helps():
    async with cluster() as c:
        a = await opened(c)
        owner, other, third = replicas_of(c)
        c.nodes[owner].disk.full = True
        with pytest.raises(DiskFull):
            await big_commits(a, owner)
        a.no += 1
        args = (VOLUME, a.sid, a.no, a.seq, a.seq, (txn([put(6)]),), 0)
        for _ in range(10):
            with contextlib.suppress(DfsError):
                answer = await a.client.call(other, "vol.commit", *args, timeout=3.0)
                break
        assert answer[2] == (True,)
        assert answer[4] in (other, third)
        c.nodes[owner].disk.full = False
        await trio.sleep(5)
        assert (await a.commit(txn([put(7)]), base=answer[1]))[1] == (True,)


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
        (leader,) = [d for d in scopes if (r := d.find(VOLUME)) and r.is_leader()]
        replica, callbacks = leader.find(VOLUME), []
        monkeypatch.setattr(
            type(replica.journal), "propose_with_callback", lambda *args: callbacks.append(args[-1])
        )
        nursery.start_soon(session.commit, txn([put(5)]))
        await trio.sleep(0.1)
        scopes[leader].cancel()
        await trio.sleep(0.001)
        callbacks[0](NoQuorum("the journals stop later"))
        with pytest.raises(NotHome, match="is stopping"):
            await replica.take_over()
        nursery.cancel_scope.cancel()
