"""Data that is rewritten at startup becomes durable, and nothing else changes."""

from random import Random

import pytest

from dfs.disk.resync import resync, resync_range
from dfs.errors import StoreFailed
from dfs.testing.simulator.disk import BLOCK, SimDisk


def failed(seed, *parts):
    """A file whose last sync failed, as the next process finds it."""
    disk = SimDisk(Random(seed))
    file = disk.open("a", create=True)
    disk.sync_dir()
    for part in parts:
        file.append([part])
        file.fdatasync()
    file.append([b"x" * 9000])
    disk.fail_next("sync", "a")
    with pytest.raises(StoreFailed):
        file.fdatasync()
    disk.kill()
    return disk, disk.open("a")


@pytest.mark.parametrize("seed", range(30))
def test_resynced_data_survives_a_power_loss(seed):
    disk, file = failed(seed, b"proven")
    found = file.pread(1 << 20, 0)
    resync(file, 6, found[6:])
    disk.crash()
    assert disk.open("a").pread(1 << 20, 0) == found


@pytest.mark.parametrize("seed", range(30))
def test_a_range_is_read_from_the_medium_afterwards(seed):
    disk, file = failed(seed, b"proven" * 5000)
    resync_range(file, 30_000, file.size())
    found = file.pread(1 << 20, 0)
    disk.crash()
    assert disk.open("a").pread(1 << 20, 0) == found


def test_a_second_failure_is_reported():
    disk, file = failed(1)
    disk.fail_next("sync", "a")
    with pytest.raises(StoreFailed):
        resync(file, 0, b"x")


def test_holes_take_no_space():
    disk = SimDisk(Random(1))
    file = disk.open("a", create=True)
    file.append([b"x" * BLOCK * 600])
    file.punch(BLOCK, BLOCK * 500)
    before = disk.usage()
    resync_range(file, 10, file.size())
    assert disk.usage() == before
