"""The simulated disk passes the contract, and forgets exactly the unsynced data."""

from random import Random

import pytest
import trio

from dfs.disk.real import disk_at
from dfs.errors import DiskFull, StoreFailed
from dfs.testing.contracts.disk import DiskContract, FullDiskContract
from dfs.testing.simulator.disk import SimDisk


class TestSimDisk(DiskContract):
    @pytest.fixture
    def disk(self):
        return SimDisk(Random(1))


class TestFullSimDisk(FullDiskContract):
    @pytest.fixture
    def small_disk(self):
        return SimDisk(Random(1), capacity=1 << 20)


def crashes(prepare, count=200):
    """Contents of file "a" (None: absent) after a crash, over many seeds."""
    found = set()
    for seed in range(count):
        disk = SimDisk(Random(seed))
        prepare(disk)
        disk.crash()
        found.add(disk.open("a").pread(99, 0) if disk.exists("a") else None)
    return found


def test_synced_data_survives_a_crash():
    def prepare(disk):
        file = disk.open("a", create=True)
        file.append([b"abc"])
        file.fdatasync()
        disk.sync_dir()

    assert crashes(prepare) == {b"abc"}


def test_unsynced_data_may_be_lost_torn_or_reordered():
    def prepare(disk):
        file = disk.open("a", create=True)
        disk.sync_dir()
        file.append([b"abc"])
        file.fdatasync()
        file.append([b"def"])
        file.append([b"ghi"])

    found = crashes(prepare)
    assert {b"abc", b"abcdef", b"abcdefghi", b"abcd", b"abcdefg", b"abc\0\0\0ghi"} <= found
    assert all(content.startswith(b"abc") for content in found)


def test_unsynced_name_may_be_lost():
    def prepare(disk):
        file = disk.open("a", create=True)
        file.append([b"abc"])
        file.fdatasync()

    assert crashes(prepare) == {None, b"abc"}


def test_atomic_write_is_atomic():
    def prepare(disk):
        disk.write_atomic("a", b"old")
        disk.open("a.tmp", create=True).append([b"new"])
        disk.open("a.tmp").fdatasync()
        disk.rename("a.tmp", "a")

    assert crashes(prepare) == {b"old", b"new"}


def test_rename_without_sync_shows_torn_content():
    def prepare(disk):
        disk.write_atomic("a", b"old")
        disk.open("a.tmp", create=True).append([b"new"])
        disk.rename("a.tmp", "a")

    assert {b"old", b"new", b"", b"ne"} <= crashes(prepare)


def test_unsynced_removal_may_return():
    def prepare(disk):
        disk.write_atomic("a", b"x")
        disk.unlink("a")

    assert crashes(prepare) == {None, b"x"}


def fail_sync(disk, name, sync):
    disk.fail_next("sync", name)
    with pytest.raises(StoreFailed, match="Input/output"):
        sync()


@pytest.mark.parametrize("before", [b"", b"old "])
def test_data_that_failed_to_sync_is_readable_but_lost_in_a_crash(before):
    def prepare(disk):
        file = disk.open("a", create=True)
        disk.sync_dir()
        file.append([before])
        file.fdatasync()
        file.append([b"lost"])
        fail_sync(disk, "a", file.fdatasync)
        file.fdatasync()
        assert file.pread(9, 0) == before + b"lost"

    assert crashes(prepare) == {before, before + b"lost"}


@pytest.mark.parametrize("before", [b"", b"old "])
def test_data_rewritten_after_a_failed_sync_is_durable(before):
    def prepare(disk, *, again):
        file = disk.open("a", create=True)
        disk.sync_dir()
        file.append([before])
        file.fdatasync()
        file.append([b"lost"])
        fail_sync(disk, "a", file.fdatasync)
        again(file)(b"lost", len(before))
        file.fdatasync()

    assert crashes(lambda disk: prepare(disk, again=lambda f: f.write_again)) == {before + b"lost"}
    # through the cache that helps only where the medium had some of the page before
    found = crashes(lambda disk: prepare(disk, again=lambda f: f.pwrite))
    assert (found == {before + b"lost"}) is bool(before)


def test_clean_pages_of_a_failed_sync_may_be_dropped():
    found = set()
    for seed in range(50):
        disk = SimDisk(Random(seed))
        file = disk.open("a", create=True)
        file.append([b"lost"])
        fail_sync(disk, "a", file.fdatasync)
        disk.kill()
        found.add(disk.open("a").pread(9, 0))
    assert found == {b"lost", bytes(4)}


def test_a_killed_process_leaves_its_writes_to_the_kernel():
    disk = SimDisk(Random(1))
    file = disk.open("a", create=True)
    file.append([b"abc"])
    disk.kill()
    with pytest.raises(StoreFailed, match="closed"):
        file.size()
    file = disk.open("a")
    assert file.pread(9, 0) == b"abc"
    file.fdatasync()
    disk.sync_dir()
    disk.crash()
    assert disk.open("a").pread(9, 0) == b"abc"


def test_names_whose_sync_failed_are_lost_until_the_directory_changes():
    def prepare(disk):
        disk.open("a", create=True)
        fail_sync(disk, "", disk.sync_dir)
        disk.sync_dir()

    def change(disk):
        prepare(disk)
        disk.open("b", create=True)
        disk.sync_dir()

    assert crashes(prepare) == {None, b""}
    assert crashes(change) == {b""}


def test_one_sync_of_many_can_be_chosen_to_fail():
    disk = SimDisk(Random(1))
    disk.fail_sync = 2
    file = disk.open("a", create=True)
    disk.sync_dir()
    with pytest.raises(StoreFailed):
        file.fdatasync()
    file.fdatasync()
    assert disk.syncs == 3


def test_handles_from_before_the_crash_are_dead():
    disk = SimDisk(Random(1))
    file = disk.open("a", create=True)
    disk.crash()
    for operation in (file.size, file.fdatasync, lambda: file.append([b"x"])):
        with pytest.raises(StoreFailed):
            operation()
    file.close()


async def test_a_dead_process_does_nothing_more():
    disk = SimDisk(Random(1), sync_delay=1)
    done = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(disk.run, done.append, 1)
        await trio.testing.wait_all_tasks_blocked()
        disk.crash()
        await trio.sleep(100)
        nursery.cancel_scope.cancel()
    assert done == []


def test_flip_full_and_punched_space():
    disk = SimDisk(Random(1), capacity=1 << 16)
    file = disk.open("a", create=True)
    file.append([b"x" * (1 << 16)])
    with pytest.raises(DiskFull):
        file.append([b"x"])
    file.punch(0, 1 << 15)
    assert disk.usage() == (1 << 16, 1 << 15)
    file.append([b"y"])
    disk.full = True
    with pytest.raises(DiskFull):
        file.append([b"z"])
    disk.flip("a", 1 << 15, 1)
    assert file.pread(2, 1 << 15) == b"zx"


def test_a_disk_is_found_again_by_its_path():
    disk = SimDisk(Random(1))
    assert disk_at(disk.path()) is disk


def test_the_same_seed_gives_the_same_trace():
    def run(seed):
        disk = SimDisk(Random(seed))
        file = disk.open("a", create=True)
        disk.sync_dir()
        for i in range(20):
            file.append([bytes([i])])
        disk.crash()
        return disk.open("a").pread(99, 0)

    assert run(5) == run(5)
    assert len({run(seed) for seed in range(20)}) > 5
