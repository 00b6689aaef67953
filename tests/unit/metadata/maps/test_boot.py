"""Boot numbers: restored and doubled directories refuse to run, whole clusters start."""

import copy
import random
from unittest.mock import AsyncMock

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.cluster.formats import NEWEST, PLAIN
from dfs.env import Priority, RequestContext
from dfs.errors import Busy, ConfigError, DfsError
from dfs.metadata.kv.format_switch import RegisterFormatSwitch
from dfs.metadata.maps import boot as module
from dfs.metadata.maps.boot import BootGuard
from dfs.metadata.maps.lineage import DirectoryLineage
from dfs.testing.clusters.changing_cluster import MapCluster, member
from dfs.testing.simulator.configuration import SHIPPED, configured
from dfs.testing.simulator.network import SimNetwork


@pytest.fixture(autouse=True)
def _without_lineage(monkeypatch):
    """Boot numbers must hold by themselves, as they do beside nodes of older releases."""
    monkeypatch.setattr(DirectoryLineage, "rule_reverted_at", lambda _self, _seen: None)


async def run_cluster(body, nodes=3):
    async with SimNetwork(random.Random(1), SystemClock()) as network, trio.open_nursery() as n:
        cluster = MapCluster(1, network, n, nodes=nodes)
        await body(cluster)
        n.cancel_scope.cancel()


async def admitted(machine, within=30):
    with trio.fail_after(within):
        while not (machine.node and machine.node.boot and machine.node.boot.admitted.is_set()):
            assert machine.error is None, machine.error
            await trio.sleep(0.1)


def refusal(machine):
    (error,) = machine.error.exceptions
    while isinstance(error, BaseExceptionGroup):
        (error,) = error.exceptions
    return error


async def test_a_whole_cluster_starts_and_one_dead_peer_does_not_matter():
    async def body(cluster):
        await cluster.machines[1].start()
        await trio.sleep(5)
        assert not cluster.machines[1].node.boot.admitted.is_set()
        client = cluster.network.endpoint("client")
        (role, *_), _ = await client.call(cluster.machines[1].address, "ping", timeout=1)
        assert role == "metadata"
        with pytest.raises(DfsError, match="starting"):
            await client.call(cluster.machines[1].address, "vol.sync", (bytes(16),), timeout=20)
        await cluster.machines[2].start()
        await admitted(cluster.machines[1])
        await admitted(cluster.machines[2])

    await run_cluster(body)


async def test_a_starting_node_refuses_a_request_that_is_past_its_deadline():
    async def body(cluster):
        await cluster.machines[1].start()
        (gated,) = cluster.machines[1].node.boot.gate({"kv.get": None}).values()
        late = RequestContext("client", 0, cluster.clock.monotonic() - 1, Priority.HIGH)
        with pytest.raises(Busy, match="starting"):
            await gated(late, (), memoryview(b""))

    await run_cluster(body)


def test_a_majority_of_the_metadata_nodes_must_record_the_boot():
    assert [BootGuard.rule_needed(None, n) for n in (1, 2, 3, 4, 5)] == [1, 2, 2, 3, 3]


@pytest.mark.full
@pytest.mark.parametrize("checked", [True, False])
async def test_an_older_copy_of_a_directory_refuses_to_start(checked, monkeypatch):
    async def body(cluster):
        await cluster.start()
        for machine in cluster.machines.values():
            await admitted(machine)
        machine = cluster.machines[3]
        machine.crash()
        old = copy.deepcopy(machine.disk)
        await machine.start()
        await admitted(machine)
        machine.crash()
        machine.disk = old
        await machine.start()
        await trio.sleep(5)
        if not checked:
            assert machine.node.boot.admitted.is_set(), "the rule is broken, so it runs"
            return
        assert not machine.up
        assert isinstance(refusal(machine), ConfigError)
        assert "older copy" in str(refusal(machine))
        assert "dfs cluster node replace" in str(refusal(machine))

    if not checked:
        monkeypatch.setattr(BootGuard, "rule_later", lambda _self, _seen, _reported: False)
        monkeypatch.setattr(BootGuard, "rule_needed", lambda _self, _count: 1)
    await run_cluster(body)


@pytest.mark.full
@pytest.mark.parametrize("repeated", [True, False])
async def test_a_copy_is_refused_however_often_it_is_started(repeated, monkeypatch):
    """Supervisors restart the refused copy; afterwards the real node still starts and serves."""

    async def body(cluster):
        await cluster.start()
        for machine in cluster.machines.values():
            await admitted(machine)
        machine = cluster.machines[3]
        machine.crash()
        new, old = machine.disk, copy.deepcopy(machine.disk)
        await machine.start()
        await admitted(machine)
        machine.crash()
        machine.disk = old
        refused = []
        for _ in range(4):
            await machine.start()
            await trio.sleep(5)
            refused.append(not machine.up)
            if machine.up:
                machine.crash()
        assert all(refused) == repeated
        machine.disk = new
        await machine.start()
        if repeated:
            await admitted(machine)
        else:
            await trio.sleep(5)
            assert not machine.up, "the copy is taken for the node, and the node for a copy"

    if not repeated:
        monkeypatch.setattr(BootGuard, "rule_repeated", lambda _self: False)
    await run_cluster(body)


@pytest.mark.full
async def test_a_start_that_was_cut_short_does_not_lock_the_node_out(monkeypatch):
    """A node that is killed after peers may have recorded its number uses the next number."""
    taken = trio.Event()

    def take(self, number):
        real(self, number)
        taken.set()

    real = BootGuard._take
    monkeypatch.setattr(BootGuard, "_take", take)

    async def body(cluster):
        nonlocal taken
        await cluster.start()
        for machine in cluster.machines.values():
            await admitted(machine)
        machine = cluster.machines[3]
        before = machine.node.boot.boot
        for _ in range(3):
            machine.crash()
            taken = trio.Event()
            await machine.start()
            await taken.wait()
            assert not machine.node.boot.admitted.is_set()
        await admitted(machine)
        assert machine.node.boot.boot == before + 3

    await run_cluster(body)


async def test_the_first_of_two_processes_stops():
    async def body(cluster):
        await cluster.start()
        for machine in cluster.machines.values():
            await admitted(machine)
        first = cluster.machines[3]
        first.node.boot.on_superseded("another process runs as node3")
        await trio.sleep(1)
        assert not first.up
        assert "another process" in str(refusal(first))

    await run_cluster(body)


@pytest.mark.full
async def test_a_removed_node_learns_of_its_removal():
    async def body(cluster):
        await cluster.start()
        for machine in cluster.machines.values():
            await admitted(machine)
        old = cluster.newest
        for n in (1, 2):
            keeper = cluster.machines[n].keeper
            keeper.current = old.successor([*old.nodes[:2], *old.nodes[3:], member(4)])
        cluster.machines[3].crash()
        await cluster.machines[3].start()
        await trio.sleep(5)
        assert "was removed from the cluster" in str(refusal(cluster.machines[3]))

    await run_cluster(body)


@pytest.mark.full
async def test_numbers_grow_while_a_node_runs():
    async def body(cluster):
        await cluster.start()
        for machine in cluster.machines.values():
            await admitted(machine)
        before = cluster.machines[1].node.boot.boot
        await trio.sleep(module.BUMP + 60)
        assert cluster.machines[1].node.boot.boot > before

    await run_cluster(body)


async def test_a_duplicate_process_without_traffic_is_detected():
    """A process on a copy has reported a later number, which the first process finds by polling."""

    async def body(cluster):
        await cluster.start()
        for machine in cluster.machines.values():
            await admitted(machine)
        first = cluster.machines[3]
        twin = cluster.network.endpoint("twin")
        node_id = cluster.machines[1].node._get_map().node(3).node_id
        for number in (1, 2):
            args = (3, node_id, first.node.boot.boot + 1, b"another nonce...")
            address = cluster.machines[number].address
            await twin.call(address, "node.boot", args, timeout=2)
        assert first.error is None
        await trio.sleep(2 * module.LOG_INTERVAL)
        assert isinstance(refusal(first), ConfigError)
        assert "another process runs as the same node" in str(refusal(first))

    await run_cluster(body)


@pytest.mark.full
@pytest.mark.parametrize("notified", [True, False])
async def test_a_copy_with_an_old_map_asks_the_members_of_the_newest_one(notified, monkeypatch):
    """A majority of an old map may have left, which the remaining nodes report."""

    async def body(cluster):
        await cluster.start()
        for machine in cluster.machines.values():
            await admitted(machine)
        first = cluster.machines[1]
        boot = first.node.boot
        old = cluster.newest
        second = cluster.machines[2].keeper
        second.current = new = old.successor([*old.nodes, member(4)])
        assert new.epoch == old.epoch + 1
        boot.noted.clear()
        failures = await boot._report_to_all(old, [2])
        assert (2 in failures) == notified
        assert (first.keeper() == new) == notified
        assert (2 in boot.noted) != notified

    if not notified:
        monkeypatch.setattr(BootGuard, "rule_outdated", lambda _self, _theirs, _here: False)
    await run_cluster(body)


async def test_a_node_knows_a_switch_that_it_missed_before_it_serves(monkeypatch):
    async def body(cluster):
        await cluster.start()
        for machine in cluster.machines.values():
            await admitted(machine)
        returning, *others = cluster.machines.values()
        returning.crash()
        for machine in others:
            await machine.node.kv.format.adopt(NEWEST)
        monkeypatch.setattr(RegisterFormatSwitch, "run", AsyncMock())  # no later survey
        await returning.start()
        await admitted(returning)
        assert returning.node.kv.format.allows_format_6

    with configured(SHIPPED._replace(format=PLAIN)):
        await run_cluster(body)
