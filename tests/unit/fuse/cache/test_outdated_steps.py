"""Walks that another client overtakes, and directories that live on after their removal."""

import errno
import os
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from dfs.client.posix.namespace import RENAME_EXCHANGE
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.pages.stale_sizes import RETRY_WINDOW
from dfs.fuse.cache.rename_races import UNCACHED
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

NO_THREAD = 1 << 22  # Linux has no thread IDs from here on.


class Thread:
    """Sends the requests of the kernel's path walk."""

    def __init__(self, operations, number=0):
        self.operations = operations
        self.ctx = SimpleNamespace(uid=0, gid=0, pid=NO_THREAD + number)

    async def step(self, directory, name):
        """The inode of a name, 0 if it is absent, or "ESTALE"."""
        await self.operations.getattr(directory, self.ctx, False)
        return await self.look_up(directory, name)

    async def look_up(self, directory, name):
        try:
            return (await self.operations.lookup(directory, name, self.ctx)).st_ino
        except FUSEError as e:
            return errno.errorcode[e.errno]

    async def walk(self, path):
        ino = 1
        for name in path.split(b"/"):
            ino = await self.step(ino, name)
        return ino


@asynccontextmanager
async def mount_and_other():
    leader = new_leader()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        yield Thread(handlers(fs, RecordingInvalidator())), other


async def release(fs, name):
    """Make `name`/a/f, and return the inodes of the two directories."""
    top = (await fs.mkdir(1, name, 0o755)).ino
    inner = (await fs.mkdir(top, b"a", 0o750)).ino
    await write_file(fs, inner, b"f", b"x")
    return top, inner


async def earn_write_lease(fs):
    with trio.fail_after(60):
        while not fs.session.rights().writable:
            await fs.mkdir(1, b"busy", 0o755)
            await fs.rmdir(1, b"busy")
            await fs.session.refresh()


async def exchange_and_empty(other, inner):
    await release(other, b"new")
    await other.rename(1, b"new", 1, b"d", RENAME_EXCHANGE)
    await other.unlink(inner, b"f")


@pytest.mark.parametrize("is_cached", [False, True])
@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_walk_below_a_replaced_directory_is_repeated_once(is_cached, is_removed):
    async with mount_and_other() as (thread, other):
        top, inner = await release(other, b"d")
        assert await (Thread(thread.operations, 1) if is_cached else thread).walk(b"d/a") == inner
        await exchange_and_empty(other, inner)
        if is_removed:
            await other.rmdir(top, b"a")
        assert await thread.step(inner, b"f") == "ESTALE"
        for _ in range(3):  # The call began at a descriptor, and so do later ones.
            assert await thread.step(inner, b"f") == 0


async def test_a_name_that_the_new_directory_lacks_too_is_absent_at_once():
    async with mount_and_other() as (thread, other):
        _, inner = await release(other, b"d")
        await thread.walk(b"d/a")
        await exchange_and_empty(other, inner)
        assert await thread.step(inner, b"in neither") == 0


async def test_the_refusal_is_repeated_for_a_kernel_that_only_drops_its_cached_name():
    async with mount_and_other() as (thread, other):
        _, inner = await release(other, b"d")
        await thread.walk(b"d/a")
        await exchange_and_empty(other, inner)
        assert await thread.step(inner, b"f") == "ESTALE"
        assert await thread.look_up(inner, b"f") == "ESTALE"
        assert await thread.step(inner, b"f") == 0


@pytest.mark.parametrize("is_retried", [True, False])
async def test_a_new_lease_does_not_spare_a_retry_its_getattr(is_retried):
    """Without that request, the retry would count as a revalidation, and get a second ESTALE."""
    leader = new_leader()
    leader.delegates = False
    async with filesystem(leader, delegate=True) as fs:
        operations = handlers(fs, RecordingInvalidator())
        thread, other_thread = Thread(operations), Thread(operations, 1)

        async def is_directory_cached():
            await earn_write_lease(fs)
            return (await operations.lookup(1, b"d", other_thread.ctx)).attr_timeout > 0

        directory = (await fs.mkdir(1, b"d", 0o755)).ino
        await fs.symlink(directory, b"link", b"nowhere")
        await thread.walk(b"d/link")
        await operations.unlink(directory, b"link", thread.ctx)
        assert await thread.walk(b"d/new") == "ESTALE"

        leader.delegates = True
        assert not await is_directory_cached()
        if is_retried:
            assert await thread.step(directory, b"new") == 0
        else:  # The program was killed.
            await trio.sleep(RETRY_WINDOW)
        assert await is_directory_cached()


async def test_a_new_lease_does_not_spare_the_getattr_after_the_lookup_of_a_moved_directory():
    """The kernel may fail that lookup, and only the GETATTR lets the helper prepare its retry."""
    leader = new_leader()
    leader.delegates = False
    async with filesystem(leader, delegate=True) as fs:
        prober = SimpleNamespace(pid=NO_THREAD + 2)
        operations = handlers(fs, RecordingInvalidator(), cache={"prober": prober})
        thread, other_thread = Thread(operations), Thread(operations, 1)

        async def is_parent_cached():
            await earn_write_lease(fs)
            return (await operations.lookup(1, b"parent", other_thread.ctx)).attr_timeout > 0

        parent = (await fs.mkdir(1, b"parent", 0o755)).ino
        moved = (await fs.mkdir(1, b"old", 0o755)).ino
        assert await other_thread.walk(b"old") == moved
        await fs.rename(1, b"old", parent, b"new")  # The kernel does not see this.
        assert await thread.walk(b"parent/new") == moved

        leader.delegates = True
        assert not await is_parent_cached()
        await trio.sleep(UNCACHED)
        assert await is_parent_cached()


async def test_a_walk_is_repeated_after_another_thread_has_found_the_old_tree_by_its_new_name():
    async with mount_and_other() as (thread, other):
        _, inner = await release(other, b"d")
        await thread.walk(b"d/a")
        await exchange_and_empty(other, inner)
        assert await Thread(thread.operations, 1).walk(b"new/a") == inner
        assert await thread.step(inner, b"f") == "ESTALE"


async def test_a_retry_from_a_descriptor_gets_no_second_estale():
    async with mount_and_other() as (thread, other):
        _, inner = await release(other, b"d")
        file = await thread.walk(b"d/a/f")
        await exchange_and_empty(other, inner)
        with pytest.raises(FUSEError) as caught:
            await thread.operations.open(file, os.O_RDONLY, thread.ctx)
        assert caught.value.errno == errno.ESTALE
        assert await thread.step(inner, b"f") == 0
        assert await thread.look_up(inner, b"f") == 0


@pytest.mark.parametrize("is_switched", [False, True])
async def test_a_walk_through_a_link_is_repeated_if_the_link_was_replaced(is_switched):
    async with mount_and_other() as (thread, other):
        _, inner = await release(other, b"r1")
        await other.symlink(1, b"current", b"/elsewhere/r1")
        await thread.operations.readlink(await thread.walk(b"current"), thread.ctx)
        await other.symlink(1, b"next", b"/elsewhere/r2")
        if is_switched:
            await other.rename(1, b"next", 1, b"current")
        await other.unlink(inner, b"f")
        assert await thread.walk(b"r1/a/f") == ("ESTALE" if is_switched else 0)
        assert await thread.walk(b"r1/a/f") == 0


@pytest.mark.parametrize("is_replaced", [True, False])
async def test_changes_in_a_removed_directory_are_repeated_only_if_it_has_a_successor(is_replaced):
    async with mount_and_other() as (thread, other):
        operations = thread.operations
        top, gone = await release(other, b"d")
        file = await write_file(other, 1, b"f", b"x")
        await thread.walk(b"d/a")
        await other.unlink(gone, b"f")
        await other.rmdir(top, b"a")
        await other.rmdir(1, b"d")
        if is_replaced:
            await release(other, b"d")
        calls = (
            (operations.mknod, (gone, b"x", 0o100644, 0)),
            (operations.mkdir, (gone, b"x", 0o755)),
            (operations.symlink, (gone, b"x", b"target")),
            (operations.link, (file, gone, b"x")),
            (operations.unlink, (gone, b"x")),
            (operations.rmdir, (gone, b"x")),
            (operations.rename, (gone, b"x", 1, b"y", 0)),
            (operations.rename, (1, b"f", gone, b"y", 0)),
            (operations.create, (gone, b"x", 0o100644, os.O_CREAT | os.O_WRONLY)),
        )
        for number, (call, args) in enumerate(calls):
            ctx = Thread(operations, number).ctx
            for expected in (errno.ESTALE if is_replaced else errno.ENOENT, errno.ENOENT):
                with pytest.raises(FUSEError) as caught:
                    await call(*args, ctx)
                assert caught.value.errno == expected, call


async def test_a_removed_directory_keeps_its_attributes_until_the_kernel_forgets_it():
    async with mount_and_other() as (thread, other):
        operations = thread.operations
        ino = (await other.mkdir(1, b"d", 0o750)).ino
        await thread.walk(b"d")
        await other.rmdir(1, b"d")
        assert await thread.walk(b"d") == 0
        attr = await operations.getattr(ino, thread.ctx, False)
        assert (attr.st_mode, attr.st_nlink) == (0o40750, 0)
        await operations.forget([(ino, 1)])
        with pytest.raises(FUSEError):
            await operations.getattr(ino, thread.ctx, False)
