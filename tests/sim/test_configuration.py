"""Simulated clusters have the shipped configuration, unless a seed or a test asks for another."""

from random import Random

import pytest
import trio
from click.testing import CliRunner

from dfs.cli.monitoring.sim_cmd import sim
from dfs.cluster.formats import NEWEST, ORDERED, PLAIN
from dfs.cluster.map import METADATA
from dfs.rpc import calls
from dfs.rpc.flow.slow_requests import slow_requests_of
from dfs.testing.client import scenario_volume
from dfs.testing.clusters.changing_cluster import MapCluster
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.clusters.metadata_cluster import MetadataCluster
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.configuration import SHIPPED, SimConfiguration, choose_configuration
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_scenario
from dfs.wire.methods import reg_rpc

SEEDS = range(1000)
ALL = [
    SimConfiguration(number, has_links)
    for number in range(PLAIN, NEWEST + 1)
    for has_links in (True, False)
]


def first_seed_with(configuration):
    return next(seed for seed in SEEDS if choose_configuration(seed) == configuration)


def test_most_seeds_have_the_shipped_configuration_and_the_others_have_all_the_rest():
    chosen = [choose_configuration(seed) for seed in SEEDS]
    assert SimConfiguration(NEWEST, has_links=True) == SHIPPED
    assert chosen.count(SHIPPED) > len(SEEDS) * 2 / 3
    assert set(chosen) == set(ALL)
    assert min(choose_configuration(seed, ORDERED).format for seed in SEEDS) == ORDERED


@pytest.mark.parametrize("configuration", ALL, ids=lambda each: f"{each.format}-{each.has_links}")
def test_a_cluster_takes_and_keeps_the_configuration_of_its_seed(configuration):
    async def observe():
        async with make_whole_cluster(Random(1)) as world:
            world.machines[0].crash()
            await world.machines[0].start()
            await trio.sleep(1)
            (in_use,) = {node.kv.format.in_use for node in world.nodes(METADATA)}
            return in_use, slow_requests_of(world.connect("client").rpc).are_possible

    assert run_scenario(observe, seed=first_seed_with(configuration)) == configuration


@pytest.mark.parametrize("cluster_class", [MetadataCluster, MapCluster])
async def test_a_cluster_without_chunkservers_has_the_newest_format(cluster_class):
    async with SimNetwork(Random(1), SimClock()) as network, trio.open_nursery() as nursery:
        await cluster_class(1, network, nursery).start()
        rpc = network.endpoint("client")
        request = reg_rpc.RegFormatRequest(PLAIN)
        reply, _ = await calls.call(rpc, "tcp://node1:1", reg_rpc.FORMAT, request, timeout=1)
        assert reply.in_use == NEWEST
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("result", [[], ["broken"], RuntimeError()], ids=repr)
def test_the_command_names_the_configuration_of_a_seed_that_fails(monkeypatch, result):
    async def play():
        if isinstance(result, Exception):
            raise result
        return result

    monkeypatch.setattr(scenario_volume, "run", lambda seed, **_: run_scenario(play, seed=seed))
    seed = first_seed_with(SimConfiguration(ORDERED, has_links=False))
    done = CliRunner().invoke(sim, ["--scenario", "volume", "--seeds", str(seed)])
    line = f"seed {seed} ran with cluster format {ORDERED} of {NEWEST}, on one machine\n"
    assert done.stderr == (line if result else "")
