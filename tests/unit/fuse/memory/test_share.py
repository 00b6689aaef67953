"""Mounts divide one budget through the ledger."""

import contextlib
from random import Random

import pytest

from dfs.errors import ConfigError
from dfs.fuse.memory import share
from dfs.fuse.memory.share import FLOOR, FREE, PEAK_TICKS, MemoryPool, MemoryShare
from dfs.mounts.memory_ledger import MemoryLedger, cache_budget, max_volumes
from dfs.system.cgroup import MemoryCgroup

MIB = 1 << 20
LIMIT = 1024 * MIB


class Mount:
    """A mount with one cache."""

    def __init__(self, ledger):
        self.ledger, self.used = ledger, 0
        self.share = MemoryShare(ledger, lambda _: None)
        self.allowance = self.share.add(MemoryPool(1, lambda: self.used, self.shrink))
        self.share.tick(idle=False)

    def shrink(self, size):
        self.used = min(self.used, size)

    def fill(self, size=LIMIT):
        self.used = size if self.allowance.allows(size) else self.allowance.limit
        return self.used


@pytest.fixture
def mounts(tmp_path, monkeypatch):
    monkeypatch.setattr(share, "trim_heap", lambda: None)
    monkeypatch.setattr(MemoryCgroup, "spare", lambda _: 4 * LIMIT)

    def mount():
        ledger = stack.enter_context(contextlib.closing(MemoryLedger(tmp_path / "ledger")))
        ledger.set_limit(LIMIT)
        return Mount(ledger)

    with contextlib.ExitStack() as stack:
        yield lambda count: [mount() for _ in range(count)]


def test_a_lone_busy_mount_grows_without_a_tick(mounts):
    busy, *_ = mounts(10)
    assert all(busy.fill(size * MIB) == size * MIB for size in range(1, 500))


@pytest.mark.parametrize("seed", range(5))
def test_busy_mounts_stay_within_the_budget_and_get_fair_shares(mounts, seed):
    random, everyone, budget = Random(seed), mounts(20), cache_budget(LIMIT, 20)
    modest = everyone[0]
    for _ in range(200):
        mount = random.choice(everyone)
        mount.share.tick(idle=False)
        mount.fill(4 * MIB if mount is modest else LIMIT)
        assert sum(max(0, one.used - FLOOR) for one in everyone) <= budget
    assert modest.used == 4 * MIB
    assert min(one.used for one in everyone[1:]) > budget // 20 * 0.9


def test_an_idle_mount_gives_its_memory_back(mounts):
    first, second = mounts(2)
    assert first.fill() == cache_budget(LIMIT, 2)
    for _ in range(PEAK_TICKS):
        first.share.tick(idle=True)
    assert first.used == FREE
    assert second.fill() == cache_budget(LIMIT, 2)


def test_a_stopped_mount_blocks_no_other_and_a_dead_one_leaks_nothing(mounts):
    (survivor,) = mounts(1)
    with contextlib.closing(MemoryLedger(survivor.ledger.path)) as stopped:
        Mount(stopped).fill()
        assert survivor.fill() == FLOOR
    survivor.share.tick(idle=False)
    assert survivor.fill() == cache_budget(LIMIT, 1)


def test_two_simultaneous_allotments_do_not_get_the_same_memory(mounts, monkeypatch):
    first, second = mounts(2)
    write = first.ledger._write
    monkeypatch.setattr(first.ledger, "_write", lambda *slot: (second.fill(), write(*slot)))
    assert (first.fill(), second.used) == (FLOOR, cache_budget(LIMIT, 2))


def test_a_lower_limit_shrinks_the_caches(mounts):
    (mount,) = mounts(1)
    mount.fill()
    mount.ledger.set_limit(LIMIT // 2)
    mount.share.tick(idle=False)
    assert mount.used == cache_budget(LIMIT // 2, 1)


@pytest.mark.parametrize("resident", [0, 0.5, 1])  # the part of a grant that the kernel sees in use
def test_caches_follow_the_free_memory_of_the_machine(mounts, monkeypatch, resident):
    random, everyone = Random(1), mounts(10)

    def used():
        return sum(mount.used for mount in everyone)

    monkeypatch.setattr(MemoryCgroup, "spare", lambda _: free - int(used() * resident))
    for free in (300 * MIB, 100 * MIB, -100 * MIB, 400 * MIB):
        floors = FLOOR * len(everyone)
        most = max(used(), free) + floors
        for _ in range(8):
            for mount in random.sample(everyone, len(everyone)):
                mount.share.tick(idle=False)
                mount.fill()
                assert used() <= most
        assert used() == pytest.approx(max(floors, free / (1 + resident)), rel=0.1)


def test_the_format_is_stable_and_another_is_refused(mounts):
    (mount,) = mounts(1)
    mount.ledger.allot(5, 7)
    path, words = mount.ledger.path, (1, LIMIT, 1, 5, 7)
    assert path.read_bytes() == b"dfsmemry" + b"".join(n.to_bytes(8, "little") for n in words)
    path.write_bytes(b"other")
    with pytest.raises(ConfigError, match="not a memory ledger"):
        MemoryLedger(path)


def test_the_numbers_in_the_manual():
    assert [max_volumes(gib << 30) for gib in (0, 1, 2, 4, 6)] == [1, 29, 59, 118, 177]
    assert cache_budget(6 << 30, 200) == 432 * MIB
