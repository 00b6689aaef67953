"""The simulator's default cluster is configured like one that `dfs cluster init` has founded."""

from random import Random

import pytest
import trio

from dfs.client.registry import create_volume
from dfs.client.session.session import open_session
from dfs.cluster.formats import PLAIN
from dfs.cluster.map import CHUNK, METADATA
from dfs.rpc import calls
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.seeded import run_seeded
from dfs.wire.methods import reg_rpc


async def formats_of(cluster):
    """What the daemons say about formats."""
    nodes = cluster.get_map().nodes
    found = set()
    request = reg_rpc.RegFormatRequest(PLAIN)
    for role in METADATA, CHUNK:
        for address in filter(None, (node.address(role) for node in nodes)):
            reply, _ = await calls.call(cluster.rpc, address, reg_rpc.FORMAT, request, timeout=30)
            found.add((role, reply))
    return found


async def volume_of(cluster):
    """The parameters that the writer of a new volume gets, without its salt and its time."""
    info = await create_volume(cluster, "v")
    async with open_session(cluster, info.volume_id) as first:
        with trio.move_on_after(60):  # A real node must first learn that there are no mirrors.
            while not first.allows_format_6:
                await trio.sleep(0.1)
                await first.refresh()
        async with open_session(cluster, info.volume_id) as session:
            return {**session.params, "salt": None, "created": None}


async def describe(cluster):
    return await formats_of(cluster), await volume_of(cluster)


@pytest.mark.full
def test_a_simulated_and_a_real_new_cluster_have_the_same_formats(cluster):
    async def describe_simulated():
        async with make_whole_cluster(Random(1)) as world:
            return await describe(world.connect("client"))

    assert run_seeded(describe_simulated, seed=0) == cluster.ask(describe)
