"""A file gets a new name while the kernel holds its data as dirty pages.

The mode "rwx" opens the volume exclusively, and inode 1 is the root directory.
"""

import contextlib
import errno
import os
from types import SimpleNamespace

import pytest

from dfs.errors import FsError
from dfs.fuse.binding import FUSEError
from tests.unit.client.support import filesystem, new_leader
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = SimpleNamespace(pid=7, uid=0, gid=0, umask=0)


class WritebackCache(RecordingInvalidator):
    """A kernel that sends a file's dirty page when the file is invalidated."""

    def __init__(self, fs):
        super().__init__()
        self.operations = handlers(fs, self)
        self.dirty = {}

    async def create(self, parent, name, data):
        info, entry = await self.operations.create(parent, name, 0o644, os.O_RDWR, CALLER)
        self.dirty[entry.st_ino] = info.fh, data
        return entry.st_ino

    async def write_back(self, ino, timeout):
        if ino not in self.dirty:
            return True
        handle, data = self.dirty.pop(ino)
        with contextlib.suppress(FUSEError):
            await self.operations.write(handle, 0, data)
        return True


@pytest.mark.parametrize("mode", ["rw", "rwx"])
@pytest.mark.parametrize("how", ["rename", "exchange", "link", "directory"])
async def test_dirty_pages_are_committed_before_their_file_gets_a_new_name(how, mode):
    async with filesystem(new_leader(), mode=mode, kernel_times=mode == "rwx") as fs:
        kernel = WritebackCache(fs)
        operations = kernel.operations
        top = (await fs.mkdir(1, b"top", 0o755)).ino
        inner = (await fs.mkdir(top, b"inner", 0o755)).ino
        ino = await kernel.create(inner, b"f", b"new")
        unrelated = await kernel.create(1, b"unrelated", b"x")
        if how == "rename":
            await operations.rename(inner, b"f", 1, b"g", 0, CALLER)
        elif how == "exchange":
            await fs.symlink(1, b"g", b"target")
            await operations.rename(1, b"g", inner, b"f", 2, CALLER)  # RENAME_EXCHANGE
        elif how == "link":
            await operations.link(ino, 1, b"g", CALLER)
        else:
            await operations.rename(1, b"top", 1, b"g", 0, CALLER)
        assert [*kernel.dirty] == [unrelated]
        assert not fs.files.is_dirty(ino)
        assert (await fs.getattr(ino)).size == 3


def refuse_next_write(fs, ino):
    fs.files.table.files[ino].failures.write_back_failed(
        FsError("a background commit has failed", errno.ESTALE)
    )


@pytest.mark.parametrize("earlier", [False, True])
async def test_a_rename_fails_if_a_dirty_page_of_its_file_is_refused(earlier):
    async with filesystem(new_leader(), mode="rwx", kernel_times=True) as fs:
        kernel = WritebackCache(fs)
        ino = await kernel.create(1, b"f", b"page")
        refuse_next_write(fs, ino)
        if earlier:
            await kernel.write_back(ino, 1)
        with pytest.raises(FUSEError) as caught:
            await kernel.operations.rename(1, b"f", 1, b"g", 0, CALLER)
        assert caught.value.errno == errno.ESTALE
        assert await fs.find(1, b"g") is None
        await kernel.operations.rename(1, b"f", 1, b"g", 0, CALLER)


@pytest.mark.parametrize("what", ["file", "file with a reader", "directory"])
async def test_one_rename_fails_after_the_close_of_a_file_whose_page_was_refused(what):
    async with filesystem(new_leader(), mode="rwx", kernel_times=True) as fs:
        kernel = WritebackCache(fs)
        top = (await fs.mkdir(1, b"top", 0o755)).ino
        ino = await kernel.create(top, b"f", b"page")
        refuse_next_write(fs, ino)
        handle, _ = kernel.dirty[ino]
        await kernel.write_back(ino, 1)
        await kernel.operations.release(handle)
        if what == "file with a reader":
            await kernel.operations.open(ino, os.O_RDONLY, CALLER)
        old = (1, b"top") if what == "directory" else (top, b"f")
        with pytest.raises(FUSEError) as caught:
            await kernel.operations.rename(*old, 1, b"g", 0, CALLER)
        assert caught.value.errno == errno.ESTALE
        await kernel.operations.rename(*old, 1, b"g", 0, CALLER)
