"""`dfs gc pause` is stored, stops all deletion, and lets restore points continue."""

import pytest
import trio

from dfs.admin import garbage_collection
from dfs.client.cluster import gc_pause
from dfs.client.opening import find_history
from dfs.errors import InvalidArgument
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.job import run_cycle
from dfs.monitor.poller import ClusterMonitor
from tests.unit.metadata.gc.gc_cluster import gc_cluster


async def cycles(gc, times):
    for _ in range(times):
        report = await run_cycle(gc.cluster, gc.counts, urgent=True, dry=False)
        await trio.sleep(5)
    return report


async def history(gc):
    _, points = await find_history(gc.world.connect("reader"), "v")
    return [state.seq for state in points.history]


async def codes(gc):
    return {check.code for check in (await ClusterMonitor(gc.world.connect("m")).poll()).checks}


async def test_a_pause_outlasts_a_restart_and_keeps_garbage_and_restore_points():
    async with gc_cluster(history="1s:10s") as gc:
        operator = gc.world.connect("admin")
        async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:
            await gc.write(fs, b"deleted")
            await cycles(gc, 1)
            (before,) = await history(gc)
            assert await garbage_collection.pause_or_resume(operator, "pause") == []
            await gc.remove(fs, b"deleted")
            for number in range(6):
                await gc.write(fs, b"%d" % number, 10)
                await cycles(gc, 1)
        first, *later = await history(gc)
        assert first == before
        assert 2 <= len(later) < 6, "newer restore points follow their policy"

        for machine in gc.world.machines:
            machine.crash()
        for machine in gc.world.machines:
            await machine.start()
        await trio.sleep(10)
        report = await cycles(gc, 4)
        assert (report.paused, report.deleted, gc.chunks()) == (True, 0, [1, 1, 1])
        assert len((await garbage_collection.status(operator))["paused"]) == 3
        assert "GC_PAUSED" in await codes(gc)
        with pytest.raises(InvalidArgument, match="dfs gc resume"):
            await garbage_collection.run(operator)

        await garbage_collection.pause_or_resume(operator, "resume")
        await cycles(gc, 4)
        assert gc.chunks() == [0, 0, 0]
        assert before not in await history(gc)
        assert "GC_PAUSED" not in await codes(gc)


@pytest.mark.full
async def test_a_pause_stops_the_cycle_that_is_running(monkeypatch):
    async with gc_cluster() as gc:
        async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:
            await gc.write(fs, b"deleted")
            await cycles(gc, 3)
            await gc.remove(fs, b"deleted")
        sweep = GcCycle._sweep

        async def sweep_after_a_pause(*args):
            await gc_pause.set_paused(gc.cluster, paused=True)
            await sweep(*args)
            await gc_pause.set_paused(gc.cluster, paused=False)

        monkeypatch.setattr(GcCycle, "_sweep", sweep_after_a_pause)
        await cycles(gc, 5)
        assert gc.chunks() == [1, 1, 1]
