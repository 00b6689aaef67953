"""Machines are destroyed under load as soon as all daemons are ready, and nothing is lost."""

from dataclasses import astuple, replace
from functools import partial
from random import Random
from unittest.mock import AsyncMock

import pytest
import trio
import trio.lowlevel

from dfs.base.clock import SystemClock
from dfs.base.hashing import PARTITIONS
from dfs.base.ids import CLUSTER_SPACE
from dfs.chunkserver import boot, readiness
from dfs.chunkserver.replication.catchup import CatchUp
from dfs.chunkserver.service import ChunkNode
from dfs.cluster.changes.edits import NewNode, Replace, apply_edits
from dfs.cluster.map import ClusterMap
from dfs.cluster.settings import KEY, ClusterSettings
from dfs.errors import DfsError
from dfs.metadata.digests import TABLES
from dfs.metadata.node import MetadataNode
from dfs.metadata.readiness import MetadataReadiness
from dfs.testing.clusters.changing_cluster import CLUSTER_ID, MapClusterHost, member
from dfs.testing.leader.journal_model import Violation
from dfs.testing.maps import scenario_growth
from dfs.testing.maps.scenario_growth import DataClient, GrowthRun, whole_machine
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_judged
from tests.support.plugins.pinned import expect_violation

pytestmark = pytest.mark.full
CHUNKS = 100  # added to a machine's number, for a chunkserver that is a member of its own


@pytest.fixture(autouse=True)
def probed_daemons(monkeypatch):
    def probed(daemon, *args, **options):
        made = daemon(*args, **options)
        made.metrics_address = "probed"
        return made

    monkeypatch.setattr(scenario_growth, "ChunkNode", partial(probed, ChunkNode))
    monkeypatch.setattr(MapClusterHost, "node_class", staticmethod(partial(probed, MetadataNode)))
    monkeypatch.setattr(boot, "INTERVAL", 1.0)  # Here all metadata nodes change within seconds.


class PoolUpgrade(GrowthRun):
    """As on Kubernetes, a metadata node is replaced and a chunkserver returns with a new disk."""

    def __init__(self, seed):
        super().__init__(seed)
        self.nodes = 3

    def first_map(self):
        servers = (replace(whole_machine(CHUNKS + n), metadata_addr="") for n in (1, 2, 3))
        return ClusterMap.create(CLUSTER_ID, [*map(member, (1, 2, 3)), *servers])

    async def add_chunkserver(self, number):
        if self.nodes == 3:  # In `GrowthThenLoss`, both daemons of a machine are one member.
            number += CHUNKS
        await super().add_chunkserver(number)

    async def reasons(self, host):
        """Why a daemon is not ready. The result is empty if it is ready."""
        (status,), _ = await self.operator.call(host.address, "node.status", timeout=5)
        return status["unhealthy"] or status["catching_up"]

    async def all_ready(self):
        hosts = [*self.cluster.live(), *self.servers.values()]
        end = trio.current_time() + 300
        while True:
            reasons = [await self.reasons(host) for host in hosts]
            if not any(reasons):
                return
            if trio.current_time() > end:
                raise Violation(f"never ready: {reasons}")
            await trio.sleep(0.2)

    async def main(self):
        self.network = SimNetwork(Random(self.random.random()), SystemClock(), reorder=0.02)
        async with self.network, trio.open_nursery() as nursery:
            await self.found(nursery)
            await self.all_ready()
            idle, busy = self.clients = [DataClient(self, n) for n in range(2)]
            async with trio.open_nursery() as load:
                for client in self.clients:
                    load.start_soon(client.run)
                    load.start_soon(client.write_data)
                await self.progress(self.clients)
                idle.stop = True
                await self.disrupt()
                await self.progress([busy])
                busy.stop = True
            idle.chunks, idle.blobs = busy.chunks, busy.blobs  # Its own map has only lost nodes.
            for client in self.clients:
                await client.check_data()
            self.check_journal(busy.volume)
            nursery.cancel_scope.cancel()

    async def disrupt(self):
        rebooted = self.cluster.machines[3], self.servers[CHUNKS + 3]
        for host in rebooted:
            host.crash()
        await self.progress(self.clients[1:])
        for host in rebooted:
            await host.start()
        for number in (1, 2, 3):
            await self.all_ready()
            self.cluster.machines.pop(number).crash()
            self.servers[CHUNKS + number].crash()
            await trio.sleep(self.random.uniform(0, 3))
            old = member(number)
            new = member(self.cluster.newest.number_for_new())
            _number, *description = astuple(new)
            edit = Replace(old.name, NewNode(*description))
            await self.propose(lambda m, edit=edit: apply_edits(m, [edit]))
            await self.cluster.add_machine(new.number)
            await self.add_chunkserver(number)
        await self.all_ready()
        self.check_journal(self.clients[0].volume)


class GrowthThenLoss(PoolUpgrade):
    """A cluster grows from one machine to three, and then loses the first."""

    def __init__(self, seed):
        super().__init__(seed)
        self.nodes = 1
        self.automatic = True

    first_map = GrowthRun.first_map

    async def disrupt(self):
        settings = ClusterSettings(out_after=60.0)
        await self.clients[0].kv("kv.put", CLUSTER_SPACE, KEY, settings.encode(), None)
        for number in (2, 3):
            await self.join(number)
        await self.all_ready()
        self.cluster.machines.pop(1).crash()
        self.servers.pop(1).crash()


class InterruptedRefill(PoolUpgrade):
    async def disrupt(self):
        """The second server is down, and has the last copy of what the third has missed."""
        first, second, third = self.servers.values()
        third.crash()
        await self.clients[0].write_chunk()
        first.crash()
        second.crash()
        await third.start()
        await self.add_chunkserver(1)
        emptied = self.servers[CHUNKS + 1]
        for _ in range(2):
            await trio.sleep(30)
            assert member(second.number).name in await self.reasons(emptied)
            emptied.crash()
            await emptied.start()
        await second.start()
        await self.all_ready()
        second.crash()


class ColdStart(PoolUpgrade):
    async def disrupt(self):
        """A node misses writes. After a power cut, their volume has no leader to send them."""
        machines = self.cluster.machines
        writer = DataClient(self, 2)
        late = machines[3]
        late.crash()
        async with trio.open_nursery() as load:
            load.start_soon(writer.run)
            load.start_soon(writer.write_data)
            for _ in range(3):
                await self.progress([writer])
            writer.stop = True
        expected = contents(machines[2].node)
        for host in machines.values():
            host.crash()
        for host in machines.values():
            await host.start()
            next(w for w in host.node.workers if w.name == "anti-entropy").pause()
        await self.all_ready()
        expected &= contents(machines[2].node)  # It may have lost unsynced entries itself.
        missing = expected - contents(late.node)
        if missing:
            raise Violation(f"a ready node lacks {missing}")


def contents(node):
    """The journal positions of a node, and the partitions in which it has keys or tree nodes."""
    entries = {(volume, n) for volume, seq, _ in node.homes.status() for n in range(1, seq)}
    rows = {(t, p) for t in TABLES for p in range(PARTITIONS) if node.sync.digests.total(t, p)}
    return entries | rows


def run(schedule, seed):
    return run_judged(
        schedule(seed).main, seed=seed, name="readiness", wanted=(Violation, DfsError)
    )


@pytest.mark.parametrize("schedule", [PoolUpgrade, GrowthThenLoss, InterruptedRefill, ColdStart])
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2, 3))])
def test_nothing_is_lost(schedule, seed):
    assert run(schedule, seed) == []


@pytest.mark.mutant
@pytest.mark.slow
@pytest.mark.parametrize("step", ["_fetch_journals", "_fetch_rows"])
def test_mutants_that_skip_a_fetch_fail(monkeypatch, step):
    monkeypatch.setattr(MetadataReadiness, step, AsyncMock())
    expect_violation(partial(run, ColdStart), 0, "a ready node lacks")


@pytest.mark.mutant
@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "rule", "violation"),
    [
        (MetadataReadiness, "obstacle", "waited in vain for a stable map"),
        (readiness.ChunkReadiness, "obstacle", "a synced chunk is lost"),
    ],
)
def test_mutants_that_are_ready_early_fail(monkeypatch, owner, rule, violation):
    monkeypatch.setattr(owner, rule, lambda *_: "")
    monkeypatch.setattr(scenario_growth, "WAIT_TIMEOUT", 60)
    pull = CatchUp.run_once

    async def large_disk(self):
        await trio.sleep(30)
        return await pull(self)

    if owner is not MetadataReadiness:
        monkeypatch.setattr(CatchUp, "run_once", large_disk)
    expect_violation(partial(run, PoolUpgrade), 0, violation)
