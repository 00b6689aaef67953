"""A GC cycle commits the restore points of many volumes together."""

import contextlib
from functools import partial
from random import Random

import pytest

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client import states
from dfs.client.registry import VolumeInfo, open_registry
from dfs.client.states import State
from dfs.metadata.gc import history
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.history import HistoryChange, batches
from dfs.metadata.gc.refcounts import RefCounts
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume import entries
from tests.unit.metadata.gc.interruption import Interrupted


@contextlib.asynccontextmanager
async def new_volumes(count):
    """Each new volume has a root directory, and so gets a restore point in the first cycle."""
    async with (
        make_whole_cluster(Random(1)) as world,
        open_registry(world.connect("operator")) as registry,
    ):
        yield world, registry, [await registry.create(f"v{n}") for n in range(count)]


async def restore_points(registry, volumes):
    return [
        len(await registry.read(partial(states.history, volume_id=info.volume_id)))
        for info in volumes
    ]


@pytest.mark.full
@pytest.mark.parametrize(("max_rows", "commits"), [(history.MAX_ROWS, 1), (4, 2)])
async def test_volumes_share_commits_of_a_bounded_size(monkeypatch, max_rows, commits):
    monkeypatch.setattr(history, "MAX_ROWS", max_rows)
    async with new_volumes(6) as (world, registry, volumes):
        kinds = []
        (leader,) = (node for node in world.nodes("metadata") if node.homes.leads(SYSTEM_VOLUME))
        journal = leader.journals.get(SYSTEM_VOLUME)
        journal.subscribe(lambda _, entry: kinds.append(entries.decode(entry).kind))
        report = await GcCycle(world.connect("collector"), RefCounts(":memory:")).run()
        assert kinds.count(entries.DATA) == commits
        assert await restore_points(registry, volumes) == [1] * 6
        assert report.states == 6


@pytest.mark.full
@pytest.mark.parametrize("name_reused", [False, True])
async def test_a_volume_that_is_deleted_during_the_cycle_gets_no_restore_point(name_reused):
    async with new_volumes(3) as (world, registry, volumes):

        async def delete():
            await registry.delete("v1")
            if name_reused:
                await registry.create("v1")

        await Interrupted(world.connect("collector"), RefCounts(":memory:"), then=delete).run()
        assert await restore_points(registry, volumes) == [1, 0, 1]


@pytest.mark.full
async def test_an_unreadable_retention_policy_affects_only_its_volume():
    async with new_volumes(3) as (world, registry, volumes):
        await registry.note("v1", {"history": "from a later release"})
        report = await GcCycle(world.connect("collector"), RefCounts(":memory:")).run()
        assert await restore_points(registry, volumes) == [1, 0, 1]
        assert any(line.startswith("history of volume v1: ") for line in report.held_up)


def test_a_large_change_is_split_with_its_additions_first(monkeypatch):
    monkeypatch.setattr(history, "MAX_ROWS", 4)
    a, b, c = (VolumeInfo(name, name.encode() * 16, 0, {}) for name in "abc")
    s = [State(seq, 0, b"") for seq in range(7)]
    changes = [
        HistoryChange(a, s[:5], s[5:], ["p", "q"]),
        HistoryChange(b, [], [], []),
        HistoryChange(c, s[:1], s[1:3], []),
    ]
    assert list(batches(changes)) == [
        [(a, s[:4], [], [])],
        [(a, s[4:5], s[5:], ["p"])],
        [(a, [], [], ["q"]), (c, s[:1], s[1:3], [])],
    ]
    assert not list(batches([]))
