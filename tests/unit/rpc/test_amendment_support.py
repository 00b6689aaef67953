"""Amendments stay safe if a voter returns with release 0.3."""

import pytest

from dfs.cluster.changes.amendments import ChangeMustWait
from dfs.cluster.changes.edits import Remove, SetWeight, apply_edits
from dfs.cluster.map import CHUNK, METADATA
from dfs.rpc.amendment_support import require_amendments
from tests.support.clusters.fakecluster import FakeCluster

pytestmark = pytest.mark.full


async def test_a_drained_server_with_chunks_is_not_removed_while_a_voter_is_down():
    cluster, status = FakeCluster(6), {"version": "0.4.0", "chunks": 1}
    cluster.answers["node.status"] = (status,)
    drained = apply_edits(cluster.map, [SetWeight("node6", CHUNK, 0.0)]).finish_chunks()
    moving = apply_edits(drained, [SetWeight("node4", CHUNK, 2.0)])
    removal = apply_edits(moving, [Remove("node6")])
    await require_amendments(cluster, moving, removal)

    cluster.down.add(moving.address(METADATA, moving.voters[0]))
    with pytest.raises(ChangeMustWait, match="drain node6 now"):
        await require_amendments(cluster, moving, removal)
    await require_amendments(cluster, moving, apply_edits(moving, [Remove("node5")]))
    status["chunks"] = 0
    await require_amendments(cluster, moving, removal)
