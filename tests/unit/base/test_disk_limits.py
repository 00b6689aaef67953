"""Disk limits: levels, hysteresis, floors, refusals.

By default, a disk is `near` from 85 % usage, `backfill` from 90 % and `full` from 95 %. It leaves a
level one per cent lower. At `backfill` it refuses data that moves from other nodes, and at `full`
also the writes of clients. The space above `full` is the *reserve*. The *floor* is a number of
bytes that stays free even on a small disk. With `credit`, a watch does not query the disk for every
small write while the level is OK.
"""

import pytest

from dfs.base.disk_limits import UNCHECKED_BYTES, UNCHECKED_WRITES, DiskLevel, DiskLimits, DiskWatch
from dfs.errors import ConfigError, DiskFull
from tests.support.plugins.pinned import violates

G = 1 << 30


class Disk:
    def __init__(self, total):
        self.total = total
        self.free = total

    def usage(self):
        return self.total, self.free

    def used(self, percent):
        self.free = round(self.total * (100 - percent) / 100)


def check(limits):
    """Levels of a large disk on the way up and down."""
    total = 1000 * G

    def walk(percents, level):
        found = []
        for percent in percents:
            level = limits.level(total, round(total * (100 - percent) / 100), level)
            found.append(level.label)
        return found

    up = walk([50, 84.9, 85, 89.9, 90, 94.9, 95, 99], DiskLevel.OK)
    assert up == ["ok", "ok", "near", "near", "backfill", "backfill", "full", "full"]
    down = walk([94.1, 93.9, 89.1, 88.9, 84.1, 83.9], DiskLevel.FULL)
    assert down == ["full", "backfill", "backfill", "near", "near", "ok"]


def check_floor(limits):
    """A small disk keeps the floor free, whatever the percentages say."""
    total, floor = 2 * G, 256 << 20
    assert limits.level(total, 3 * floor) == DiskLevel.OK
    assert limits.level(total, 3 * floor - 1) == DiskLevel.NEAR
    assert limits.level(total, 2 * floor - 1) == DiskLevel.BACKFILL
    assert limits.level(total, floor - 1) == DiskLevel.FULL
    assert limits.level(total, floor + 1, DiskLevel.FULL) == DiskLevel.FULL
    assert limits.level(total, floor + total // 100 + 1, DiskLevel.FULL) == DiskLevel.BACKFILL


def test_levels_and_their_hysteresis():
    check(DiskLimits())


def test_a_floor_of_free_bytes():
    check_floor(DiskLimits())
    tiny = DiskLimits(floor=1 << 20)
    assert tiny.level(64 << 20, 60 << 20) == DiskLevel.OK  # a small disk with a small floor works
    assert tiny.level(64 << 20, 3 << 20) == DiskLevel.FULL
    assert tiny.level(0, 0) == DiskLevel.OK  # unknown


class NoHysteresis(DiskLimits):
    def level(self, total, free, before=DiskLevel.OK):
        return super().level(total, free)


class NoFloor(DiskLimits):
    def level(self, total, free, before=DiskLevel.OK):
        return DiskLimits(floor=0).level(total, free, before)


MUTANTS = [
    DiskLimits(near=86),
    DiskLimits(near=84),
    DiskLimits(backfill=91),
    DiskLimits(backfill=89),
]
MUTANTS += [DiskLimits(full=96), DiskLimits(full=94)]
HYSTERESES = [DiskLimits(hysteresis=0), DiskLimits(hysteresis=3), NoHysteresis()]


@pytest.mark.parametrize("mutant", MUTANTS)
def test_the_check_finds_other_limits(mutant):
    with violates("assert up == "):
        check(mutant)


@pytest.mark.parametrize("mutant", HYSTERESES)
def test_the_check_finds_another_hysteresis(mutant):
    with violates("assert down == "):
        check(mutant)


@pytest.mark.parametrize(
    ("mutant", "violation"),
    [
        (NoHysteresis(), "floor + 1, DiskLevel.FULL) == DiskLevel.FULL"),
        (NoFloor(), "3 * floor - 1) == DiskLevel.NEAR"),
    ],
)
def test_the_check_finds_other_floors(mutant, violation):
    with violates(violation):
        check_floor(mutant)


def test_invalid_limits_are_refused():
    for bad in (
        {"near": 0},
        {"near": 92},
        {"backfill": 96},
        {"full": 101},
        {"floor": -1},
    ):
        with pytest.raises(ConfigError):
            DiskLimits(**bad)


@pytest.mark.parametrize("end", ["space", "time"])
def test_a_level_counts_as_refusing_only_for_a_while_after_a_refusal(end):
    disk = Disk(1000 * G)
    now = 0
    watch = DiskWatch(DiskLimits(), disk.usage, "/data", monotonic=lambda: now)
    disk.used(92)
    watch.check_write()
    assert watch.refusing_levels() == []
    with pytest.raises(DiskFull):
        watch.check_move()
    watch.check_write()
    assert watch.refusing_levels() == [DiskLevel.BACKFILL]
    if end == "space":
        disk.used(87)
        watch.level()
        disk.used(92)
    else:
        now = 3600
    assert watch.refusing_levels() == []


def test_near_counts_as_refusing_before_keys_have_spent_their_allowance():
    disk = Disk(1000 * G)
    watch = DiskWatch(DiskLimits(), disk.usage, "/data")
    watch.level()
    disk.used(87)
    for refusing in [], [DiskLevel.NEAR]:
        watch.check_keys(1)
        watch.charge_keys([watch.limits.key_allowance(1000 * G) // 3])
        assert watch.refusing_levels() == refusing
    assert not watch.refuses_keys()


def test_a_watch_refuses_writes_beyond_the_limit():
    disk = Disk(1000 * G)
    watch = DiskWatch(DiskLimits(), disk.usage, "/data")
    disk.used(89)
    watch.check_write(1 << 20)
    watch.check_move(1 << 20)
    with pytest.raises(DiskFull, match=r"/data: .* no data from other nodes"):
        watch.check_move(11 * G)  # would cross the limit
    watch.check_move(1 << 20)  # but it has not been crossed
    disk.used(90)
    with pytest.raises(DiskFull):
        watch.check_move()
    watch.check_write(1 << 20)
    disk.used(95)
    with pytest.raises(DiskFull, match="delete data or add capacity"):
        watch.check_write()
    disk.used(94.5)
    with pytest.raises(DiskFull):
        watch.check_write()
    disk.used(93)
    watch.check_write()
    assert watch.refused == 4
    assert watch.level() == DiskLevel.BACKFILL


def test_free_space_is_the_amount_that_clients_may_write():
    disk = Disk(1000 * G)
    watch = DiskWatch(DiskLimits(), disk.usage, "/data")
    disk.used(90)
    assert watch.room() == 50 * G
    watch.check_write(watch.room() - G)
    with pytest.raises(DiskFull):
        watch.check_write(watch.room() + G)
    disk.used(96)
    assert watch.room() == 0
    small = DiskWatch(DiskLimits(floor=256 << 20), lambda: (300 << 20, 257 << 20), "/data")
    assert small.room() == 1 << 20


def test_not_every_write_checks_the_disk_while_space_is_plentiful():
    disk = Disk(1000 * G)
    looks = []
    watch = DiskWatch(DiskLimits(), lambda: looks.append(1) or disk.usage(), "/data", credit=True)
    for _ in range(2 * (UNCHECKED_WRITES + 1)):
        watch.check_write(100)
    assert len(looks) == 2
    looks.clear()
    watch.check_write(100)  # checks the disk
    watch.check_write(UNCHECKED_BYTES // 2)
    watch.check_write(UNCHECKED_BYTES // 2)
    assert len(looks) == 1
    watch.check_write(UNCHECKED_BYTES // 2)
    assert len(looks) == 2
    watch.check_write(2 * UNCHECKED_BYTES)
    assert len(looks) == 3


def test_a_disk_that_fills_up_unseen_is_noticed_within_the_bounds():
    disk = Disk(1000 * G)
    watch = DiskWatch(DiskLimits(), disk.usage, "/data", credit=True)
    watch.check_write(100)
    disk.used(99)
    for _ in range(UNCHECKED_WRITES):
        watch.check_write(100)
    with pytest.raises(DiskFull):
        watch.check_write(1)
    disk.used(86)  # near the limit, each write checks the disk
    watch.check_write(1)
    disk.used(99)
    with pytest.raises(DiskFull):
        watch.check_write(1)
    disk.used(10)  # and freed space is noticed at once
    watch.check_write(1)


def test_any_check_of_the_disk_ends_the_write_credit():
    usage = [1000 << 20, 900 << 20]
    watch = DiskWatch(DiskLimits(), lambda: (usage[0], usage[1]), "d", credit=True)
    watch.check_write(10)
    usage[1] = 0
    watch.check_write(10)  # not looked at yet
    assert watch.level() is DiskLevel.FULL
    with pytest.raises(DiskFull):
        watch.check_write(10)


@pytest.mark.parametrize(("share", "last_percent"), [(25, 96), (50, 97), (100, 97)])
def test_a_client_gets_its_share_of_the_reserve_and_at_most_half(share, last_percent):
    disk = Disk(1000 * G)
    watch = DiskWatch(DiskLimits(), disk.usage, "/data")
    disk.used(last_percent)
    watch.check_write_to_reserve(4096, share)
    disk.used(last_percent + 1)
    with pytest.raises(DiskFull):
        watch.check_write_to_reserve(4096, share)


def test_keys_get_no_allowance_from_a_restart_and_leave_most_of_the_reserve():
    free = 14 * G
    watch = DiskWatch(DiskLimits(), lambda: (100 * G, free), "/data")
    with pytest.raises(DiskFull, match="kept for volumes"):
        watch.check_keys(1)
    free = 50 * G
    assert not watch.refuses_keys()
    free = 4 * G
    assert watch.refuses_keys()
    with pytest.raises(DiskFull, match='"full"'):
        watch.check_keys(1)
