"""The journals of deleted volumes: their log records, and the messages between replicas.

`log.end(volume)` writes an `ENDED` record, which the log keeps forever in place of the journal. `V`
and `W` are volume IDs, and `FIRST` is a genesis, the first entry of a journal. `cluster()` runs the
nodes 0 to 2 with the journal of `V`, and `c.ends` are their RPC endpoints.
"""

import random

import pytest
import trio

from dfs.base.ids import MAP_JOURNAL, SYSTEM_VOLUME
from dfs.errors import Corrupt, InvalidArgument, NotHome, VolumeDeleted
from dfs.metadata.journal.format import encode, parse
from dfs.metadata.journal.log import JournalLog
from dfs.metadata.journal.records import ENDED, replay
from dfs.testing.simulator.disk import SimDisk
from tests.support.protocol import paxos
from tests.unit.metadata.journal.host_cluster import FIRST, V, cluster
from tests.unit.metadata.journal.running_log import W, history, running

# ----------------------------------------------------------------------------------------- the log


def test_the_deletion_record_format_is_unchanged():
    """The stored record takes 36 bytes and must stay readable."""
    (record,) = encode(V, ENDED)
    body = "9600c4000090c400920000"  # (0, b"", 0, (), b"", (0, 0))
    assert record.hex() == f"f677087a0b00000003{V.hex()}{body}"


async def test_many_records_of_deleted_volumes_are_copied_in_small_batches(monkeypatch):
    monkeypatch.setattr("dfs.metadata.journal.log.CARRY_ENDS", 10)
    disk, volumes = SimDisk(random.Random(1)), {b"%016d" % i for i in range(95)}
    log, _ = await running(disk, segment_bytes=20_000)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(log.run)
        for volume in sorted(volumes):
            log.end(volume)
        for ballot in range(1, 1000):
            log.append(V, paxos.promise_record(ballot=(ballot, 1)))
            await log.sync()
        before = log.batch
        assert await log.collect()
        assert log.batch - before >= 10
        nursery.cancel_scope.cancel()
    disk.crash()
    log, _ = await running(disk, segment_bytes=20_000)
    assert log.deleted.keys() == volumes


def as_older_versions_see_it(disk):
    """The state of every journal for a program that takes `ENDED` for a base like any other."""
    records = {}
    names = sorted(n for n in disk.listdir("journals") if n.endswith(".log"))
    for name in names:
        file = disk.open(f"journals/{name}")
        found, _ = parse(file.pread(file.size(), 0), int(name[:-4]), last=name == names[-1])
        for volume, record, _, _ in found:
            records.setdefault(volume, []).append(record)
    return {volume: replay(mine) for volume, mine in records.items()}


async def lives(seed, *, steps=150):
    """Create, write, trim and delete volumes across segment changes and power cuts."""
    rnd = random.Random(seed)
    disk = SimDisk(rnd)
    durable, at = set(), 0
    for _ in range(4):
        log, states = await running(disk, segment_bytes=1500)
        assert log.deleted.keys() >= durable
        assert not log.deleted.keys() & states.keys()
        have = {v: s.chosen + (s.pending is not None) for v, s in states.items()}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(log.run)
            for _ in range(rnd.randrange(steps)):
                at += 1
                while len(have) < 4:
                    have[b"%016d" % rnd.randrange(10**16)] = 0
                volume = rnd.choice(sorted(have))
                count = have[volume]
                x = rnd.random()
                if x < 0.7:
                    log.append(volume, history(count + 1)[-1])
                    have[volume] += 1
                elif x < 0.75 and count > 2:
                    head = history(count)[-1].prev
                    log.append(
                        volume,
                        paxos.base_record(
                            seq=count - 1,
                            head=head,
                            version=1,
                            members=(0, 1, 2),
                            genesis=FIRST,
                            promised=(1, 1),
                        ),
                    )
                elif x < 0.8:
                    log.append(volume, paxos.promise_record(ballot=(at, 1)))
                elif x < 0.9 and count:
                    log.end(volume)
                    del have[volume]
                if rnd.random() < 0.5:
                    ended = set(log.deleted)
                    await log.sync()
                    durable |= ended
                if rnd.random() < 0.1:
                    await log.collect()
                    as_older_versions_see_it(disk)
            nursery.cancel_scope.cancel()
        disk.crash()
        as_older_versions_see_it(disk)
    return disk


@pytest.mark.full
@pytest.mark.parametrize("seed", range(20))
async def test_a_deletion_is_remembered_forever_and_other_records_are_dropped(seed):
    disk = await lives(seed)
    async with trio.open_nursery() as nursery:
        log, states = await running(disk, segment_bytes=1500)
        nursery.start_soon(log.run)
        for volume in states:
            log.end(volume)
        await log.sync()
        await log.collect()
        assert not log._index
        numbers = log.statistics()
        assert numbers["ended"] >= 4
        assert numbers["live"] == 36 * numbers["ended"]
        assert numbers["bytes"] <= 4 * numbers["live"] + 2 * 1500, "nothing else fills the log"
        nursery.cancel_scope.cancel()
    as_older_versions_see_it(disk)


async def test_older_versions_would_miss_entries_of_journals_in_pieces(monkeypatch):
    """The mutant: records go with their segments, wherever the others are."""

    def careless(log, volume):
        index = log._index.pop(volume, None)
        if index is not None:
            index.release(log._segments)

    monkeypatch.setattr(JournalLog, "_abandon", careless)
    with pytest.RaisesGroup(pytest.RaisesExc(Corrupt, match="missing")):
        for seed in range(20):
            await lives(seed)


# --------------------------------------------------------------------------------------- replicas


async def test_a_forgotten_journal_is_never_recreated():
    """This holds for a late genesis, message or query, and also after a power cut."""
    async with cluster() as c:
        for k in range(2):
            for host in c.hosts:
                host.forget(V)
            await c.hosts[0].sync()
            for late in ("jrnl.genesis", (V, FIRST)), ("jrnl.status", (V,)):
                with pytest.raises(VolumeDeleted):
                    await c.ends[1].call("tcp://n0:1", *late, timeout=5)
            with pytest.raises(VolumeDeleted):
                await c.hosts[1].create(V, FIRST, timeout=5)
            for message in (
                paxos.prepare(ballot=(9, 1), have=0),
                paxos.accept(ballot=(9, 1), seq=2, prev=bytes(32), payload=b"x"),
            ):
                await c.ends[1].call("tcp://n0:1", "jrnl", (V, 1, message), timeout=5)
            assert c.hosts[0].statistics()["journals"] == 0
            assert c.hosts[0].volumes() == []
            if not k:
                c.stop(0)
                await c.start(0)
                assert V in c.hosts[0].deleted


async def test_a_replica_that_missed_the_deletion_learns_it_on_request():
    async with cluster() as c:
        journal = c.journal(2)
        c.hosts[0].forget(V)
        with pytest.raises(NotHome, match="was deleted, and its journal"):
            await journal.acquire(5)
        for verb in journal.acquire, journal.confirm, lambda t: journal.propose(b"x", t):
            with pytest.raises(NotHome, match="was deleted, and its journal"):
                await verb(5)
        with pytest.raises(NotHome, match="was deleted, and its journal"):
            journal.entries(0)
        await journal.trim(1)
        journal.hand_over()
        assert V in c.hosts[2].deleted
        await trio.sleep(5)
        assert not c.hosts[2].active
        assert c.hosts[2].statistics()["journals"] == 0


async def test_a_non_member_does_not_vote_for_a_deleted_volume():
    """Two of three replicas have forgotten the volume; the third cannot choose any entry."""
    async with cluster() as c:
        await c.journal(2).acquire(5)
        c.hosts[0].forget(V)
        c.hosts[1].forget(V)
        with pytest.raises(NotHome, match="was deleted, and its journal"):
            await c.journal(2).propose(b"x", 5)


@pytest.mark.parametrize("volume", [SYSTEM_VOLUME, MAP_JOURNAL])
async def test_the_cluster_journal_cannot_be_deleted(volume):
    async with cluster() as c:
        with pytest.raises(InvalidArgument):
            await c.ends[1].call("tcp://n0:1", "jrnl.forget", ((V, volume),), timeout=5)


async def test_volumes_are_listed_with_those_that_only_voted():
    async with cluster() as c:
        await c.ends[1].call(
            "tcp://n0:1", "jrnl", (W, 1, paxos.prepare(ballot=(1, 1), have=0)), timeout=5
        )
        answer, _ = await c.ends[1].call("tcp://n0:1", "jrnl.volumes", timeout=5)
        assert answer == ((V, W),)
        await c.ends[1].call("tcp://n0:1", "jrnl.forget", ((V, W),), timeout=5)
        answer, _ = await c.ends[1].call("tcp://n0:1", "jrnl.volumes", timeout=5)
        assert answer == ((),)
