"""A member that was away while all the others were replaced finds the new ones."""

from random import Random

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.base.ids import MAP_JOURNAL
from dfs.testing.clusters.changing_cluster import MapCluster, member
from dfs.testing.simulator.network import SimNetwork

VOLUME = b"v" * 16


@pytest.mark.full
async def test_journals_catch_up_though_no_member_that_they_know_is_left():
    async with SimNetwork(Random(1), SystemClock()) as network, trio.open_nursery() as nursery:
        cluster, operator = MapCluster(1, network, nursery), network.endpoint("operator")
        await cluster.start()
        await cluster.create(VOLUME, operator)
        old = cluster.newest
        staying = [node for node in old.nodes if node.number not in (2, 3)]
        new = old.begin([*staying, member(4), member(5)], leaving=(2, 3))
        assert await cluster.propose(operator, new)
        await trio.sleep(1)
        away = cluster.machines[1]
        away.crash()
        newcomers = [await cluster.add_machine(number) for number in (4, 5)]
        for _ in range(120):
            await trio.sleep(1)
            if cluster.newest.transition is None:
                break
        assert cluster.newest.transition is None
        await trio.sleep(3)
        for machine in cluster.live():
            machine.crash()  # the new nodes too, because a leader would announce the chosen entries
        for machine in (*newcomers, away):
            await machine.start()
        await trio.sleep(30)
        found = [set(away.node.journals.get(name).members) for name in (VOLUME, MAP_JOURNAL)]
        assert found == [{1, 4, 5}, {1, 4, 5}]
        nursery.cancel_scope.cancel()
