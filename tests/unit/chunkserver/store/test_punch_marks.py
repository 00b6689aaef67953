"""Deletion on a completely full disk, which destroys chunks before it can record that."""

import copy
import random

import pytest
import trio

from dfs.chunks import format as chunks
from dfs.chunkserver.store.punch_marks import PunchMarks
from dfs.disk.real import RealDisk
from dfs.errors import DiskFull, StoreFailed
from dfs.testing.clusters.chunk_cluster import SALT
from dfs.testing.simulator.disk import SimDisk
from tests.unit.chunkserver.store_kit import FIRST, Kit, environment


async def filled(disk=None, seed=1):
    """Return a kit whose disk has no free byte, and its chunks. No hint covers the last one."""
    kit = Kit(environment(disk, seed))
    await kit.open()
    ids = [await kit.put(30_000) for _ in range(4)]
    await kit.store.sync()
    disk = kit.env.disk
    disk.capacity -= disk.usage()[1]
    return kit, ids


def marks(kit):
    return [name for name in kit.env.disk.listdir("segments") if name.endswith(".punched")]


async def put_again(kit, ids):
    """Make room, store the chunks again, and check that they survive a power failure."""
    kit.env.disk.full, kit.env.disk.capacity = False, 1 << 30
    for chunk_id in ids:
        _, buffers = chunks.encode(kit.data[chunk_id], SALT)
        await kit.store.put(chunk_id, buffers, sum(map(len, buffers)), 30_000, 200)
    await kit.store.sync()
    await kit.crash()
    for chunk_id in ids:
        await kit.check(chunk_id)
    assert not marks(kit)


@pytest.mark.parametrize("restart", [False, True])
async def test_a_punched_chunk_without_a_tombstone_is_never_acknowledged(restart):
    kit, ids = await filled()
    kit.env.disk.full = True  # Another program takes all space that is freed.
    with pytest.raises(DiskFull):
        await kit.store.delete(ids[:2], 99)
    if restart:
        await kit.store.close()
        await kit.open()
    with pytest.raises(DiskFull):
        await kit.store.renew(ids[0], 10)  # The same stamp needs no record.
    await kit.check(ids[2])
    kit.env.disk.full = False
    assert await kit.store.touch(ids, 100) == [False, False, True, True]
    await put_again(kit, ids)


@pytest.mark.parametrize("end", [SimDisk.kill, SimDisk.crash])
async def test_a_crash_during_the_deletion_leaves_chunks_whole_or_absent(end):
    for step in range(20):
        kit, ids = await filled(seed=step)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kit.store.delete, ids[1:], 99)
            await trio.sleep(step * 0.0004)
            kit.env = environment(copy.deepcopy(kit.env.disk))
        end(kit.env.disk)
        store = await kit.open()
        for chunk_id in store.index:
            await kit.check(chunk_id)
        await put_again(kit, ids)


class CrampedDisk(SimDisk):
    """A disk on which a second mark needs a new block for the directory."""

    def open(self, name, **options):
        if name.endswith(".punched"):
            self.take(sum(n.endswith(".punched") for n in self.listdir("segments")), name)
        return super().open(name, **options)


async def test_a_disk_with_room_for_one_mark_frees_all_space():
    kit, ids = await filled(CrampedDisk(random.Random(1)))
    assert await kit.store.delete(ids[1:], 99) == []
    assert kit.env.disk.usage()[1] > 70_000
    assert not marks(kit)
    store = await kit.crash()
    assert list(store.index) == ids[:1]
    assert all(store.condemned(chunk_id, 99) for chunk_id in ids[1:])


async def test_a_chunk_stays_whole_if_its_mark_is_not_durable():
    kit, ids = await filled()
    kit.env.disk.fail_next("sync", "segments")
    with pytest.raises(StoreFailed):
        await kit.store.delete(ids[:1], 99)
    assert kit.store.failed
    await kit.open()
    await kit.check(ids[0])
    assert not marks(kit)


def test_a_file_system_that_refuses_new_files_gets_links_as_marks(tmp_path):
    class FullXfs(RealDisk):
        def open(self, name, **_):
            raise DiskFull(name)

    disk, ids = FullXfs(tmp_path), [bytes(32)]
    disk.mkdir("segments")
    assert PunchMarks(disk).add(ids, 1) == 0  # The link fails too.
    (tmp_path / FIRST).write_bytes(b"records")
    assert PunchMarks(disk).add(ids, 1) == 1
    assert PunchMarks(disk).ids == set(ids)
    PunchMarks(disk).remove(ids)
    assert not PunchMarks(disk).ids
    assert (tmp_path / FIRST).read_bytes() == b"records"
