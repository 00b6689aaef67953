"""A write(2) drops its pages exactly when a READ may have refilled them with old bytes."""

import errno
import os
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dfs.base.ids import ROOT_INO
from dfs.errors import FsError
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.pages.overtaken_writes import OvertakenWrites, WaitingWrite
from dfs.fuse.protocol import PAGE
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = SimpleNamespace(uid=0, gid=0, pid=1)


class OneFile(RecordingInvalidator):
    """A kernel with one open file of three pages."""

    def __init__(self):
        super().__init__()
        self.dropped = []

    async def drop_written(self, ino, start, end):
        self.dropped.append(start // PAGE)

    async def wait_inode(self, ino):
        self.dropped.append("all")

    async def read(self, page):
        await self.ops.read(self.fh, page * PAGE, PAGE)

    async def write(self, page, flags=0):
        if not self.ops.write_nowait(self.fh, self.ino, page * PAGE, b"new", flags):
            await self.ops.write(self.fh, page * PAGE, b"new", CALLER, False, flags)

    def dropping(self):
        return self.overtaken.dropping(self.ino)


@asynccontextmanager
async def open_file(mode="rwx"):
    async with filesystem(new_leader(), mode=mode) as fs:
        file = OneFile()
        file.fs = fs
        file.ino = await write_file(fs, ROOT_INO, b"f", b"a" * 3 * PAGE)
        file.ops = handlers(fs, file)
        file.fh = (await file.ops.open(file.ino, os.O_RDWR, CALLER)).fh
        await file.write(0)
        yield file


@pytest.mark.parametrize(("read", "dropped"), [(0, []), (1, [1]), (2, [])])
async def test_the_first_write_after_a_drop_removes_what_a_read_has_refilled(read, dropped):
    async with open_file() as file:
        with file.dropping():
            await file.write(0)
        await file.write(0, os.O_DIRECT)
        await file.read(read)
        await file.write(1)
        assert file.dropped == dropped
        await file.read(1)
        await file.write(1)
        assert file.dropped == dropped
        assert not file.overtaken.files


async def test_the_drop_follows_the_reply_to_the_read(monkeypatch):
    replies = []

    def defer(_handle, _offset, _size, then):
        replies.append(then)
        return True

    async with open_file() as file:
        monkeypatch.setattr(file.fs, "read_with_callback", defer)
        with file.dropping():
            assert file.ops.read_with_callback(file.fh, PAGE, PAGE, file.dropped.append)
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(file.write, 1)
            await wait_all_tasks_blocked()
            replies.pop()(b"old bytes")
        assert file.dropped == [b"new bytes", 1]
        assert trio.current_time() == began


@pytest.mark.parametrize(
    ("offset", "reply"), [(1, b"...."), (2, b"w..."), (5, b".new"), (7, b"...n"), (8, b"....")]
)
def test_a_reply_includes_a_waiting_write_until_that_ends(offset, reply):
    writes = OvertakenWrites()
    writes.begin_write(2, write := WaitingWrite(offset, b"new"))
    writes.begin_write(2, write_back := WaitingWrite(PAGE, b"other"))
    writes.end_write(2, write_back)
    read = writes.begin_read(2, range(4, PAGE))
    assert read.with_waiting_write(b"....") == reply
    writes.end_write(2, write)
    assert read.with_waiting_write(b"....") == b"...."


async def test_a_read_during_the_drop_of_a_refused_write_gets_the_stored_bytes(monkeypatch):
    replies = []

    async def refill(*_arguments):
        replies.append(bytes(await file.ops.read(file.fh, PAGE, 3)))

    async def refuse(*_arguments, **_options):
        await refill()
        raise FsError("the volume is full", errno.ENOSPC)

    async with open_file() as file:
        monkeypatch.setattr(file.fs, "write", refuse)
        file.drop_written = refill
        with pytest.raises(FUSEError):
            await file.ops.write(file.fh, PAGE, b"new", CALLER, False, 0)
    assert replies == [b"new", b"aaa"]


async def test_a_withdrawn_request_costs_a_shared_mount_no_page_until_a_writer_closes():
    async with open_file("rw") as file:
        reader = (await file.ops.open(file.ino, os.O_RDONLY, CALLER)).fh
        file.inodes.clear()
        file.ops.request_withdrawn()
        await file.ops.flush(reader)
        assert file.inodes == file.dropped == []
        await file.ops.flush(file.fh)
        await file.ops.flush(file.fh)
        assert file.dropped == ["all"]


async def test_an_exclusive_mount_opens_no_file_with_pages_that_await_their_drop():
    async def wait_current(ino):
        return ino not in file.inodes

    async with open_file() as file:
        file.wait_current = wait_current
        assert (await file.ops.open(file.ino, os.O_RDONLY, CALLER)).keep_cache
        file.ops.request_withdrawn()
        assert not (await file.ops.open(file.ino, os.O_RDONLY, CALLER)).keep_cache


@pytest.mark.realtime
async def test_each_drop_starts_a_watch_that_ends_with_the_inode():
    queued, written_back, only_attributes, unknown = range(2, 6)

    def invalidate(ino, **_options):
        if ino == unknown:
            raise FileNotFoundError

    invalidator = Invalidator(invalidate_inode=invalidate, invalidate_entry=lambda *_: None)
    await invalidator.wait_inode(queued, 60)
    await invalidator.wait_inode(unknown, 60)
    await invalidator.write_back(written_back, 60)
    invalidator.expire_attributes(only_attributes)
    invalidator.stop()
    assert invalidator.overtaken.files.keys() == {queued, written_back}
    invalidator.forget(queued)
    assert invalidator.overtaken.files.keys() == {written_back}
