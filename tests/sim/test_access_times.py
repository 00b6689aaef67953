"""Access times reach all mounts in the background, and cost no lease and no cached page."""

import os
from types import SimpleNamespace

import pytest
import trio

from dfs.client.data.atimes import INTERVAL, LAST_WAIT
from dfs.fuse.cache.open_readers import LONG_OPEN, RECHECK
from dfs.volume.records.access_times import DAY
from tests.sim.lease_stories import lease, lease_volume, subtrees, two_directories
from tests.sim.oplock_stories import share
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = SimpleNamespace(uid=0, gid=0, pid=0, umask=0)
OLD = 5  # an access time
ARRIVAL = 2 * INTERVAL + 2  # seconds


class Kernel(RecordingInvalidator):
    """Tells the expiry of attributes from the loss of pages."""

    def __init__(self):
        super().__init__()
        self.expired = []

    def expire_attributes(self, ino):
        self.expired.append(ino)


def mount(fs):
    kernel = Kernel()
    return handlers(fs, kernel, cache={"relatime": True}), kernel


async def old_file(fs, directory):
    ino = await write_file(fs, directory, b"model", b"weights")
    await fs.setattr(ino, atime=OLD)
    return ino


async def cat(operations, directory, flags=os.O_RDONLY):
    """The requests for a file whose pages the kernel has."""
    entry = await operations.lookup(directory, b"model", CALLER)
    info = await operations.open(entry.st_ino, flags, CALLER)
    await operations.flush(info.fh)
    await operations.release(info.fh)


async def stored_atime(fs, ino):
    return (await fs.getattr(ino)).atime


async def test_readers_keep_their_read_leases_and_their_pages():
    async with two_directories("rw", "ro") as (_, a, _b, reader, other, read_only):
        ino = await old_file(reader, a)
        before = await reader.getattr(ino)
        for fs in (reader, other, read_only):
            await lease(fs, a, write=False)
        leases = [subtrees(fs).own[a] for fs in (reader, other, read_only)]
        watching, kernel = mount(other)
        await watching.lookup(a, b"model", CALLER)
        await cat(mount(reader)[0], a)
        await trio.sleep(INTERVAL + 1)
        after = await read_only.getattr(ino)
        assert after.atime > before.ctime
        assert (after.mtime, after.ctime) == (before.mtime, before.ctime)
        assert all(own.held for own in leases)
        assert (kernel.expired, kernel.inodes, kernel.entries) == ([ino], [], [])
        assert ino not in watching.cache.sizes


@pytest.mark.parametrize("kind", ["volume", "subtree", "shared"])
async def test_the_holder_of_a_write_lease_commits_the_read_of_another_mount(kind, monkeypatch):
    monkeypatch.setattr("dfs.client.session.leases.subtree_leases.SHARED_IDLE_TIMEOUT", 600)
    async with two_directories() as (_, a, _b, holder, reader):
        ino = await old_file(holder, a)
        await trio.sleep(1.5)
        if kind == "volume":
            await lease_volume(holder)
        else:
            await (share if kind == "shared" else lease)(holder, a)
        epoch = holder.session.statistics()["delegation"]
        holding, kernel = mount(holder)
        await holding.lookup(a, b"model", CALLER)
        assert reader.atimes.record_access(await reader.lookup(a, b"model"))
        await trio.sleep(ARRIVAL)
        assert await stored_atime(holder, ino) > OLD
        assert ino in kernel.expired
        assert holder.session.statistics()["delegation"] == epoch != 0
        assert not reader.atimes.pending


async def test_a_time_that_another_mount_sets_after_the_read_stays():
    async with two_directories() as (_, a, _b, setter, reader):
        ino = await old_file(setter, a)
        await cat(mount(reader)[0], a)
        await trio.sleep(0.1)
        await setter.setattr(ino, atime=OLD + 1)
        await trio.sleep(ARRIVAL)
        assert await stored_atime(setter, ino) == OLD + 1
        assert not reader.atimes.pending


@pytest.mark.parametrize("is_leased", [False, True])
async def test_an_outage_delays_access_times_but_neither_the_session_nor_an_unmount(is_leased):
    async with two_directories() as (world, a, _b, reader, other):
        ino = await old_file(reader, a)
        if is_leased:
            await lease(reader, a)
        await cat(mount(reader)[0], a)
        world.network.isolate("client0")
        began = trio.current_time()
        await reader.atimes.finish()
        assert trio.current_time() - began <= LAST_WAIT
        await trio.sleep(50)
        assert not reader.session.has_pending
        world.network.heal()
        await trio.sleep(ARRIVAL + 3)
        assert reader.session.generation == 1
        assert await stored_atime(other, ino) > OLD


async def test_nothing_is_committed_while_the_disks_are_full():
    async with filesystem(new_leader()) as fs:
        ino = await old_file(fs, 1)
        fs.refuse("the disks are full", "")
        await cat(mount(fs)[0], 1)
        await trio.sleep(ARRIVAL)
        assert await stored_atime(fs, ino) == OLD
        fs.refuse("", "")
        await trio.sleep(ARRIVAL)
        assert await stored_atime(fs, ino) > OLD


@pytest.mark.parametrize(
    ("flags", "counts"),
    [
        (os.O_RDONLY, True),
        (os.O_RDWR, True),
        (os.O_WRONLY, False),
        (os.O_RDWR | os.O_TRUNC, False),
        (os.O_RDONLY | os.O_NOATIME, False),
    ],
)
async def test_an_open_for_reading_counts_as_a_read(flags, counts):
    async with filesystem(new_leader()) as fs:
        ino = await old_file(fs, 1)
        await cat(mount(fs)[0], 1, flags)
        await fs.atimes.finish()
        assert (await stored_atime(fs, ino) > OLD) == counts


@pytest.mark.parametrize("request_name", ["READ", "GETATTR", "none"])
async def test_a_file_that_stays_open_is_still_in_use_after_a_day(request_name, monkeypatch):
    monkeypatch.setattr("dfs.fuse.cache.open_readers.LONG_OPEN", 4 * RECHECK)
    assert LONG_OPEN * 10**9 < DAY / 4
    async with filesystem(new_leader()) as fs, trio.open_nursery() as nursery:
        operations, _ = mount(fs)
        nursery.start_soon(operations.cache.readers.run)
        ino = await old_file(fs, 1)
        await operations.lookup(1, b"model", CALLER)
        info = await operations.open(ino, os.O_RDONLY, CALLER)
        await fs.setattr(ino, atime=OLD)
        await trio.sleep(RECHECK + 1)
        if request_name == "READ":
            await operations.read(info.fh, 0, 7)
        elif request_name == "GETATTR":
            await operations.getattr(ino, CALLER, True)
        else:
            await trio.sleep(8 * RECHECK)
        await trio.sleep(INTERVAL + 1)
        assert await stored_atime(fs, ino) > OLD
        await operations.release(info.fh)
        nursery.cancel_scope.cancel()
