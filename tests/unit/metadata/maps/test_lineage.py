"""A node that was reverted to a snapshot is refused, or the fork that it caused is preserved."""

import contextlib
import copy
import random
from dataclasses import replace

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.base.codec import pack
from dfs.cluster.changes.recovery import recovered
from dfs.cluster.forks import ANY_JOURNAL, Fork
from dfs.errors import Corrupt, NoQuorum, leaves
from dfs.metadata.maps import lineage
from dfs.metadata.maps.lineage import DirectoryLineage
from dfs.testing.clusters.changing_cluster import SALT, MapCluster
from dfs.testing.simulator.network import SimNetwork
from dfs.volume import entries

VOLUME = b"volume of a test"


def serves(machine):
    return machine.up and machine.node.boot.admitted.is_set()


def refusal(machine):
    assert not machine.up
    return " ".join(map(str, leaves(machine.error)))


async def start(*machines):
    for machine in machines:
        await machine.start()
    await trio.sleep(5)


async def write(machine, stamp):
    """Commit two entries; the second one proves to a follower that the first is committed."""
    journal = machine.node.journals.get(VOLUME)
    await journal.acquire(5)
    for _ in range(2):
        await journal.propose(entries.encode(entries.CLOSE, stamp, ()), 5)


def stamps(machine):
    found = machine.node.journals.get(VOLUME).entries(1)
    return {entries.decode(payload).stamp for _, payload in found}


@contextlib.asynccontextmanager
async def reverted():
    """All nodes are down; node 2 has forgotten write 2, which node 3 missed and node 1 has."""
    async with SimNetwork(random.Random(1), SystemClock()) as network, trio.open_nursery() as n:
        cluster = MapCluster(1, network, n)
        cluster.observe_entry = lambda *_: None  # forks are provoked here
        one, two, three = cluster.machines.values()
        await start(one, two, three)
        await cluster.create(VOLUME, network.endpoint("client"))
        await write(one, 1)
        await trio.sleep(2)
        three.crash()
        image = copy.deepcopy(two.disk)
        await write(one, 2)
        await trio.sleep(1.5 * lineage.INTERVAL)
        one.crash()
        two.crash()
        two.newest_disk, two.disk = two.disk, image
        yield one, two, three
        n.cancel_scope.cancel()


@pytest.mark.full
async def test_a_snapshot_that_is_seconds_old_is_refused_and_stays_refused():
    async with reverted() as (one, two, three):
        await start(one, two)
        assert "has forgotten votes that node1 has seen" in refusal(two)
        one.crash()
        await start(two, three)
        assert "has forgotten votes" in refusal(two)
        await start(one)
        await write(three, 3)
        assert stamps(three) == {1, 2, 3}


@pytest.mark.full
async def test_two_nodes_serve_after_a_crash_although_one_of_them_missed_writes():
    async with reverted() as (_, two, three):
        two.disk = two.newest_disk
        await start(two, three)
        await write(three, 3)
        assert stamps(three) == {1, 2, 3}


@pytest.mark.full
async def test_restored_files_wait_for_the_peer_that_can_tell_their_age():
    async with reverted() as (one, two, three):
        two.disk.inodes += 1
        await start(two, three)
        assert two.up
        assert not serves(two)
        assert "is a copy" in str(two.node.health)
        await start(one)
        assert "has forgotten votes" in refusal(two)


@pytest.mark.full
@pytest.mark.parametrize("how", ["all peers answer", "the operator vouches"])
async def test_a_copy_of_the_newest_state_serves(how):
    async with reverted() as (one, two, three):
        two.disk = two.newest_disk
        two.disk.inodes += 1
        if how == "the operator vouches":
            two.disk.unlink(lineage.ORIGIN)
        else:
            await start(one)
        await start(two, three)
        assert serves(two)


@pytest.mark.full
async def test_a_snapshot_that_has_not_voted_stops_when_the_witness_returns():
    async with reverted() as (one, two, three):
        await start(two, three)
        assert serves(two), "nothing tells this from a restart after a power cut"
        await start(one)
        assert "has forgotten votes" in refusal(two)
        await write(three, 3)
        assert stamps(three) == {1, 2, 3}


@pytest.mark.full
async def test_after_a_snapshot_has_voted_the_witness_preserves_its_side():
    async with reverted() as (one, two, three):
        await start(two, three)
        await write(three, 3)
        two.crash()
        await start(two)  # the evidence concerns a run before the last one
        before = one.disk.open("journals/000000000001.log").pread(4096, 0).rstrip(b"\0")
        await start(one)
        assert "may exist only on node1" in refusal(one)
        assert one.disk.open("journals/000000000001.log").pread(len(before), 0) == before
        await trio.sleep(10)
        for machine in (two, three):
            machine.crash()
        await start(one, two, three)
        assert "may exist only on node1" in refusal(one)
        for machine in (two, three):
            assert machine.node.journals.forks.open() == (Fork(ANY_JOURNAL, 2, 1),)


@pytest.mark.full
async def test_a_daemon_from_before_a_recovery_cannot_reopen_the_fork_that_it_settled():
    async with reverted() as (one, two, three):
        await start(two, three)
        await write(three, 3)
        await start(one)
        assert "may exist only on node1" in refusal(one)
        old = two.node.life.maps.keeper()
        two.crash()
        three.crash()
        # Node 2 keeps its chunkserver, so it is not banned.
        nodes = [replace(x, chunk_addr=f"tcp://chunks{x.number}:1") for x in old.nodes]
        new = recovered(replace(old, nodes=tuple(nodes)), 1, chunks_of=[2])
        one.disk.write_atomic("map", new.encode())
        await start(one)
        await start(two)
        assert serves(one)
        assert one.node.journals.forks.open() == ()


@pytest.mark.full
async def test_a_genesis_left_by_a_failed_creation_is_no_fork():
    async with SimNetwork(random.Random(1), SystemClock()) as network, trio.open_nursery() as n:
        cluster = MapCluster(1, network, n)
        cluster.observe_entry = lambda *_: None
        one, two, three = machines = cluster.machines.values()
        await start(*machines)
        # Only node 1 got the first attempt; the map had changed when it was repeated.
        for machine, replicas in ((one, (1, 2, 3)), (two, (3, 2, 1)), (three, (3, 2, 1))):
            genesis = entries.encode(entries.GENESIS, 1, {"salt": SALT}, 1, replicas)
            machine.node.journals.begin(VOLUME, genesis)
        await write(three, 1)
        await trio.sleep(5)
        assert any("another history" in text for text in one.node.journals.errors)
        assert not any(machine.node.journals.forks.open() for machine in machines)
        await three.node.journals.get(VOLUME).trim(3)
        await two.node.journals.get(VOLUME).trim(3)
        await write(three, 2)
        await trio.sleep(40)
        assert one.node.journals.get(VOLUME).chosen == three.node.journals.get(VOLUME).chosen
        n.cancel_scope.cancel()


@pytest.mark.full
@pytest.mark.parametrize("writes", [1, 3])
async def test_different_entries_are_a_fork_and_neither_side_is_overwritten(writes, monkeypatch):
    monkeypatch.setattr(DirectoryLineage, "rule_reverted_at", lambda _self, _seen: None)
    async with reverted() as (one, two, three):
        await start(two, three)
        for _ in range(writes):
            await write(three, 3)
        await start(one)
        await trio.sleep(40)
        assert Fork(VOLUME, 1, 3) in two.node.journals.forks.open()
        await write(three, 4)
        await three.node.journals.get(VOLUME).trim(2 * writes + 5)
        with pytest.raises(NoQuorum):
            await write(one, 5)
        await trio.sleep(40)
        assert stamps(one) == {1, 2}
        assert stamps(two) == {1, 3, 4}


@pytest.mark.full
async def test_a_machine_that_resumes_from_a_snapshot_of_its_memory_stops():
    async with reverted() as (one, two, _):
        two.disk = two.newest_disk
        await start(one, two)
        position = two.node.journals.log.position
        await write(one, 3)
        await trio.sleep(2 * lineage.INTERVAL)
        two.node.journals.log.position = position
        await trio.sleep(15)
        assert "has forgotten votes" in refusal(two)


@pytest.mark.full
async def test_state_files_of_format_1_stay_readable():
    async with SimNetwork(random.Random(1), SystemClock()) as network, trio.open_nursery() as n:
        machine = MapCluster(1, network, n).machines[1]
        machine.disk.write_atomic(lineage.FILE, pack((1, (((1, b"n" * 16, 22),), ""))))
        machine.disk.write_atomic(lineage.ORIGIN, pack((1, (("journals.made", b"inode"),))))
        machine.disk.write_atomic("forks", pack((1, ((b"", 2, 1),))))
        machine.disk.write_atomic("era", pack((1, 0)))
        await machine.start()
        assert "may exist only on node1" in refusal(machine)


@pytest.mark.parametrize("name", [lineage.FILE, lineage.ORIGIN, "forks"])
@pytest.mark.parametrize("data", [b"", pack((1, 7)), pack((2, ()))])
async def test_an_unreadable_state_file_stops_the_node(name, data):
    async with SimNetwork(random.Random(1), SystemClock()) as network, trio.open_nursery() as n:
        machine = MapCluster(1, network, n).machines[1]
        machine.disk.write_atomic(name, data)
        await machine.start()
        (error,) = leaves(machine.error)
        assert isinstance(error, Corrupt)
        assert name in str(error)
