"""History expires early only if that helps a disk, and only as far as needed.

A disk's levels are `near` (85 %), `backfill` (90 %) and `full` (95 %). Restore points expire only
if that takes the disk out of its level. At `near`, they are first reported as `at_risk` for 15
minutes. In a report, `need` means that a disk has reached a level, and `dropped` counts the expired
restore points. A volume's *minimum* is the recent history that never expires early. Kubelet watches
the disks, so anchors can expire too; `test_history_stories.py` has the other case.
"""

import contextlib
from collections import Counter
from functools import partial

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client import states
from dfs.client.registry import open_registry
from dfs.client.snapshots import create_snapshot
from dfs.client.volumes.reconfigure import change_volume
from dfs.cluster.map import CHUNK, METADATA
from dfs.metadata.gc import object_ids
from dfs.metadata.gc.disk_survey import GcDisk, shared_pairs
from dfs.metadata.gc.early_expiry import DiskShortage
from dfs.metadata.gc.history_space import FamilySpace, spare
from dfs.volume.retention import EarlyExpiryRecord, first_protected
from tests.support.clusters.decay import set_all_clocks
from tests.unit.metadata.gc.gc_cluster import SIZE, gc_cluster

full = pytest.mark.full
MINUTE, GIB = 60 * 10**9, 1 << 30


class Scene:
    """The volumes `v` and `w`, and a disk on which a file of `SIZE` is 2 %."""

    def __init__(self, gc, volumes):
        self.gc, self.volumes = gc, volumes

    def fill(self, percent, total=50 * SIZE):
        """Let another program take the first machine's disk to this usage."""
        machine = self.gc.world.machines[0]
        disk = machine.disks[CHUNK]
        disk.capacity, real = total, type(disk).usage
        foreign = total * percent // 100 - (total - real(disk)[1])

        def usage():
            return total, max(0, real(disk)[1] - foreign)

        disk.usage = machine.services[CHUNK].store.disk_watch._usage = usage

    async def pass_through(self, volume, name, size=SIZE):
        """Leave a file in exactly one restore point."""
        async with self.gc.world.filesystem(self.gc.world.connect("c"), volume) as fs:
            await self.gc.write(fs, name, size)
            await self.gc.round()
            await self.gc.remove(fs, name)
        await self.gc.round()

    async def history(self, volume="v"):
        await self.volumes.session.refresh()
        info = await self.volumes.find(volume)
        return await self.volumes.read(partial(states.history, volume_id=info.volume_id))

    async def record(self, volume="v"):
        await self.volumes.session.refresh()
        return EarlyExpiryRecord.of((await self.volumes.find(volume)).params)

    async def after(self, minutes, rounds=2):
        """Run GC cycles with all clocks this far ahead of the true time; return the last report."""
        set_all_clocks(self.gc.world, minutes * MINUTE)
        return await self.gc.round(rounds)


@contextlib.asynccontextmanager
async def scene(monkeypatch):
    monkeypatch.setattr("dfs.client.capacity.MIN_FREE_BYTES", 1000)
    monkeypatch.setattr("dfs.metadata.gc.early_expiry.MIN_FREE_BYTES", 1000)
    monkeypatch.setattr("dfs.system.kubelet.watches_disk", lambda _: True)
    async with gc_cluster(history="1s:1d") as gc, open_registry(gc.world.connect("o")) as volumes:
        await volumes.create("w", {"history": "1s:1d"})
        yield Scene(gc, volumes)


def at_risk(report):
    return sorted(
        (name, "anchors" if "anchors" in what else "due") for name, what in report.at_risk
    )


async def test_a_disk_that_another_program_fills_costs_no_history(monkeypatch):
    async with scene(monkeypatch) as s:
        await s.pass_through("v", b"contract")
        before = await s.history()
        for minutes, percent in ((20, 88), (40, 93), (60, 99)):
            s.fill(percent)
            report = await s.after(minutes)
            assert (report.need, report.expiring) == (True, False)
            assert at_risk(report) == [("v", "anchors")]  # They would help at the next level.
        assert await s.history() == before


@full
async def test_health_warns_first_and_only_the_needed_restore_point_expires(monkeypatch):
    async with scene(monkeypatch) as s:
        await s.pass_through("w", b"small", SIZE // 2)
        await s.pass_through("v", b"old", SIZE // 2)
        await s.pass_through("v", b"large", 3 * SIZE)
        before, others = await s.history(), await s.history("w")
        s.fill(87)
        for minutes in 0, 14:
            risks = at_risk(await s.after(minutes))
            assert risks == [("v", "anchors"), ("v", "due"), ("w", "anchors")]
        assert await s.history() == before
        report = await s.after(16, rounds=5)
        assert not report.need
        assert [state.seq for state in await s.history()] == [
            x.seq for x in before if x != before[-2]
        ]
        assert await s.history("w") == others
        record = await s.record()
        assert (record.points, record.oldest, "n1" in record.cause) == (1, before[-2].time, True)
        assert (await s.record("w")).points == 0


@full
@pytest.mark.parametrize("holder", ["minimum", "snapshot", "compression"])
async def test_history_that_would_free_nothing_stays(monkeypatch, holder):
    async with scene(monkeypatch) as s:
        if holder == "compression":
            monkeypatch.setattr(s.gc.world.random, "randbytes", lambda size: b"x" * size)
        await s.pass_through("v", b"large", 3 * SIZE)
        before = await s.history()
        if holder == "minimum":
            await change_volume(s.volumes, "v", {"history_minimum": "1h"})
        elif holder == "snapshot":
            await create_snapshot(s.volumes, "v", "kept", state=before[0])
        s.fill(96)
        assert not (await s.after(30)).expiring
        assert await s.history() == before
        assert (await s.after(61, rounds=1)).dropped == (holder == "minimum")


@full
async def test_inline_data_in_the_history_is_freed_for_a_metadata_disk(monkeypatch):
    async with scene(monkeypatch) as s:
        names = [b"%d" % number for number in range(100)]
        async with s.gc.world.filesystem(s.gc.world.connect("c"), "v") as fs:
            for name in names:
                await s.gc.write(fs, name, 2000)
            await s.gc.round(2)
            await s.gc.remove(fs, *names)
            await fs.mkdir(ROOT_INO, b"left", 0o755)
        await s.gc.round(2)
        full_disk = {"disk_total": GIB, "disk_free": 0, "disk_level": "full"}
        need = DiskShortage.of(METADATA, full_disk)._replace(least=100_000, wanted=100_000)
        monkeypatch.setattr(DiskShortage, "of", lambda *_: need)
        s.gc.world.nodes(METADATA)[0].rounds._level = lambda: need.level
        assert (await s.gc.round()).dropped == 1


@pytest.mark.parametrize(
    ("level", "percent", "least"), [("near", 86, 2), ("backfill", 94, 5), ("full", 97, 3)]
)
def test_a_disk_needs_enough_to_leave_its_level(level, percent, least):
    space = {"disk_total": 100 * GIB, "disk_free": (100 - percent) * GIB, "disk_level": level}
    assert round(DiskShortage.of(CHUNK, space).least / GIB, 3) == least


def test_daemons_share_a_disk_if_they_have_one_host_and_see_the_same_space():
    hosts = {1: "a", 2: "b", 3: "b", 4: "a", 5: "a"}  # as in the chart, whose members have one role
    disks = {n: GcDisk(object_ids.NODE if n < 3 else object_ids.CHUNK, n) for n in hosts}
    spaces = {disks[n]: {"disk_total": GIB, "disk_free": GIB // 2 * (n != 4)} for n in hosts}
    assert [*shared_pairs(spaces, hosts)] == [[disks[5], disks[1]], [disks[3], disks[2]]]


def test_room_for_a_chunk_helps_a_writer_who_waits_just_before_the_last_level():
    space = {"disk_total": 100 * GIB, "disk_free": 5 * GIB + 1, "disk_level": "backfill"}
    shortage = DiskShortage.of(CHUNK, space | {"disk_room": 1})
    assert (shortage.level.label, shortage.least, shortage.wanted) == ("full", 4 << 20, GIB)


def test_data_that_several_restore_points_hold_is_freed_only_with_all_of_them():
    # Each key has a bit for every restore point that holds these bytes of the disk "d". `spare`
    # tries the points in the given order, and returns those that can stay within the given bytes.
    space = {0b0001: Counter(d=1), 0b0110: Counter(d=10), 0b1000: Counter(d=1)}
    assert spare(space, [3, 2, 1, 0], {"d": 2}) == {0, 3}
    assert spare(space, [2, 3, 1, 0], {"d": 10}) == {1, 2}


def test_the_minimum_includes_the_state_at_its_beginning():
    # The arguments are the times of the restore points, the present time and the minimum.
    assert first_protected([10, 20, 95], 100, 10) == 1
    assert first_protected([10, 20], 100, 10) == 1
    assert first_protected([10, 20, 95], 100, 0) == 3


def test_a_disk_that_has_stopped_a_move_needs_only_the_space_to_continue_it():
    space = {"disk_total": 100 * GIB, "disk_free": 10 * GIB + 1000, "disk_level": "near"}
    shortage = DiskShortage.of(CHUNK, space)
    assert (shortage.level.label, round(shortage.least / GIB)) == ("backfill", 1)


async def test_a_busy_volume_that_pauses_gives_way_before_a_quiet_one_that_is_overwritten(
    monkeypatch,
):
    async with scene(monkeypatch) as s:
        async with s.gc.world.filesystem(s.gc.world.connect("quiet"), "w") as fs:
            await s.gc.write(fs, b"contract")
            for _ in range(3):
                await s.pass_through("v", b"build", 6 * SIZE)
            s.fill(80)
            await s.gc.round()
            (intact,) = await s.history("w")
            await s.gc.write(fs, b"encrypted")
            await s.gc.remove(fs, b"contract")
            await s.gc.round()
        assert intact in await s.history("w")
        assert (await s.record("v")).points == 1


@pytest.mark.parametrize(
    "dates",
    [(600, 640, 680, 705, 735), (600, 640, 650, 1200, 1220)],
    ids=["the gaps exceed a step", "idle time is no gap"],
)
async def test_tolerated_gaps_add_up_although_another_expiry_came_between_them(monkeypatch, dates):
    """The volume is idle before the gap, so the preceding restore point does not reveal it."""
    due = []

    def beyond_budget(_family, volume):
        return {bit for bit, state in volume.points.items() if state.time in due}

    async def expire(date):
        due.append(date)
        report = await s.gc.round(2)
        assert date not in [state.time for state in await s.history()]
        return next(usage for usage in report.history if usage.name == "v").complete_since

    monkeypatch.setattr(FamilySpace, "beyond_budget", beyond_budget)
    async with scene(monkeypatch) as s:
        await change_volume(s.volumes, "v", {"history": "1h:30d"})
        for minutes in 0, *dates, 1500:
            await s.after(minutes)
            async with s.gc.world.filesystem(s.gc.world.connect("c"), "v") as fs:
                await s.gc.write(fs, b"%d" % minutes)
            await s.gc.round()
        *_, first, second, end, elsewhere, _, _ = [state.time for state in await s.history()]
        assert await expire(first) == 0
        assert await expire(elsewhere) == 0
        assert bool(await expire(second)) == (end - first > 60 * MINUTE)
