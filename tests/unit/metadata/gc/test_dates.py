"""No single clock dates a restore point, and no jump of all clocks makes `--at` select a later one.

The cluster's time is the median of the voters' clocks. A restore point's date is an upper bound for
the times of its changes. `SimClock()` shows the true time.
"""

import contextlib

import pytest
import trio

from dfs.client.cluster import agreed_time
from dfs.client.cluster.agreed_time import AgreedTime, MedianOffsets, cluster_now
from dfs.client.history.pins import pin
from dfs.client.history.restore_points import RestorePoints, reference
from dfs.client.opening import find_history, find_volume
from dfs.client.registry import open_registry
from dfs.client.snapshots import create_snapshot, list_snapshots
from dfs.client.states import State
from dfs.cluster.map import METADATA
from dfs.cluster.retention_clock import Reading
from dfs.errors import InvalidArgument
from dfs.metadata.gc.job import run_cycle
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.volume.dates import lowered
from tests.support.clusters.decay import DAY, HOUR, SECOND, WrongClock, set_all_clocks
from tests.unit.metadata.gc.gc_cluster import gc_cluster

full = pytest.mark.full
MINUTE = 60 * SECOND


class Diary:
    """Makes restore points, and remembers a true time at which each was the newest."""

    def __init__(self, gc, fs):
        self.gc, self.fs, self.times = gc, fs, []

    async def record(self):
        await self.gc.write(self.fs, b"%d" % len(self.times), 10)
        report = await run_cycle(self.gc.cluster, self.gc.counts, urgent=False, dry=False)
        await trio.sleep(10)
        self.times.append(SimClock().time_ns())
        await trio.sleep(10)
        return report

    async def history(self):
        return (await find_history(self.gc.world.connect("reader"), "v"))[1].history

    async def selected(self, text):
        _, state = await find_volume(self.gc.world.connect("reader"), "v", at=text)
        return [other.seq for other in await self.history()].index(state.seq)

    async def selections(self):
        """The index of the restore point that `--at` selects for each time; ideally 0, 1, 2..."""
        return [await self.selected(f"@{time // SECOND}") for time in self.times]


@contextlib.asynccontextmanager
async def diary():
    async with (
        gc_cluster(history="1s:30d") as gc,
        gc.world.filesystem(gc.world.connect("c"), "v") as fs,
    ):
        made = Diary(gc, fs)
        await made.record()
        yield made


@pytest.mark.parametrize("ahead", [-2 * HOUR, pytest.param(40 * DAY, marks=full)])
async def test_the_clock_of_the_collector_or_a_client_dates_nothing(ahead):
    async with diary() as d, open_registry(d.gc.world.connect("o")) as volumes:
        d.gc.cluster.clock = volumes.cluster.clock = WrongClock(ahead)
        for _ in range(2):
            await d.record()
        assert await d.selections() == [0, 1, 2]
        assert abs((await create_snapshot(volumes, "v", "s")).time - SimClock().time_ns()) < SECOND
        assert abs(await cluster_now(volumes.cluster) - SimClock().time_ns()) < SECOND


@full
async def test_a_reader_with_a_slow_clock_keeps_its_pin():
    async with diary() as d, open_registry(d.gc.world.connect("o")) as volumes:
        volumes.cluster.clock = WrongClock(-2 * DAY)
        held = await pin(volumes, await volumes.find("v"), None, by="a reader")
        await held.renew(early=True)
        await d.record()
        assert await list_snapshots(volumes, "v") == [held.state]


@pytest.mark.parametrize(
    "ahead", [-2 * HOUR, *(pytest.param(x, marks=full) for x in (-400 * DAY, 2 * HOUR, 40 * DAY))]
)
async def test_a_jump_of_all_clocks_never_selects_a_later_state(ahead):
    async with diary() as d:
        set_all_clocks(d.gc.world, ahead)
        for _ in range(2):
            report = await d.record()
        assert bool(report.clocks_behind) == (ahead < 0)
        assert await d.selected("now") == 2
        assert await d.selected(reference((await d.history())[1])) == 1
        set_all_clocks(d.gc.world, 0)
        with pytest.raises(InvalidArgument, match="clocks were wrong"):
            await d.selections()
        for _ in range(2):
            assert not (await d.record()).clocks_behind
        dates = [state.time for state in await d.history()]
        assert dates == sorted(dates)
        found = await d.selections()
        assert all(selected <= right for right, selected in enumerate(found))
        assert (found[0], found[-1]) == (0, len(dates) - 1)


def test_wrong_dates_of_release_0_4_are_refused_unless_they_are_named_exactly():
    good, bad = State(1, 10 * HOUR, b"good"), State(2, 8 * HOUR, b"bad")
    points, now = RestorePoints("v", [good, bad], []), 11 * HOUR
    with pytest.raises(InvalidArgument, match="clocks were wrong"):
        points.find(f"@{10 * 3600 + 5}", now)
    assert [points.find(when, now) for when in (reference(good), reference(bad), "now")] == [
        good,
        bad,
        bad,
    ]


@pytest.mark.parametrize(
    ("dates", "expected"),
    [
        ([10, 20], [10, 20]),
        ([10, 900, 930], [10, 70, 100]),
        ([10, 900, 20, 500], [10, 19, 20, 100]),
        ([90, 900, 930], [90, 91, 100]),
        ([10, 900, 500], [10, 99, 100]),
    ],
)
def test_dates_in_the_future_become_upper_bounds_in_order(dates, expected):
    # All states exist at the time 100, and dates after 105 count as wrong.
    assert lowered(dates, 100, 105) == expected


@pytest.mark.parametrize("wrong", [-2 * HOUR, 2 * HOUR, 3 * DAY])
@pytest.mark.parametrize("is_local", [False, True])
def test_the_retention_clock_decides_between_two_voters(wrong, is_local):
    now = 1000 * DAY
    local = now + wrong * is_local
    median = MedianOffsets(*sorted((now - local, now + wrong - local)))
    reading = median.advance(Reading(now - 60 * SECOND, now - 60 * SECOND), local)
    assert [local + offset for offset in AgreedTime.of(median, reading, local)] == [now, now]


@pytest.mark.parametrize("slow", [5 * MINUTE, 11 * MINUTE, 15 * MINUTE, 2 * HOUR, 3 * DAY])
@pytest.mark.parametrize("pause", [MINUTE, 10 * MINUTE, 4 * HOUR])
@pytest.mark.parametrize("is_local", [False, True])
def test_a_slow_clock_of_two_never_dates_a_state(slow, pause, is_local):
    start = 1000 * DAY
    reading = Reading(start, start)
    for now in range(start + pause, start + 2 * DAY, 3 * MINUTE):
        local = now - slow * is_local
        median = MedianOffsets(now - slow - local, now - local)
        reading = median.advance(reading, local)
        if reading.may_catch_up:
            reading = reading.caught_up()
        assert local + AgreedTime.of(median, reading, local).bound == now
        assert reading.now <= now


async def test_history_goes_on_with_one_voter_down_and_one_slow_clock(monkeypatch):
    monkeypatch.setattr("dfs.cluster.retention_clock.STEP", MINUTE)  # It shortens the test.
    clock_of, behind = agreed_time._clock_of, 90 * SECOND
    async with diary() as d:
        known = d.gc.cluster.get_map()
        slow = known.address(METADATA, sorted(known.voters)[1])

        async def reported(cluster, address):
            return await clock_of(cluster, address) - behind * (address == slow)

        monkeypatch.setattr(agreed_time, "_clock_of", reported)
        d.gc.world.machines[2].crash()
        await trio.sleep(15)
        for _ in range(7):
            await d.record()
        assert await d.selections() == [*range(8)]
        behind = 0
        await d.gc.world.machines[2].start()
        await d.record()
        assert await d.selections() == [*range(9)]
