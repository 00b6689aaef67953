"""When a short reply to READ waits for the kernel's size, and how that wait ends."""

import errno
import os
from contextlib import asynccontextmanager
from mmap import PAGESIZE

import pytest
import trio

from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.pages.short_reads import AWAKE_PROBES, BLOCKING_PROBES, PROBES
from dfs.fuse.callers import Requester
from dfs.fuse.protocol import UNCACHED
from dfs.fuse.system_calls import SleepingWrite
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = Requester(0, 0, 7, 0)


class OpenLog:
    """An open file of 100 bytes, and a helper that finds the given sizes in the kernel."""

    def __init__(self, fs, sizes):
        self.fs = fs
        self.sizes = list(sizes)
        self.passes = []  # the results of the helper's next waits for the inode's lock
        self.kernel = RecordingInvalidator()
        self.operations = handlers(fs, self.kernel)

    async def lower_size(self, *_):
        return self.sizes.pop(0)

    async def pass_inode_lock(self, *_):
        return self.passes.pop(0) if self.passes else True

    def close(self):
        pass

    async def read(self, offset=0):
        try:
            return len(await self.operations.read(self.handle, offset, PAGESIZE, CALLER.pid))
        except FUSEError as e:
            return errno.errorcode[e.errno]

    async def resize_unnoticed(self, size):
        await self.fs.setattr(self.ino, size=size)

    async def truncate_here(self, size, thread=CALLER.pid + 1):
        await self.resize_unnoticed(size)
        self.operations.cache.short_reads.resized(self.ino, size, thread)


@asynccontextmanager
async def open_log(*sizes):
    async with filesystem(new_leader()) as fs, trio.open_nursery() as nursery:
        log = OpenLog(fs, sizes)
        nursery.start_soon(log.operations.cache.short_reads.run, log, "0:1")
        await write_file(fs, 1, b"log", b"x" * 100)
        log.ino = (await log.operations.lookup(1, b"log", CALLER)).st_ino
        log.handle = (await log.operations.open(log.ino, os.O_RDWR, CALLER)).fh
        yield log
        await log.operations.release(log.handle)
        assert not log.operations.cache.short_reads.files
        nursery.cancel_scope.cancel()


async def test_the_end_of_a_file_that_only_grows_needs_no_helper():
    async with open_log() as log:
        assert await log.read() == 100
        await log.resize_unnoticed(200)
        await log.operations.getattr(log.ino, CALLER)
        assert await log.read() == 200


@pytest.mark.parametrize("grown_by", ["write", "reply"])
async def test_a_short_reply_waits_until_the_kernel_has_the_smaller_size(grown_by):
    async with open_log(200, 200, 150) as log:
        if grown_by == "write":
            await log.operations.write(log.handle, 100, b"x" * 100)
        else:
            await log.resize_unnoticed(200)
            await log.operations.getattr(log.ino, CALLER)
        await log.resize_unnoticed(150)
        assert await log.read() == 150
        assert log.sizes == []
        assert await log.read() == 150


@pytest.mark.parametrize("grown_by", ["write", "fallocate"])
async def test_a_small_size_proves_nothing_while_a_writer_has_yet_to_wake_up(grown_by):
    async with open_log(10, 10, 200, 10) as log:
        if grown_by == "write":
            await log.operations.write(log.handle, 100, b"x" * 100)
        else:
            await log.operations.fallocate(log.handle, 0, 100, 100, CALLER)
        await log.resize_unnoticed(10)
        log.passes = [False, False]
        assert await log.read() == 10
        assert log.sizes == []


async def test_a_read_does_not_fail_because_the_next_cached_write_waits_for_its_page():
    async with open_log(*[10] * 20) as log:
        await log.operations.write(log.handle, 100, b"x" * 100)
        await log.resize_unnoticed(10)
        log.passes = [False] * 20
        assert await log.read() == 10


async def test_a_short_reply_does_not_overtake_a_truncation_by_another_thread():
    async with open_log(*[100] * 20, 10) as log:
        await log.truncate_here(10)
        assert await log.read() == 10
        assert log.sizes == []


async def test_a_truncation_that_has_evidently_returned_needs_no_helper():
    async with open_log() as log:
        await log.truncate_here(50, CALLER.pid)
        assert await log.read() == 50
        await log.truncate_here(10)
        await log.operations.write(log.handle, 10, b"x")
        assert await log.read() == 11


async def test_a_read_fails_if_the_kernel_keeps_the_old_size():
    async with open_log(*[100] * 20) as log:
        await log.resize_unnoticed(10)
        assert await log.read() == "EINTR"


async def test_without_the_helper_only_a_retry_that_nothing_has_overtaken_is_served():
    async with open_log(None, None) as log:
        await log.resize_unnoticed(10)
        assert await log.read() == "EINTR"
        log.kernel.activity += 1
        assert await log.read() == "EINTR"
        assert await log.read() == 10


@pytest.mark.parametrize("is_retry", [False, True])
async def test_without_the_helper_a_read_waits_out_a_truncation_on_this_mount(is_retry):
    async with open_log(None, None) as log:
        if is_retry:
            assert await log.read(PAGESIZE) == "EINTR"
        await log.truncate_here(10)
        start = trio.current_time()
        assert await log.read(PAGESIZE) == 0
        assert trio.current_time() > start + 0.05


async def test_a_truncation_on_this_mount_does_not_vouch_for_a_later_one_elsewhere():
    async with open_log(None) as log:
        await log.truncate_here(10)
        await log.operations.write(log.handle, 10, b"x" * 90)
        await log.resize_unnoticed(50)
        assert await log.read() == "EINTR"


async def test_a_probe_does_not_overlook_an_unfinished_notification():
    async with open_log(*[10] * 20) as log:
        await log.resize_unnoticed(10)
        with log.operations.cache.short_reads.raising(log.ino, 100):
            assert await log.read() == "EINTR"
        assert await log.read() == 10


async def test_a_file_grows_in_the_kernel_only_without_its_padded_page():
    async with open_log() as log:
        await log.read()
        await log.resize_unnoticed(150)
        for is_dropped, voided in ((False, [log.ino]), (False, [log.ino]), (True, [])):
            log.kernel.inodes.clear()
            log.kernel.is_current = {log.ino: is_dropped}.get
            await log.operations.lookup(1, b"log", CALLER)
            assert log.kernel.inodes == voided


async def test_an_append_at_the_old_size_drops_the_padding_before_it():
    dropped = []

    async def drop_written(_ino, start, _end):
        dropped.append(start)

    async with open_log(10) as log:
        log.kernel.drop_written = drop_written
        await log.resize_unnoticed(10)
        await log.read()
        log.operations.cache.appends.set_flags(log.handle, os.O_APPEND)
        await log.operations.write(log.handle, 100, b"y")
        assert min(dropped) == 10


@pytest.mark.parametrize(
    ("is_awake", "probes"), [(False, BLOCKING_PROBES), (True, AWAKE_PROBES + 1)]
)
async def test_a_read_does_not_wait_for_an_uncached_append_that_waits_for_it(
    monkeypatch, is_awake, probes
):
    def call_of(thread):
        assert thread == writer
        return None if is_awake else SleepingWrite()

    writer = CALLER.pid + 1
    monkeypatch.setattr("dfs.fuse.cache.pages.appends.write_call_nowait", call_of)
    async with open_log(*[10] * PROBES) as log:
        cache = log.operations.cache
        cache.short_reads.files[log.ino].writers.clear()
        cache.appends.set_flags(log.handle, os.O_APPEND | UNCACHED, writer)
        cache.short_reads.will_take(log.ino, 100)
        await log.resize_unnoticed(10)
        log.passes = [False] * PROBES
        assert await log.read() == 10
        assert len(log.sizes) == PROBES - probes
