"""A node passes its map to the processes that it starts, and replicas may move while they run."""

import os

import pytest
import trio

from dfs.cluster.map import ClusterMap
from dfs.metadata.gc.job import collect
from tests.support.clusters.localcluster import LocalCluster


@pytest.fixture
def cluster(tmp_path):
    c = LocalCluster(tmp_path, 4)
    try:
        yield c.init().up()
    finally:
        c.destroy()


@pytest.mark.full
def test_a_gc_cycle_learns_that_replicas_have_moved(cluster, tmp_path):
    data = tmp_path / "data"
    data.write_bytes(os.urandom(30_000))
    cluster.dfs("volume", "create", "v")
    cluster.dfs("put", data, "v:/data")
    old = (cluster.dir / "node1" / "map").read_bytes()
    cluster.apply("drain", "node4")
    assert ClusterMap.decode(old).epoch < cluster.map().epoch

    async def second_round():
        with trio.fail_after(30):
            # If a node runs its own cycle in between, ours counts as a first cycle again.
            while True:
                last = await collect(old, str(tmp_path / "counts"), False, False)
                if not any("first GC cycle" in why for why in last["held_up"]):
                    return last

    last = trio.run(second_round)
    assert last["held_up"] == ()
    assert last["totals"]["chunks"] == 1
