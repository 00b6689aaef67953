"""Files without a name stay while the kernel refers to them, and no longer."""

import contextlib
import errno
import os
from types import SimpleNamespace

import pytest
import trio

from dfs.fuse.binding import FUSEError
from tests.unit.client.support import filesystem, new_leader, read_file, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = SimpleNamespace(pid=7, uid=0, gid=0, umask=0)


@contextlib.asynccontextmanager
async def mounted(leader, *, prunes=True):
    """(file system, handlers, inode) where the kernel has looked up the file `f`."""
    kernel = RecordingInvalidator()
    kernel.can_prune = prunes
    async with filesystem(leader) as fs, trio.open_nursery() as nursery:
        operations = handlers(fs, kernel)
        nursery.start_soon(operations.cache.lingering.run)
        await write_file(fs, 1, b"f", b"x" * 1000)
        yield fs, operations, (await operations.lookup(1, b"f", CALLER)).st_ino
        nursery.cancel_scope.cancel()


async def used(fs):
    await fs.session.refresh()
    return (await fs.statfs()).used


async def test_a_request_that_overtakes_the_forget_finds_the_space_free():
    async with mounted(new_leader(quota_bytes=1000)) as (fs, operations, ino):
        _, handle = await fs.create(1, b"g", 0o644)
        await operations.unlink(1, b"f", CALLER)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fs.allocate, handle, 1000)
            await trio.sleep(0.01)
            await operations.forget([(ino, 1)])


@pytest.mark.parametrize("prunes", [True, False])
async def test_a_remotely_removed_file_lingers_only_if_the_kernel_can_be_asked_to_drop_it(prunes):
    leader = new_leader()
    async with (
        mounted(leader, prunes=prunes) as (fs, operations, ino),
        filesystem(leader, seed=1) as other,
    ):
        await other.unlink(1, b"f")
        await trio.sleep(60)
        assert await used(other) == (1000 if prunes else 0)
        if prunes:
            assert await read_file(fs, ino) == b"x" * 1000
        await operations.forget([(ino, 1)])
        await trio.sleep(5)
        assert await used(other) == 0


async def test_lingering_files_are_purged_at_unmount():
    async with mounted(new_leader()) as (fs, operations, _):
        await operations.unlink(1, b"f", CALLER)
        assert await used(fs) == 1000
        await operations.cache.lingering.release_all()
        assert await used(fs) == 0


async def test_an_open_by_a_reassigned_name_does_not_get_the_old_file_that_is_still_open():
    leader = new_leader()
    async with mounted(leader) as (fs, operations, old), filesystem(leader, seed=1) as other:
        await operations.open(old, os.O_RDONLY, CALLER)
        new = await write_file(other, 1, b"new", b"new")
        await other.rename(1, b"new", 1, b"f")
        await fs.session.refresh()
        assert fs.is_orphan(old)
        with pytest.raises(FUSEError) as caught:
            await operations.open(old, os.O_WRONLY, CALLER)
        assert caught.value.errno == errno.ESTALE
        assert (await operations.lookup(1, b"f", CALLER)).st_ino == new
        await operations.open(new, os.O_WRONLY, CALLER)


async def test_an_open_by_an_outdated_name_does_not_truncate_the_file_that_had_it():
    leader = new_leader()
    async with mounted(leader) as (fs, operations, ino), filesystem(leader, seed=1) as other:
        await other.rename(1, b"f", 1, b"rotated")
        with pytest.raises(FUSEError) as caught:
            await operations.open(ino, os.O_WRONLY | os.O_TRUNC, CALLER)
        assert caught.value.errno == errno.ESTALE
        assert await read_file(fs, ino) == b"x" * 1000
