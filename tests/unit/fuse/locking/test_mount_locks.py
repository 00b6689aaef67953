"""Locks of a mount: the kernel catches up before a program has the lock."""

import contextlib
import errno
import fcntl

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.errors import FsError
from dfs.fuse.cache.inodes import InodeTable
from dfs.fuse.cache.pages.stale_sizes import StaleSizes
from dfs.fuse.locking.barrier import TIMEOUT, LockBarrier
from dfs.fuse.locking.mount_locks import KernelLock, MountLocks
from dfs.rpc.flow.slow_requests import slow_requests_of
from dfs.volume import items
from tests.unit.client.support import filesystem, new_leader, write_file


class Kernel:
    """Stands for the invalidator and the prober of a mount, and notes what they are asked."""

    def __init__(self):
        self.asked = []
        self.free = trio.Event()

    def is_drained(self, _ino):
        return True

    async def drain(self, _ino):
        await self.free.wait()

    async def extend(self, ino, size):
        self.asked.append((ino, size))

    async def stat(self, _ino, path, _pid):
        self.asked.append(path)


@contextlib.asynccontextmanager
async def changed_file():
    """(fs, take, kernel, inode) of an open file that the kernel has an old size of."""
    async with filesystem(new_leader()) as fs:
        ino = await write_file(fs, ROOT_INO, b"f", b"12345")
        closed = await write_file(fs, ROOT_INO, b"closed", b"1")
        kernel, sizes, inodes = Kernel(), StaleSizes(), InodeTable()
        inodes.looked_up(ino, items.entry_key(ROOT_INO, 1), b"f")
        sizes.changed(ino, closed)
        locks = MountLocks(fs, LockBarrier(fs, kernel, sizes, inodes, kernel))
        handle = await fs.open(ino, writable=True)

        async def take(owner):
            wanted = KernelLock(owner, owner, fcntl.F_WRLCK, 1)
            await locks.set(ino, handle, owner, wanted, flock=False, wait=True)
            kernel.asked.append("granted")

        yield fs, take, kernel, ino


async def test_the_timeout_of_the_barrier_pauses_while_a_slow_read_moves():
    async def read_slowly():
        for _ in range(40):
            await trio.sleep(1)
            slow_requests_of(fs.session.cluster.rpc).report("chunk.get")

    async with changed_file() as (fs, take, _, _), trio.open_nursery() as nursery:
        began = trio.current_time()
        nursery.start_soon(read_slowly)
        with pytest.raises(FsError, match="did not drop"):
            await take(1)
        assert trio.current_time() - began == pytest.approx(40 + TIMEOUT, abs=1)


async def test_no_lock_is_granted_before_the_kernel_has_caught_up():
    async with changed_file() as (_, take, kernel, ino):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take, 1)
            nursery.start_soon(take, 2)
            await trio.sleep(5)
            assert kernel.asked == []
            kernel.free.set()
        await take(3)
        assert kernel.asked == [(ino, 5), b"/f", "granted", "granted", "granted"]


async def test_a_lock_is_given_back_if_the_kernel_does_not_catch_up():
    async with changed_file() as (fs, take, kernel, ino):
        with pytest.raises(FsError) as caught:
            await take(1)
        assert caught.value.errno == errno.EIO
        assert not fs.session.locks.locks_on(ino)
        kernel.free.set()
        await take(1)
        assert kernel.asked == [(ino, 5), b"/f", "granted"]


async def test_a_close_concerns_the_locks_of_its_own_file_only():
    async with filesystem(new_leader()) as fs:
        handles = [
            (await fs.create(ROOT_INO, name, 0o644, exclusive=False))[1]
            for name in (b"database", b"database", b"journal")
        ]
        await fs.lock(handles[0], LockSpec(1))
        assert [*map(MountLocks(fs, None).has_no_locks, handles)] == [False, False, True]
