"""The parts of the FUSE adapter that need no kernel: errors, lookup counts, invalidation."""

import errno
import inspect
import logging
import os
import threading
import time
from types import SimpleNamespace

import pyfuse3
import pytest
import trio

from dfs.client.filesystem import Caller
from dfs.client.posix import acl
from dfs.errors import ConfigError, FsError, NoQuorum
from dfs.fuse import protocol as wire
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.validity import SHORT
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.handlers.wrapper import fuse_handler
from dfs.fuse.ids.grouped import GroupedOperations
from dfs.fuse.ids.mapped import MappedOperations
from dfs.fuse.ids.squashed import SquashedOperations
from dfs.fuse.kernel import replies
from dfs.fuse.kernel.requests import _Fields
from dfs.fuse.mount import MountOptions
from dfs.fuse.mountpoint import check_mountpoint
from dfs.fuse.program import ReadyNotifier, main
from dfs.system.vfs.fuse_support import check_system
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers


async def answer(error):
    @fuse_handler
    async def handler(self):
        raise error

    with pytest.raises(pyfuse3.FUSEError) as caught:
        await handler(None)
    return caught.value.errno


async def test_every_error_becomes_an_errno(caplog):
    assert await answer(FsError("x", errno.ENOTEMPTY)) == errno.ENOTEMPTY
    assert await answer(NoQuorum("x")) == errno.EIO
    assert await answer(pyfuse3.FUSEError(errno.ENOSYS)) == errno.ENOSYS
    caplog.clear()
    assert await answer(KeyError("bug")) == errno.EIO
    assert caplog.records[-1].levelno == logging.ERROR
    assert caplog.records[-1].exc_info


async def test_a_cancelled_handler_answers():
    @fuse_handler
    async def handler(self):
        await trio.sleep_forever()

    with trio.CancelScope() as scope:
        scope.cancel()
        with pytest.raises(pyfuse3.FUSEError) as caught:
            await handler(None)
        assert caught.value.errno == errno.EIO


@pytest.mark.parametrize(
    "kind", [Operations, MappedOperations, GroupedOperations, SquashedOperations]
)
def test_every_handler_is_wrapped(kind):
    found = inspect.getmembers(kind, inspect.iscoroutinefunction)
    public = {name: handler for name, handler in found if not name.startswith("_")}
    bare = {name for name, handler in public.items() if not hasattr(handler, "__wrapped__")}
    assert {"lookup", "open", "read", "write", "rename", "readdir", "statx"} <= public.keys()
    assert bare == {"forget", "poll"}  # FORGET has no reply, and `poll` is pyfuse3's


async def test_changes_of_others_are_invalidated_and_our_own_are_not():
    leader = new_leader()
    invalidator = RecordingInvalidator()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        operations = handlers(fs, invalidator)
        ino = await write_file(fs, 1, b"f", b"x")
        entry = await operations.lookup(1, b"f", None)
        assert (entry.st_ino, entry.entry_timeout, entry.attr_timeout) == (ino, 0, SHORT)
        await fs.setattr(ino, mode=0o600)
        await fs.rename(1, b"f", 1, b"g")
        await fs.rename(1, b"g", 1, b"f")
        assert not invalidator.inodes
        assert not invalidator.entries
        await write_file(other, 1, b"new", b"x")
        await other.setattr(ino, mode=0o644)
        await fs.session.refresh()
        assert ino in invalidator.inodes
        assert not invalidator.entries
        await other.unlink(1, b"f")
        await fs.session.refresh()
        assert (1, b"f") in invalidator.entries


@pytest.mark.parametrize("flags", [0, 2])
async def test_a_rename_of_a_changed_name_makes_the_kernel_repeat_its_lookup(flags):
    """Otherwise a name would refer to a file that never had it.

    Names that the kernel moves anyway are invalidated.
    """
    leader = new_leader()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        kernel, ctx = RecordingInvalidator(), SimpleNamespace(uid=0, gid=0, pid=0)
        operations = handlers(fs, kernel)
        for name in (b"a", b"b", b"c"):
            await write_file(fs, 1, name, name)
            await operations.lookup(1, name, ctx)
        await operations.rename(1, b"a", 1, b"a2", 0, ctx)
        assert not kernel.entries
        await other.rename(1, b"b", 1, b"c", 2)
        await fs.session.refresh()
        kernel.entries.clear()  # the kernel was notified, but cannot drop the names during a rename
        with pytest.raises(pyfuse3.FUSEError) as e:
            await operations.rename(1, b"b", 1, b"c" if flags else b"d", flags, ctx)
        assert e.value.errno == errno.ESTALE
        assert not kernel.entries
        await operations.rename(1, b"b", 1, b"c" if flags else b"d", flags, ctx)
        assert kernel.entries == ([(1, b"c"), (1, b"b")] if flags else [(1, b"d")])


async def test_a_name_that_is_absent_is_inode_0_and_not_cached():
    leader = new_leader()
    async with filesystem(leader) as fs:
        operations = handlers(fs, RecordingInvalidator())
        ino = await write_file(fs, 1, b"f", b"x")
        entry = await operations.lookup(1, b"none", None)
        assert (entry.st_ino, entry.entry_timeout, entry.attr_timeout) == (0, 0, 0)
        assert ino not in operations.cache.inodes
        with pytest.raises(pyfuse3.FUSEError) as caught:
            await operations.lookup(ino, b"none", None)
        assert caught.value.errno == errno.ENOTDIR
        with pytest.raises(FsError, match="No such file"):
            await fs.lookup(1, b"none")


async def test_an_open_file_does_not_need_its_access_time(monkeypatch):
    """The handle is there already: failing would leave it open for ever."""
    leader = new_leader()
    async with filesystem(leader) as fs:
        operations = handlers(fs, RecordingInvalidator(), cache={"relatime": True})
        ino = await write_file(fs, 1, b"f", b"x")

        async def gone(_ino):
            raise FsError("No such file or directory", errno.ENOENT)

        monkeypatch.setattr(fs, "getattr", gone)
        info = await operations.open(ino, os.O_RDONLY, SimpleNamespace(uid=0, pid=1))
        assert bytes(await operations.read(info.fh, 0, 10)) == b"x"
        await operations.release(info.fh)
        assert not fs.files.is_open(ino)


@pytest.mark.realtime
async def test_an_open_waits_until_the_kernel_dropped_what_changed():
    leader = new_leader()
    order = []

    def slow(ino):
        time.sleep(0.1)
        order.append(("inode", ino))

    loop = Invalidator(invalidate_inode=slow, invalidate_entry=lambda *_: None)
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        operations = handlers(fs, loop)
        ino = await write_file(fs, 1, b"f", b"x")
        await operations.lookup(1, b"f", None)
        fh = await other.open(ino, writable=True)
        await other.write(fh, 0, b"yy")
        await other.flush(fh)
        caller = SimpleNamespace(pid=1, uid=0)
        with pytest.raises(pyfuse3.FUSEError) as caught:  # the kernel shall ask for the size
            await operations.open(ino, 0, caller)
        assert caught.value.errno == errno.ESTALE
        assert ("inode", ino) in order
        assert (await operations.lookup(1, b"f", caller)).st_size == 2
        info = await operations.open(ino, 0, caller)
        assert bytes(await operations.read(info.fh, 0, 10)) == b"yy"
        await operations.release(info.fh)
        await other.release(fh)
    loop.stop()


def test_the_queue_of_invalidations_coalesces_and_is_bounded():
    gate, seen, started = threading.Event(), [], threading.Event()

    def inode(ino):
        started.set()
        gate.wait(10)
        seen.append(ino)

    queue = Invalidator(limit=5, invalidate_inode=inode, invalidate_entry=lambda *_: None)
    queue.queue_inode(0)
    assert started.wait(10)
    for _ in range(3):
        for n in range(1, 9):
            queue.queue_inode(n)
    assert queue.statistics()["pending"] == 5
    assert queue.statistics()["dropped"] > 0
    gate.set()
    while len(seen) < 9:  # pages of all of them are to go in the end
        time.sleep(0.01)
    queue.stop()
    assert seen[0] == 0
    assert sorted(seen) == list(range(9))


async def test_xattrs_are_served_only_on_request():
    leader = new_leader()
    async with filesystem(leader) as fs:
        ino = await write_file(fs, 1, b"f", b"")
        off, on = (
            handlers(fs, RecordingInvalidator()),
            handlers(fs, RecordingInvalidator(), xattrs=True),
        )
        for call in (off.getxattr(ino, b"user.a", None), off.listxattr(ino, None)):
            with pytest.raises(pyfuse3.FUSEError) as caught:
                await call
            assert caught.value.errno == errno.ENOSYS
        await on.setxattr(ino, b"user.a", b"1", None)
        assert await on.getxattr(ino, b"user.a", None) == b"1"


async def test_the_caller_owns_the_files_that_it_creates():
    leader = new_leader()

    class Ctx:
        uid, gid = 12, 34

    async with filesystem(leader) as fs:
        made = await handlers(fs, RecordingInvalidator()).mkdir(1, b"d", 0o40755, Ctx)
        assert (made.st_uid, made.st_gid, made.st_mode) == (*Caller(12, 34), 0o40755)


def test_unusable_mount_points_are_refused(tmp_path):
    for path, why in (
        (tmp_path / "none", "does not exist"),
        (tmp_path / "file", "not a directory"),
        (tmp_path / "full", "not empty"),
        ("/proc", "busy"),
    ):
        if path == tmp_path / "file":
            path.write_text("")
        if path == tmp_path / "full":
            path.mkdir()
            (path / "x").write_text("")
        with pytest.raises(ConfigError, match=why):
            check_mountpoint(str(path))
    (tmp_path / "ok").mkdir()
    check_mountpoint(str(tmp_path / "ok"))


def test_a_machine_without_fuse(tmp_path, monkeypatch):
    with pytest.raises(ConfigError, match="modprobe fuse"):
        check_system(str(tmp_path / "fuse"))
    (tmp_path / "fuse").write_text("")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match="fuse3"):
        check_system(str(tmp_path / "fuse"))


def test_options_for_the_kernel():
    options = MountOptions("/mnt", "v", read_only=True).fuse_options()
    assert {"default_permissions", "fsname=dfs:v", "subtype=dfs", "ro"} <= options
    assert not any("max_read" in option for option in options)


def test_a_startup_failure_is_reported_to_the_parent(tmp_path, capsys):
    read, write = os.pipe()
    (tmp_path / "mnt").mkdir()
    cluster = str(tmp_path / "cluster.json")
    arguments = ["--cluster", cluster, "--volume", "v", "--ready-fd", str(write)]
    assert main([*arguments, "--no-survive", str(tmp_path / "mnt")]) == 1
    with os.fdopen(read) as line:
        assert line.readline().startswith("error 27: cluster file")
    assert "dfs cluster init" in capsys.readouterr().err
    ReadyNotifier(None).report("nobody listens")


async def test_a_file_that_another_client_made_first_is_not_opened_without_a_lookup():
    """The kernel found no file and so checked no permissions. It must repeat both steps."""
    leader = new_leader()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        operations = handlers(fs, RecordingInvalidator())
        ino = await write_file(other, 1, b"f", b"theirs")
        for flags, code in (
            (os.O_CREAT | os.O_RDWR, errno.ESTALE),
            (os.O_CREAT | os.O_WRONLY | os.O_TRUNC, errno.ESTALE),
            (os.O_CREAT | os.O_EXCL | os.O_WRONLY, errno.EEXIST),
        ):
            ctx = SimpleNamespace(uid=4001, gid=4001, pid=flags)
            with pytest.raises(pyfuse3.FUSEError) as caught:
                await operations.create(1, b"f", 0o100600, flags, ctx)
            assert caught.value.errno == code
        assert not fs.files.is_open(ino)
        assert (await fs.getattr(ino)).size == 6


@pytest.mark.parametrize(("change", "left"), [(wire.SET_MODE, 1), (wire.SET_UID, 0)])
async def test_on_a_mount_of_one_group_chown_removes_capabilities_and_chmod_does_not(change, left):
    async with filesystem(new_leader(), clear_privileges=False) as fs:
        operations = handlers(fs, RecordingInvalidator(), GroupedOperations, group=0)
        ino = await write_file(fs, 1, b"f", b"x")
        await fs.setxattr(ino, b"security.capability", b"all")
        new = replies.ReplyAttributes()
        new.st_mode, new.st_uid = 0o755, 7
        await operations.setattr(ino, new, _Fields(change), None, SimpleNamespace(pid=0, uid=0))
        assert len(await fs.listxattr(ino)) == left


async def test_an_open_does_not_wait_for_ever_for_a_page_that_is_being_read():
    class Busy(RecordingInvalidator):
        async def wait_current(self, ino):
            return True

        async def extend(self, ino, size):
            self.size = size
            await trio.sleep_forever()

    async with filesystem(new_leader()) as fs:
        invalidator, caller = Busy(), SimpleNamespace(pid=7, uid=0)
        operations = handlers(fs, invalidator)
        ino = await write_file(fs, 1, b"f", b"abc")
        operations.cache.sizes.changed(ino)
        operations.cache.sizes.trust(caller.pid)
        with trio.fail_after(10):
            await operations.release((await operations.open(ino, os.O_RDONLY, caller)).fh)
        assert invalidator.size == 3


async def test_a_link_count_that_the_kernel_cannot_hold_is_shown_as_one():
    async with filesystem(new_leader()) as fs:
        attr = await fs.mkdir(1, b"d", 0o755)
        attr.nlink = 1 << 32
        assert handlers(fs, RecordingInvalidator())._attributes(attr).st_nlink == 1


async def test_no_invalidation_overtakes_the_new_permissions_of_an_uncached_directory():
    leader, kernel = new_leader(), RecordingInvalidator()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        operations = handlers(fs, kernel)
        ino = (await other.mkdir(1, b"d", 0o755)).ino
        await operations.lookup(1, b"d", None)
        await other.setattr(ino, mode=0o700)
        reply = await operations.getattr(ino, None)
        assert (reply.st_mode & 0o777, reply.attr_timeout) == (0o700, 0)
        assert ino not in kernel.inodes


async def test_the_kernel_drops_the_acl_of_a_directory_when_another_client_changes_it():
    leader, kernel = new_leader(), RecordingInvalidator()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        ino = (await other.mkdir(1, b"d", 0o755)).ino
        await handlers(fs, kernel, acls=True).lookup(1, b"d", None)
        entries = [*acl.from_mode(0o755), (acl.USER, 0, 1000), (acl.MASK, 5, 0)]
        for name, invalidated in ((b"user.other", False), (acl.ACCESS, True)):
            await other.setxattr(ino, name, acl.encode(sorted(entries)))
            await fs.session.refresh()
            assert (ino in kernel.inodes) == invalidated


async def test_a_removed_directory_that_is_in_use_lists_no_extended_attributes():
    async with filesystem(new_leader()) as fs:
        operations = handlers(fs, RecordingInvalidator(), acls=True)
        ino = (await fs.mkdir(1, b"d", 0o755)).ino
        await operations.lookup(1, b"d", None)
        await operations.rmdir(1, b"d", None)
        assert await operations.listxattr(ino, None) == []
