"""No node can lead a volume, because its journal has an entry that they cannot read."""

import logging
from random import Random

import pytest

from dfs.client.diagnosis import VolumeSilent
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.errors import Corrupt
from dfs.metadata.leader.core import LeaderCore
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.sim.eviction_stories import restart_all_nodes
from tests.sim.volume_setup import make_volume

CAUSE = "journal entry 1 is malformed"


@pytest.mark.full
async def test_each_node_logs_the_cause_once(monkeypatch, caplog):
    caplog.set_level(logging.ERROR, "dfs.metadata.leader.replica")
    apply_entry = LeaderCore.apply_entry

    def fail_in_the_volume(core, seq, entry):
        answers = apply_entry(core, seq, entry)
        if core.params.get("name") == "v":
            raise Corrupt(CAUSE)
        return answers

    async with make_whole_cluster(Random(1)) as world:
        volume = await make_volume(world, "v")
        monkeypatch.setattr(LeaderCore, "apply_entry", fail_in_the_volume)
        await restart_all_nodes(world)
        with pytest.raises(VolumeSilent, match=CAUSE):
            await force_checkpoint(world.connect("operator"), volume, deadline=30)

    errors = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
    assert set(errors) == {f"volume {volume.hex()}: this node cannot lead it: {CAUSE}"}
    assert len(errors) <= len(world.machines)
