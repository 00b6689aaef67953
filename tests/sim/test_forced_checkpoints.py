"""Forced checkpoints of a busy volume whose tree builds are slower than the callers' polling."""

from itertools import count
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.errors import InvalidArgument
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume import entries
from tests.sim.volume_setup import leader, make_volume
from tests.unit.client.support import write_file

BUILD = 3.0  # simulated seconds


@pytest.mark.full
@pytest.mark.parametrize("number", [entries.SAME, entries.JOURNALED])
async def test_waiting_callers_build_no_backlog(number):
    def slow(builder):
        async def build(*args):
            await trio.sleep(BUILD)
            return await builder(*args)

        return build

    async def write(fs):
        for n in count():
            await write_file(fs, ROOT_INO, b"%d" % n, b"data")
            await fs.session.commit_pending()
            await trio.sleep(0.2)

    async def force_repeatedly(name):
        cluster = world.connect(name)
        for _ in range(4):
            await trio.sleep(world.random.uniform(0.5, 2))
            committed = leader(world, volume).term.core.last_data
            found = await force_checkpoint(cluster, volume, number, deadline=3 * BUILD)
            assert found.seq >= committed

    async with make_whole_cluster(Random(1)) as world:
        world.wrap_folder = slow
        for machine in world.machines:
            machine.crash()
            await machine.start()
        volume = await make_volume(world, "busy")
        async with (
            world.filesystem(world.connect("writer"), "busy") as fs,
            trio.open_nursery() as writing,
        ):
            writing.start_soon(write, fs)
            async with trio.open_nursery() as callers:
                callers.start_soon(force_repeatedly, "mirror")
                callers.start_soon(force_repeatedly, "backup")
            writing.cancel_scope.cancel()


@pytest.mark.full
async def test_an_unknown_round_does_not_reach_the_journal():
    async with make_whole_cluster(Random(1)) as world:
        volume = await make_volume(world, "v")
        cluster = world.connect("operator")
        for number in range(-9, entries.JOURNALED):
            with pytest.raises(InvalidArgument, match=f"round of a checkpoint is {number}"):
                await force_checkpoint(cluster, volume, number)
        async with world.filesystem(world.connect("writer"), "v") as fs:
            await write_file(fs, ROOT_INO, b"file", b"data")
            await fs.session.commit_pending()
