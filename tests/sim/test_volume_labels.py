"""A program's label has no effect, even if dfs has a parameter of the same name."""

from random import Random

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client import registry
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.metadata.leader.clients.spent_nonces import SpentNonces
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume.entries import BARRIER
from dfs.volume.records.labels import LEADER_PARAMS
from dfs.volume.records.params import VolumeParams
from tests.sim.eviction_stories import restart_all_nodes
from tests.sim.volume_setup import leader
from tests.unit.client.support import read_file, write_file

pytestmark = pytest.mark.full


DATA = Random(2).randbytes(300_000)


@pytest.fixture(autouse=True)
def first_tree_of_release_0_1(monkeypatch):
    """That release does not copy the parameter "secret" into the tree."""
    make = registry._make_first_tree

    def make_without_labels(txn, session, info):
        make(txn, session, info._replace(params={"created": info.params["created"]}))

    monkeypatch.setattr(registry, "_make_first_tree", make_without_labels)


async def create_unchecked(world, labels):
    """Create the volume like release 0.1, which stores any label."""
    async with registry.open_registry(world.connect("creator")) as volumes:
        params = {"salt": b"s" * 16, "chunk_size": 4 << 20, "compress": True, "class": "strict"}
        new = volumes.new("v", params | labels)
        begun = await volumes.session.transact(lambda txn: registry.begin(txn, new))
        return await volumes.finish(begun)


async def write(world):
    async with world.filesystem(world.connect("writer"), "v") as fs:
        await write_file(fs, ROOT_INO, b"file", DATA)


async def read(world, name=b"file"):
    async with world.filesystem(world.connect("reader"), "v") as fs:
        found = await fs.lookup(ROOT_INO, name)
        return await read_file(fs, found.ino)


async def collect(operator, counts, cycles):
    """Run GC cycles, and return the report of the last one."""
    for _ in range(cycles - 1):
        await GcCycle(operator, counts, urgent=True).run()
    return await GcCycle(operator, counts, urgent=True).run()


@pytest.mark.parametrize("value", ["text", 2026, -3, True, ((1, 2, 3),)], ids=repr)
async def test_a_label_has_no_effect(value):
    labels = dict.fromkeys([*LEADER_PARAMS, "secret", "geo", "received", "csi"], value)
    async with make_whole_cluster(Random(1)) as world:
        operator = world.connect("operator")
        counts = RefCounts(":memory:")
        await create_unchecked(world, labels)
        await collect(operator, counts, 2)
        await write(world)
        assert not (await collect(operator, counts, 4)).held_up
        await restart_all_nodes(world)
        assert await read(world) == DATA
        stored = await registry.open_volume_by_name(operator, "v")
        assert set(labels) & set(stored.params) == set(LEADER_PARAMS)


@pytest.mark.parametrize("value", ["text", ("a", "b"), (("a", "b", "c"),)], ids=repr)
async def test_the_leader_ignores_a_label_in_an_older_checkpoint(value, monkeypatch):
    labels = dict.fromkeys(set(LEADER_PARAMS) - {"round"}, value)
    save = SpentNonces.save
    async with make_whole_cluster(Random(1)) as world:
        info = await create_unchecked(world, {})
        await write(world)
        with monkeypatch.context() as patch:
            patch.setattr(SpentNonces, "save", lambda self, params: save(self, params) | labels)
            for _ in range(3):
                await force_checkpoint(world.connect("operator"), info.volume_id, BARRIER)
        await restart_all_nodes(world)
        assert await read(world) == DATA


@pytest.mark.parametrize("label", [2026, 1_800_000_000, 1_800_000_000 * 10**9])
async def test_the_gc_keeps_the_data_of_a_volume_whose_cycle_is_ahead_and_catches_up(label):
    async with make_whole_cluster(Random(1)) as world:
        operator = world.connect("operator")
        counts = RefCounts(":memory:")
        info = await create_unchecked(world, {})
        await collect(operator, counts, 2)
        await write(world)
        # A label "round" in a checkpoint of release 0.1 has this effect.
        leader(world, info.volume_id).term.core.gc_cycle = label
        assert "ahead of" in str((await collect(operator, counts, 1)).held_up)
        async with world.filesystem(world.connect("writer"), "v") as fs:
            await write_file(fs, ROOT_INO, b"later", DATA[::-1])
        report = await collect(operator, counts, 5)
        assert (report.round, report.held_up) == (label + 5, [])
        await restart_all_nodes(world)
        assert not (await collect(operator, counts, 4)).held_up
        assert await read(world) == DATA
        assert await read(world, b"later") == DATA[::-1]


def test_all_parameters_of_the_leader_are_listed():
    declared = list(VolumeParams.__annotations__)
    maintained = set(declared[declared.index("round") :])
    assert maintained - {"format_6"} == set(LEADER_PARAMS)
