"""A program's label has no effect, even if the leader has a parameter of the same name."""

from random import Random

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client import registry
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume.entries import BARRIER
from dfs.volume.records.leader_params import LEADER_PARAMS
from dfs.volume.records.params import VolumeParams
from tests.sim.eviction_stories import restart_all_nodes
from tests.unit.client.support import read_file, write_file

pytestmark = pytest.mark.full


async def use_labelled_volume(value):
    labels = dict.fromkeys(LEADER_PARAMS, value)
    async with make_whole_cluster(Random(1)) as world:
        operator = world.connect("operator")
        info = await registry.create_volume(operator, "v", labels)
        async with world.filesystem(world.connect("writer"), "v") as fs:
            await write_file(fs, ROOT_INO, b"file", b"data")
        for _ in range(3):
            assert (await force_checkpoint(operator, info.volume_id, BARRIER)).gc_cycle == 0
        await restart_all_nodes(world)
        async with world.filesystem(world.connect("reader"), "v") as fs:
            found = await fs.lookup(ROOT_INO, b"file")
            assert await read_file(fs, found.ino) == b"data"
        stored = await registry.open_volume_by_name(operator, "v")
        assert labels.items() <= stored.params.items()


@pytest.mark.parametrize("value", ["text", 7, True, ((1, 2, 3),)], ids=repr)
async def test_a_new_journal_does_not_get_the_label(value):
    await use_labelled_volume(value)


@pytest.mark.parametrize("value", ["text", ("a", "b"), (2026,), {"key": "value"}], ids=repr)
async def test_the_leader_ignores_the_label_in_an_older_journal(value, monkeypatch):
    monkeypatch.setattr(registry, "LEADER_PARAMS", {})
    await use_labelled_volume(value)


def test_all_parameters_of_the_leader_are_listed():
    declared = list(VolumeParams.__annotations__)
    maintained = set(declared[declared.index("round") :])
    assert maintained - {"format_6"} == set(LEADER_PARAMS)
