"""A wall clock that jumps does not expire history."""

from functools import partial

import pytest
import trio

from dfs.client import states
from dfs.client.history.pins import pin
from dfs.client.registry import open_registry
from dfs.client.snapshots import create_snapshot, list_snapshots
from dfs.metadata.gc import retentionclock
from dfs.metadata.gc.job import run_cycle
from dfs.metadata.gc.retentionclock import Reading
from dfs.testing.clusters.chunk_cluster import SimClock
from tests.unit.metadata.gc.gc_cluster import gc_cluster

MINUTE = 60 * 10**9
HOUR, DAY = 60 * MINUTE, 1440 * MINUTE
START = 20_000 * DAY


def rounds_until_believed(jump):
    reading = Reading(START, START).advanced(START + jump)
    for minutes in range(1, 3000):
        reading = reading.advanced(START + jump + minutes * MINUTE)
        assert reading.now <= START + (minutes + 10) * MINUTE
        if reading.may_catch_up:
            return minutes
    return None


def test_a_jump_is_believed_after_its_own_length_or_a_day():
    assert 100 <= rounds_until_believed(2 * HOUR) <= 120
    assert rounds_until_believed(40 * DAY) == 1440


def test_a_clock_that_goes_back_and_returns_expires_nothing_early():
    reading = Reading(START, START).advanced(5 * MINUTE)
    assert reading.now == 5 * MINUTE
    assert reading.advanced(START + MINUTE) == Reading(START + MINUTE, START + MINUTE)


class Wrong(SimClock):
    ahead = 0

    def time_ns(self):
        return super().time_ns() + self.ahead


async def one_round(gc):
    report = await run_cycle(gc.cluster, gc.counts, urgent=False, dry=False)
    await trio.sleep(5)
    return report


@pytest.mark.full
async def test_history_and_pins_survive_a_round_with_all_clocks_a_month_ahead():
    async with (
        gc_cluster(history="1s:30d") as gc,
        gc.world.filesystem(gc.world.connect("c"), "v") as fs,
        open_registry(gc.world.connect("o")) as volumes,
    ):
        info, clock = await volumes.find("v"), gc.world.clock
        history = partial(volumes.read, partial(states.history, volume_id=info.volume_id))
        await gc.write(fs, b"a")
        await one_round(gc)
        (before,) = await history()
        pinned = await pin(volumes, info, None, by="a reader")

        clock.time_ns = lambda: SimClock.time_ns(clock) + 40 * DAY  # all daemons share this clock
        await gc.write(fs, b"b")
        report = await one_round(gc)
        del clock.time_ns
        assert any("check the clocks" in why for why in report.held_up)

        await gc.write(fs, b"c")
        assert (await one_round(gc)).held_up == []
        assert before in await history()
        assert pinned.state in await list_snapshots(volumes, "v")
        assert (await create_snapshot(volumes, "v", "later")).time <= clock.time_ns()


async def test_one_clock_that_stays_ahead_is_outvoted(monkeypatch):
    monkeypatch.setattr("dfs.cluster.retention_clock.DOUBT", MINUTE)
    async with gc_cluster() as gc:
        gc.cluster.clock = wrong = Wrong()
        wrong.ahead = 40 * DAY
        for _ in range(4):
            assert (await retentionclock.tick(gc.cluster)).now <= gc.world.clock.time_ns()
            await trio.sleep(61)
