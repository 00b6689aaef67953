"""`JournalHost` and `Journal`: creation, ownership, waiting, catching up, disks that fail.

`cluster()` runs the nodes 0 to 2 with the journal of the volume `V`. `c.journal(i)` is the replica
on node i, and `c.ends[i]` is that node's RPC endpoint. Entry 1 is the genesis `FIRST`, so the first
proposal becomes entry 2. `entries(n)` returns the entries after n, and `base` is the last trimmed
entry.

`acquire` makes a replica the leader, also called the owner. `confirm` checks with a majority that
it still leads. The last argument of these two and of `propose` is a timeout in seconds.
"""

import contextlib
import random

import pytest
import trio

from dfs.env import Env
from dfs.errors import (
    AlreadyExists,
    DiskFull,
    InvalidArgument,
    NoQuorum,
    NotFound,
    NotHome,
    StoreFailed,
)
from dfs.metadata.journal.host import JournalHost, Trimmed
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.journal.simulation import genesis
from dfs.testing.simulator.processes import SimProcesses
from dfs.volume import entries
from tests.support.protocol import paxos
from tests.unit.metadata.journal.host_cluster import FIRST, REPLICAS, V, cluster


async def test_entries_of_a_new_journal_are_readable_on_all_replicas():
    async with cluster() as c:
        assert [h.volumes() for h in c.hosts] == [[V]] * 3
        journal = c.journal(1)
        seen = []
        c.journal(2).subscribe(lambda seq, payload: seen.append((seq, payload)))
        await journal.acquire(5)
        assert journal.is_leader
        assert [await journal.propose(b"entry %d" % k, 5) for k in range(3)] == [2, 3, 4]
        await trio.sleep(0.5)
        for i in REPLICAS:
            other = c.journal(i)
            assert other.leader == 1
            assert other.members == REPLICAS
            assert other.entries(1) == [(k + 2, b"entry %d" % k) for k in range(3)]
            assert other.genesis == FIRST
        assert seen == journal.entries(1)
        assert [s for s, _ in journal.entries(0, 1)] == [1], "at least one, whatever the limit"


async def test_creation_is_idempotent_and_refuses_another_genesis():
    async with cluster() as c:
        await c.hosts[2].create(V, FIRST, timeout=5)
        with pytest.raises(AlreadyExists):
            await c.hosts[1].create(V, genesis((0, 1)), timeout=5)
        with pytest.raises(InvalidArgument):
            await c.ends[0].call("tcp://n1:1", "jrnl.genesis", (b"w" * 16, b"no"), timeout=5)
        assert c.hosts[1].get(b"w" * 16) is None


async def test_creation_needs_a_majority_and_names_the_failed_nodes():
    async with cluster(create=False) as c:
        c.stop(0)
        c.stop(2)
        with pytest.raises(NoQuorum, match=r"at nodes \[1\] of .* node 0: .*; node 2: "):
            await c.hosts[1].create(V, FIRST, timeout=1)


async def test_a_replica_that_missed_the_creation_catches_up():
    async with cluster(create=False) as c:
        c.stop(2)
        await c.hosts[0].create(V, FIRST, timeout=1)
        journal = c.journal(0)
        await journal.acquire(5)
        for k in range(50):
            await journal.propose(b"x" * 20_000 + b"%d" % k, 5)
        await journal.trim(20)
        await c.start(2)
        assert c.journal(2) is None
        await journal.propose(b"last", 5)
        await trio.sleep(1)
        late = c.journal(2)
        assert (late.base, late.chosen) == (19, 52)
        assert late.genesis == FIRST
        assert late.entries(19, 1 << 30) == journal.entries(19, 1 << 30)
        c.stop(0)
        await late.acquire(5)
        assert await late.propose(b"mine", 5) == 53


async def test_a_node_that_is_not_a_replica_creates_no_journal():
    async with cluster(4) as c:
        await c.ends[0].call(
            "tcp://n3:1", "jrnl", (V, 0, paxos.announce(seq=1, head=b"h" * 32)), timeout=1
        )
        assert c.hosts[3].get(V) is None
        assert c.hosts[3].statistics()["journals"] == 0


async def test_a_deposed_leader_is_notified():
    async with cluster() as c:
        first, second = c.journal(0), c.journal(1)
        await first.acquire(5)
        await second.acquire(5)
        with pytest.raises(NotHome):
            await first.confirm(5)
        assert not first.is_leader
        assert first.leader == 1
        with pytest.raises(NotHome):
            await first.propose(b"x", 5)
        await second.confirm(5)


async def test_without_a_majority_everything_ends_in_time():
    async with cluster() as c:
        journal = c.journal(0)
        await journal.acquire(5)
        c.stop(1)
        c.stop(2)
        for verb in (lambda: journal.propose(b"x", 2), lambda: journal.confirm(2)):
            start = trio.current_time()
            with pytest.raises(NoQuorum, match=r"nodes \[0\] did, nodes \[1, 2\] did not"):
                await verb()
            assert trio.current_time() - start == pytest.approx(2, abs=0.1)
        await c.start(1)
        assert await journal.propose(b"y", 5) == 3, "the entry in doubt went first"
        assert journal.entries(1) == [(2, b"x"), (3, b"y")]


async def test_confirms_share_rounds():
    async with cluster() as c:
        journal = c.journal(0)
        await journal.acquire(5)
        before = c.network.counts["sent"]
        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(journal.confirm, 5)
        # The first of them in one round, the other 99 in the next: 2 x (2 requests + 2 answers).
        assert c.network.counts["sent"] - before <= 10
        syncs = [d.syncs for d in c.disks] if hasattr(c.disks[0], "syncs") else []
        await journal.confirm(5)
        assert syncs == [d.syncs for d in c.disks], "a confirm syncs nothing"


async def test_a_cancelled_proposal_leaves_the_queue():
    async with cluster() as c:
        journal = c.journal(0)
        await journal.acquire(5)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(journal.propose, b"first", 5)
            await trio.testing.wait_all_tasks_blocked()
            with trio.move_on_after(0):
                await journal.propose(b"never", 5)
            assert await journal.propose(b"second", 5) == 3
        assert [p for _, p in journal.entries(1)] == [b"first", b"second"]


async def test_trimmed_entries_are_refused_not_invented():
    async with cluster() as c:
        journal = c.journal(0)
        await journal.acquire(5)
        for k in range(10):
            await journal.propose(b"%d" % k, 5)
        await journal.trim(6)
        assert journal.base == 5
        assert [s for s, _ in journal.entries(5)] == list(range(6, 12))
        with pytest.raises(Trimmed) as caught:
            journal.entries(4)
        assert caught.value.details == (5,)


async def test_old_entries_come_from_the_log():
    async with cluster() as c:
        journal = c.journal(0)
        await journal.acquire(5)
        payloads = [bytes([k]) * 50_000 for k in range(20)]
        for payload in payloads:
            await journal.propose(payload, 5)
        assert len(journal.replica.state.tail) < 10
        assert [p for _, p in journal.entries(1, 1 << 30)] == payloads


async def test_everything_acknowledged_survives_a_power_cut_of_all_nodes():
    async with cluster() as c:
        journal = c.journal(0)
        await journal.acquire(5)
        for k in range(10):
            await journal.propose(b"%d" % k, 5)
        for i in REPLICAS:
            c.stop(i)
        for i in REPLICAS:
            await c.start(i)
        again = c.journal(2)
        await again.acquire(5)
        assert [p for _, p in again.entries(1)] == [b"%d" % k for k in range(10)]


async def test_a_full_disk_refuses_writes_and_answers_reads():
    async with cluster(segment_bytes=2000) as c:
        journal = c.journal(0)
        await journal.acquire(5)
        c.disks[0].full = True
        # the two others suffice; the local vote waits for space
        await journal.propose(b"a" * 3000, 5)
        await trio.sleep(0.1)
        await journal.confirm(5)
        with pytest.raises(DiskFull):
            await journal.propose(b"c", 5)
        c.disks[0].full = False
        await trio.sleep(1)
        await journal.propose(b"d", 5)


async def test_a_failed_sync_ends_the_node_and_the_others_go_on():
    async with cluster() as c:
        await c.journal(0).acquire(5)
        c.disks[0].fail_next("sync", "journals")
        with contextlib.suppress(NoQuorum, NotHome, StoreFailed):
            await c.journal(0).propose(b"x", 1)
        await trio.sleep(0.1)
        assert "Input/output error" in str(c.died[0])
        with pytest.raises(StoreFailed):
            await c.hosts[0].get(V).confirm(1)
        await c.journal(1).acquire(5)
        await c.journal(1).propose(b"y", 5)


async def test_a_damaged_log_keeps_the_node_from_voting():
    async with cluster() as c:
        await c.journal(0).acquire(5)
        for k in range(5):
            await c.journal(0).propose(b"%d" % k, 5)
        await trio.sleep(1)
        c.stop(1)
        name = f"journals/{c.disks[1].listdir('journals')[0]}"
        c.disks[1].flip(name, 120)
        with pytest.RaisesGroup(pytest.RaisesExc(StoreFailed, match=r"000000000001\.log.*offset")):
            async with trio.open_nursery() as nursery:
                end = c.network.endpoint("n1")
                rnd = random.Random(1)
                env = Env(SimClock(), c.disks[1], end, SimProcesses(rnd), rnd)
                await nursery.start(JournalHost(env, 1, lambda: c.map).run)


async def test_members_move_and_the_log_shrinks():
    async with cluster(5, segment_bytes=2000) as c:
        journal = c.journal(0)
        await journal.acquire(5)
        for k in range(40):
            await journal.propose(b"entry %d" % k, 5)
        c.map.replica_nodes = (0, 3, 4)
        entry = entries.encode(entries.CONFIG, 0, journal.config_version + 1, (0, 3, 4))
        assert await journal.propose(entry, 5) == 42
        assert await journal.propose(b"after", 5) == 43
        await trio.sleep(1)
        assert c.journal(3).members == (0, 3, 4)
        assert c.journal(4).chosen == 43
        with pytest.raises(NotHome) as caught:
            await c.journal(1).acquire(5)
        assert caught.value.details == (0, 3, 4)
        segments = c.hosts[0].statistics()["segments"]
        await journal.trim(43)
        await trio.sleep(1)
        assert c.hosts[0].statistics()["segments"] < segments


async def test_status_reports_the_durable_entries():
    async with cluster() as c:
        journal = c.journal(0)
        await journal.acquire(5)
        await journal.propose(b"x", 5)
        (status,), _ = await c.ends[1].call("tcp://n0:1", "jrnl.status", (V,), timeout=5)
        assert status["chosen"] == 2
        assert status["owned"] is True
        assert status["members"] == REPLICAS
        with pytest.raises(NotFound):
            await c.ends[1].call("tcp://n0:1", "jrnl.status", (b"w" * 16,), timeout=5)


async def test_an_idle_journal_costs_nothing():
    async with cluster() as c:
        journal = c.journal(0)
        await journal.acquire(5)
        await journal.propose(b"x", 5)
        await trio.sleep(5)
        before = c.network.counts["sent"]
        await trio.sleep(3600)
        assert c.network.counts["sent"] == before
        assert c.hosts[0].statistics()["active"] == 0


async def test_a_subscriber_may_use_the_journal_from_its_callback():
    """Effects made from inside a callback wait for those under way."""
    async with cluster() as c:
        journal = c.journal(0)
        await journal.acquire(5)
        order = []

        def heard(seq, payload):
            order.append(seq)
            if seq == 4:
                journal._run_effects(journal.replica.trim(2, 0.0))

        journal.subscribe(heard)
        for _ in range(3):
            await journal.propose(b"x", 5)
        assert order == [2, 3, 4]
        assert journal.base == 2
        journal.unsubscribe(heard)
        await journal.propose(b"x", 5)
        assert order == [2, 3, 4]


def counted(monkeypatch, log):
    """Count the wake-ups of the timer task on a log's node."""
    looks = []
    idle = log.idle
    monkeypatch.setattr(log, "idle", lambda now: looks.append(now) or idle(now))
    return looks


@pytest.mark.full
@pytest.mark.parametrize("notified", [True, False])
async def test_the_task_of_a_follower_sleeps_until_its_log_needs_a_mark(monkeypatch, notified):
    if not notified:  # the mutant does not wake the idle task when a mark is due
        never = property(lambda _: False, lambda *_: None)
        monkeypatch.setattr(JournalHost, "_resting", never, raising=False)
    async with cluster() as c:
        journal = c.journal(0)
        await journal.acquire(5)
        await trio.sleep(60)  # all replicas are current and idle
        logs = [c.hosts[i].log for i in REPLICAS]
        assert all(log._marked == log._synced for log in logs) == notified
        looks = [counted(monkeypatch, log) for log in logs]
        await trio.sleep(10)
        assert not notified or max(map(len, looks)) <= 10  # one per second, for distant deadlines
        before = [log._synced for log in logs]
        began, count = trio.current_time(), 0
        while trio.current_time() < began + 2:
            await journal.propose(b"x" * 20, 5)
            count += 1
        lasted = trio.current_time() - began
        assert count > 100
        assert all(log._synced > at for log, at in zip(logs, before, strict=True))
        assert max(map(len, looks[1:])) < 60, "far fewer looks than votes"
        assert len(looks[0]) > 0.8 * lasted / 0.02, "the owner has timers to look at"
        await trio.sleep(0.6)  # by then the others have learned the entries chosen without them
        assert not notified or all(log._marked == log._synced for log in logs)
