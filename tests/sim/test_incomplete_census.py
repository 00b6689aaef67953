"""A census that has not seen all of a volume must not vouch for it."""

import pytest
import trio

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.registry import open_registry
from dfs.client.session.checkpoints import force_checkpoint
from dfs.monitor.census import CensusTaker
from tests.sim.test_volume_states import staged

pytestmark = pytest.mark.full


async def volume_id(stage, name):
    async with open_registry(stage.connect()) as registry:
        return (await registry.find(name)).volume_id


async def hide_root(stage, monkeypatch, hidden):
    """Make the daemons deny the root of volume `one` whenever `hidden(number of the pass)`."""
    volume, passes = await volume_id(stage, "one"), []
    root = (await force_checkpoint(stage.connect(), volume, deadline=30)).root
    await trio.sleep(5)
    held_by, one_pass = CensusTaker._held_by, CensusTaker._pass

    async def counted(self, key):
        passes.append(key)
        return await one_pass(self, key)

    async def without_root(self, *args):
        held = await held_by(self, *args)
        return [name for name in held if name != root or not hidden(passes.count(volume))]

    monkeypatch.setattr(CensusTaker, "_pass", counted)
    monkeypatch.setattr(CensusTaker, "_held_by", without_root)


async def test_a_lost_tree_node_does_not_allow_erasing_the_only_copy_of_a_file(monkeypatch):
    async with staged(one=1) as stage:
        await hide_root(stage, monkeypatch, lambda _: True)
        assert await stage.costs(*stage.holders(), erase=True) == {("unknown", "one")}


@pytest.mark.parametrize("disturbed", [1, 2])
async def test_a_tree_that_vanishes_during_one_pass_does_not_hide_a_loss(monkeypatch, disturbed):
    async with staged(one=1) as stage:
        await stage.restart_all(stage.holders())
        await hide_root(stage, monkeypatch, lambda number: number == disturbed)
        _, volumes = await stage.health()
        assert volumes["one"].state == "damaged"


async def test_a_stale_journal_does_not_allow_erasing_the_only_copy_of_a_file():
    async with staged(5) as stage:
        world = stage.world
        system = set(world.map.volume_replicas(SYSTEM_VOLUME))
        async with open_registry(stage.connect()) as registry:
            for name in "abcdefgh":
                await registry.create(name, {"copies": 1})
                row = world.map.volume_replicas((await registry.find(name)).volume_id)
                if len(system.intersection(row)) < 3:
                    break
        *current, stale = sorted(row, key=system.__contains__)
        await trio.sleep(5)
        world.machines[stale - 1].crash()
        others = set(range(1, 6)).difference(row)
        while not (holders := [n for n in others if len(stage.server(n).store.index)]):
            await stage.write(name)
        for number in current:
            world.machines[number - 1].crash()
        await world.machines[stale - 1].start()
        await trio.sleep(5)
        assert ("unknown", name) in await stage.costs(min(holders), erase=True)
