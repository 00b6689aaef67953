"""A metadata node exits at once after a failed sync, and its next process continues."""

from random import Random

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.errors import DfsError, leaves
from dfs.testing.clusters.metadata_cluster import MetadataCluster
from dfs.testing.simulator.network import SimNetwork

VOLUME = b"v" * 16


@pytest.mark.parametrize("log", ["lsm/", "journals/"])
async def test_a_node_exits_after_a_failed_sync_and_restarts(log):
    network = SimNetwork(Random(1), SystemClock())
    async with network, trio.open_nursery() as nursery:
        c = MetadataCluster(1, network, nursery)
        await c.start()
        node = c.nodes[1]
        assert str(node.node.health) == ""
        await node.node.store.batch([(b"before", b"1")])
        node.disk.fail_next("sync", log)
        if log == "lsm/":
            with pytest.raises(DfsError):
                await node.node.store.batch([(b"key", b"value")])
            assert "Input/output error" in str(node.node.health)
        else:
            await c.nodes[2].node.journals.create(VOLUME, c.genesis(VOLUME), timeout=5)
        await trio.sleep(1)
        assert not node.up
        assert all("Input/output error" in str(e) for e in leaves(node.failures[0]))
        await node.start()
        assert node.node.store.get(b"before") == b"1"
        assert str(node.node.health) == ""
        await node.node.store.batch([(b"key", b"value")])
        nursery.cancel_scope.cancel()
