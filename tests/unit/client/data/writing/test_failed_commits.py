"""Reads and locks show no state that a failed or cancelled change later takes back."""

import contextlib
import errno

import pytest
import trio

from dfs.client.data.filelocks import LockSpec
from dfs.errors import FsError
from tests.sim.plain_mounts import cluster_with_volume, content, mount, open_file
from tests.unit.client.support import write_file

pytestmark = pytest.mark.full
DEADLINE = 2.0
LARGE = 20_000  # bytes that need a chunk
FLOCK = LockSpec(1, flock=True)


@contextlib.asynccontextmanager
async def two_mounts(**files):
    """Yield the cluster, two mounts without leases, and each mount's handles of the files."""
    async with (
        cluster_with_volume() as world,
        mount(world, "a", deadline=DEADLINE) as first,
        mount(world, "b") as second,
    ):
        for name, data in files.items():
            await write_file(first, 1, name.encode(), data)
        handles = [await open_file(fs, name.encode()) for fs in (first, second) for name in files]
        yield world, first, second, *handles


def cut_off_from_chunkservers(world):
    world.network.partition([["a"], [machine.names()[1] for machine in world.machines]])


async def test_a_lone_mount_reads_its_appends_where_they_stay():
    async with cluster_with_volume() as world, mount(world, "a") as first:
        await write_file(first, 1, b"log", b"")
        log = await open_file(first, b"log")
        await first.append(log, b"first;")
        seen = bytes(await first.read(log, 0, 99))
        async with mount(world, "b") as second:
            other = await open_file(second, b"log")
            await second.append(other, b"second;")
            await second.fsync(other)
        await first.fsync(log)
        assert (await content(first, b"log")).startswith(seen)


async def test_a_read_fails_if_its_appends_get_no_offset():
    async with two_mounts(log=b"") as (world, first, _, log, _other):
        cut_off_from_chunkservers(world)
        await first.append(log, bytes(LARGE))
        with pytest.raises(FsError) as failure:
            await first.read(log, 0, 99)
        assert failure.value.errno == errno.EIO
        world.network.heal()


async def test_a_failed_write_does_not_hide_newer_data():
    async with two_mounts(file=b"old") as (world, first, second, own, other):
        cut_off_from_chunkservers(world)
        await first.write(own, 0, b"x" * LARGE)
        with pytest.raises(FsError):
            await first.fsync(own)
        await second.write(other, 0, b"new")
        await second.fsync(other)
        world.network.heal()
        assert await content(first, b"file") == b"new"
        with pytest.raises(FsError):
            await first.fsync(own)


async def test_a_read_shows_no_truncation_that_is_then_given_up():
    async with two_mounts(file=b"old") as (world, first, second, own, other):
        ino = (await first.lookup(1, b"file")).ino
        await first.read(own, 0, 99)
        world.network.isolate("a")
        await second.write(other, 0, b"new")
        await second.fsync(other)
        world.network.heal()
        with trio.move_on_after(0.001):  # It is sent, and conflicts with that write.
            await first.setattr(ino, size=0)
        seen = bytes(await first.read(own, 0, 99))
        await trio.sleep(1)
        assert await content(second, b"file") == b"new"
        assert seen in (b"old", b"new")


async def test_a_read_shows_no_truncation_that_begins_during_it(monkeypatch):
    async def slow_lookup(*args, **kwargs):
        found = await lookup(*args, **kwargs)
        await trio.sleep(0.0005)
        return found

    async def read():
        seen.append(bytes(await first.read(own, 0, 99)))

    seen = []
    async with two_mounts(file=b"old") as (world, first, second, own, other):
        ino = (await first.lookup(1, b"file")).ino
        await first.read(own, 0, 99)
        world.network.isolate("a")
        await second.write(other, 0, b"new")
        await second.fsync(other)
        world.network.heal()
        lookup = first.files.reader._find_committed
        monkeypatch.setattr(first.files.reader, "_find_committed", slow_lookup)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await trio.sleep(0.0001)
            with trio.move_on_after(0.001):
                await first.setattr(ino, size=0)
        await trio.sleep(1)
        assert await content(second, b"file") == b"new"
        assert seen[0] in (b"old", b"new")


async def test_the_lock_of_a_closed_file_stays_until_earlier_writes_are_committed():
    async def heal_later():
        await trio.sleep(5)
        world.network.heal()

    async with two_mounts(lock=b"", value=b"old") as mounts, trio.open_nursery() as nursery:
        world, first, second, lock, value, other_lock, other_value = mounts
        await first.lock(lock, FLOCK)
        cut_off_from_chunkservers(world)
        await first.write(value, 0, b"x" * LARGE)
        await first.release(lock)
        nursery.start_soon(heal_later)
        await second.lock(other_lock, FLOCK)
        assert bytes(await second.read(other_value, 0, 3)) == b"xxx"
