"""A session that skips trimmed journal entries still learns the current GC cycle."""

from random import Random

import trio

from dfs.base.gc_epochs import gc_epoch_of
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.session import open_session
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume.entries import NEXT


async def test_a_session_learns_the_gc_cycle_from_the_checkpoint_that_it_jumps_to(monkeypatch):
    monkeypatch.setattr("dfs.metadata.leader.view.tail.TAIL_BYTES", 1)
    async with (
        make_whole_cluster(Random(1)) as world,
        open_session(world.connect("absent"), SYSTEM_VOLUME) as session,
    ):
        world.network.isolate("absent")
        for name in "abc":
            await world.create_volume(name)
            last = await force_checkpoint(world.connect("collector"), SYSTEM_VOLUME, NEXT)
        await trio.sleep(5)
        world.network.heal()
        await session.refresh()
        assert session.min_gc_epoch == gc_epoch_of(last.gc_cycle - 1)
