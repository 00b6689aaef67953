"""Boot numbers of chunkservers: a copy may run, and the older of two processes stops.

`ChunkBoot.register` returns True if the process took a higher number and must register again.
False is the normal result.
"""

import copy
import random

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.chunkserver.boot import ChunkBoot, ChunkserverSuperseded
from dfs.daemon.gossip_driver import next_boot
from dfs.env import Env
from dfs.testing.clusters.changing_cluster import MapCluster
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.processes import SimProcesses

CHUNKSERVER = 101  # the node number of the first chunkserver of a `MapCluster`


async def run_cluster(body):
    async with SimNetwork(random.Random(1), SystemClock()) as network, trio.open_nursery() as n:
        cluster = MapCluster(1, network, n)
        await cluster.start()
        await body(cluster)
        n.cancel_scope.cancel()


async def started(cluster, disk, kind=ChunkBoot, seed=1):
    """A process on a directory, as far as its boot number is concerned."""
    rnd = random.Random(seed)
    endpoint = cluster.network.endpoint(f"chunks{seed}")
    env = Env(cluster.clock, disk, endpoint, SimProcesses(rnd), rnd)
    keeper = cluster.machines[1].keeper
    boot = kind(env, keeper().node(CHUNKSERVER), keeper, next_boot(disk))
    while await boot.register():
        pass
    return boot


class NeverLater(ChunkBoot):
    """A mutant that never notices a competing process."""

    def is_superseded_by(self, boot, nonce):
        return False


async def test_the_older_of_two_processes_stops():
    async def body(cluster):
        disk = SimDisk(random.Random(2))
        first = await started(cluster, disk)
        assert first.started
        other = copy.deepcopy(disk)
        second = await started(cluster, other, seed=3)
        assert second.boot > first.boot
        with pytest.raises(
            ChunkserverSuperseded, match="another process was started as the same chunkserver"
        ):
            await first.register()
        assert not await second.register()

    await run_cluster(body)


@pytest.mark.parametrize(("kind", "noticed"), [(ChunkBoot, True), (NeverLater, False)])
async def test_a_restored_directory_takes_a_new_number_and_ends_the_other(kind, noticed):
    async def body(cluster):
        disk = SimDisk(random.Random(2))
        old = copy.deepcopy(disk)
        for _ in range(3):
            running = await started(cluster, disk, kind)
            assert not await running.register()
        restored = await started(cluster, old, kind, seed=4)
        assert restored.started
        assert (restored.boot == running.boot + 1) == noticed
        if noticed:
            assert next_boot(old) == restored.boot + 1
            with pytest.raises(ChunkserverSuperseded):
                await running.register()
        else:
            assert not await running.register()

    await run_cluster(body)


async def test_a_server_runs_without_metadata_nodes_and_reports_its_boot_later():
    async def body(cluster):
        for machine in cluster.machines.values():
            machine.crash()
        boot = await started(cluster, SimDisk(random.Random(2)))
        assert not boot.started
        for machine in cluster.machines.values():
            await machine.start()
        assert not await boot.register()
        assert boot.started

    await run_cluster(body)
