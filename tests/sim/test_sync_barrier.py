"""The wait behind sync(2), syncfs(2) and unmounts, in outages."""

import errno

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.errors import FsError
from dfs.fuse.barrier.waiting import SHORT_TIMEOUT, TIMEOUT, SyncBarrier
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.hard_scene import cluster_with_volume, mount
from tests.sim.lease_stories import lease, lingering, two_directories


async def failure_time(barrier):
    began = trio.current_time()
    with pytest.raises(FsError) as caught:
        await barrier.wait()
    assert caught.value.errno == errno.EIO
    return trio.current_time() - began


async def a_short_outage_only_delays_the_wait():
    with lingering():
        async with two_directories("rw") as (world, a, _b, holder, other):
            await lease(holder, a)
            barrier = SyncBarrier(holder)
            world.network.isolate("client0")
            await barrier.wait()  # It has nothing to wait for.
            await holder.mkdir(a, b"new", 0o755)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(barrier.wait)
                await trio.sleep(5)
                assert nursery.child_tasks
                world.network.heal()
            world.network.isolate("client0")
            assert await other.lookup(a, b"new")
            world.network.heal()


async def a_long_outage_fails_the_wait_of_a_soft_mount_and_keeps_the_changes():
    with lingering():
        async with two_directories("rw") as (world, a, _b, holder, other):
            await lease(holder, a)
            recovered = trio.Event()

            async def note_recovery():
                recovered.set()

            barrier = SyncBarrier(holder, is_attached=lambda: True)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(barrier.run, note_recovery)
                world.network.isolate("client0")
                await holder.mkdir(a, b"new", 0o755)
                assert await failure_time(barrier) < TIMEOUT + 1
                assert barrier.has_changes()
                await trio.sleep(10)
                assert await failure_time(barrier) < SHORT_TIMEOUT + 1
                assert not recovered.is_set()
                world.network.heal()
                await recovered.wait()
                await barrier.wait()
                assert await other.lookup(a, b"new")
                nursery.cancel_scope.cancel()


async def a_hard_mount_waits_until_it_is_detached():
    attached = True
    async with cluster_with_volume() as world, mount(world, "a") as fs:
        _, handle = await fs.create(ROOT_INO, b"file", 0o644)
        world.network.isolate("a")
        await fs.write(handle, 0, b"accepted")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(failure_time, SyncBarrier(fs, is_attached=lambda: attached))
            await trio.sleep(5 * TIMEOUT)
            assert nursery.child_tasks
            attached = False
            nursery.cancel_scope.relative_deadline = TIMEOUT + 1
        assert not nursery.cancel_scope.cancelled_caught
        world.network.heal()


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize(
    "story",
    [
        a_short_outage_only_delays_the_wait,
        a_hard_mount_waits_until_it_is_detached,
        a_long_outage_fails_the_wait_of_a_soft_mount_and_keeps_the_changes,
    ],
)
def test_story(story, seed):
    run_seeded(story, seed=seed)
