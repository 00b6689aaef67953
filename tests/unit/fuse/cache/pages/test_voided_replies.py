"""The short path of the GETATTRs for a file that is being written."""

import os
from contextlib import asynccontextmanager

import trio

from dfs.base.ids import ROOT_INO
from dfs.fuse.cache.pages.kept_pages import SMALL
from dfs.fuse.callers import Requester
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.image.handlers import ImageOperations
from dfs.fuse.kernel import replies
from tests.unit.client.session.lease_holders import delegating, holder
from tests.unit.client.support import write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = Requester(0, 0, 7, 0)


class Database:
    """An open file, and its handlers."""

    def __init__(self, fs, kind):
        self.fs = fs
        self.kernel = RecordingInvalidator()
        self.operations = handlers(fs, self.kernel, kind)

    def ask(self):
        return self.operations.getattr_nowait(self.ino, CALLER.pid)


@asynccontextmanager
async def database(kind=Operations):
    async with holder(delegating()) as fs:
        db = Database(fs, kind)
        await write_file(fs, ROOT_INO, b"db", b"x" * SMALL)
        db.ino = (await db.operations.lookup(ROOT_INO, b"db", CALLER)).st_ino
        db.handle = (await db.operations.open(db.ino, os.O_RDWR, CALLER)).fh
        yield db
        await db.operations.release(db.handle)


async def test_both_paths_give_the_same_reply_and_void_it():
    async with database() as db:
        await db.operations.write(db.handle, SMALL, b"more")
        db.kernel.inodes.clear()
        short = db.ask()
        general = await db.operations.getattr(db.ino, CALLER, True)
        assert short.st_size == SMALL + 4
        assert replies.attributes(short) == replies.attributes(general)
        assert db.kernel.inodes == [db.ino, db.ino]


async def test_the_short_path_needs_a_valid_lease():
    async with database() as db:
        assert db.ask() is not None
        trio.lowlevel.current_clock().jump(60)
        assert db.ask() is None


async def test_the_short_path_leaves_a_size_that_exposes_padding_to_the_general_one():
    async with database() as db:
        await db.operations.read(db.handle, SMALL - 1, 4096, CALLER.pid)
        await db.fs.setattr(db.ino, size=2 * SMALL)
        db.kernel.is_current = lambda _ino: False
        assert db.ask() is None


async def test_the_short_path_does_not_show_an_image_that_has_lost_a_write():
    async with database(kind=ImageOperations) as db:
        assert db.ask() is not None
        db.fs.files.errors.record(db.ino, "a test")
        assert db.ask() is None
