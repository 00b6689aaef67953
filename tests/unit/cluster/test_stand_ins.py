"""Holders of hinted blobs during membership changes."""

from random import Random

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.base.hashing import digest
from dfs.cluster.changes.joint_quorum import MetadataProgress, bitmap, blockers_of
from dfs.cluster.map import METADATA
from dfs.cluster.stand_ins import candidates, handoff_veto, holders_suffice
from dfs.errors import StaleEpoch
from dfs.testing.clusters.changing_cluster import MapCluster, first_map, member
from dfs.testing.simulator.network import SimNetwork


def test_joining_and_leaving_nodes_are_no_holders():
    moving = first_map(5).begin([*first_map(5).nodes, member(6)], leaving=[5])
    assert set(candidates(moving, 0)) == {1, 2, 3, 4}
    assert not holders_suffice(moving, 0, {1, 5, 6})


def test_one_holder_delays_a_removal_but_not_an_addition():
    first = first_map(5)
    assert handoff_veto(first) == handoff_veto(first.begin([*first.nodes, member(6)])) == ()
    ending = first.begin(first.nodes, leaving=[5])
    assert handoff_veto(ending.advance()) == ()
    pushed = dict.fromkeys(range(1, 6), bitmap(range(4096)))
    reports = dict.fromkeys(range(1, 6), MetadataProgress(ending.epoch, pushed))
    assert not blockers_of(ending, METADATA, reports)
    veto = MetadataProgress(ending.epoch, pushed, handoff_veto(ending))
    reports[2] = MetadataProgress.from_fields(veto.fields())
    blockers = blockers_of(ending, METADATA, reports)
    assert blockers
    assert "tree nodes on node2 are not handed over" in blockers.reasons[0]


async def test_a_node_holds_nothing_for_an_older_map_even_if_the_replicas_are_the_same():
    second = first_map(3).with_operators([b"o" * 16])
    async with SimNetwork(Random(1), SystemClock()) as network, trio.open_nursery() as nursery:
        await MapCluster(1, network, nursery, initial=second).start()
        call = network.endpoint("client").call
        request = (second.address(METADATA, 1), "blob.hold", (((digest(b"a"), 1),),), [b"a"])
        assert (await call(*request, timeout=10, epoch=2))[0] == (1,)
        with pytest.raises(StaleEpoch):
            await call(*request, timeout=10, epoch=1)
        nursery.cancel_scope.cancel()
