"""Decoding of kernel requests, and their replies."""

import errno
import fcntl
import os
from types import SimpleNamespace

import pytest

from dfs.base.ids import ROOT_INO
from dfs.fuse import protocol as wire
from dfs.fuse.binding import FUSEError
from dfs.fuse.kernel.requests import RequestDecoder
from dfs.fuse.locking.mount_locks import KernelLock, MountLocks
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = SimpleNamespace(pid=1, uid=0, gid=0, umask=0)
LOCK_OWNER = 1


def packed(layout, **fields):
    """Pack the fields in the order given. Their names are only for the reader."""
    return layout.pack(*fields.values())


def read_or_write_in(handle, *, size, flags=0, file_flags=0):
    """Both requests have the same layout."""
    offset = owner = padding = 0
    return wire.READ_IN.pack(handle, offset, size, flags, owner, file_flags, padding)


def copy_first_byte(*, source, target):
    return packed(wire.COPY_IN, source=source, offset=0, target=target, target_offset=0, length=1)


async def errno_of(requests, kind, body, ino):
    """The errno that a request is answered with."""
    length = opcode = unique = extensions = 0
    head = (length, opcode, unique, ino, CALLER.uid, CALLER.gid, CALLER.pid, extensions)
    with pytest.raises(FUSEError) as caught:
        await getattr(requests, kind)(head, memoryview(body))
    return caught.value.errno


async def test_a_request_on_an_open_file_that_is_gone_gets_eio():
    """A request by path gets ESTALE instead, because the kernel can repeat the lookup."""
    leader = new_leader()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        locks = MountLocks(fs, SimpleNamespace(is_clear=lambda _ino: True))
        operations = handlers(fs, RecordingInvalidator(), locks=locks)
        requests = RequestDecoder(operations)
        ino = await write_file(fs, ROOT_INO, b"f", b"x")
        intact = await write_file(fs, ROOT_INO, b"here", b"x")
        fh = (await operations.open(ino, os.O_RDWR, CALLER)).fh
        intact_fh = (await operations.open(intact, os.O_RDWR, CALLER)).fh
        lock = KernelLock(start=0, end=9, kind=fcntl.F_WRLCK, pid=1)
        await operations.locks.set(ino, fh, LOCK_OWNER, lock, flock=False, wait=True)
        await other.session.refresh()
        unlink = other.namespace.unlink
        await other.session.transact(
            lambda txn: unlink(txn, ROOT_INO, b"f", now=1, is_open=lambda _: False)
        )
        await fs.session.refresh()

        zeros = [0] * 10  # size, times, mode, uid and gid
        write = read_or_write_in(fh, size=1, flags=wire.WRITE_KILL_PRIVILEGES, file_flags=os.O_RDWR)
        unlock = packed(
            wire.LOCK_IN,
            handle=fh,
            owner=LOCK_OWNER,
            start=0,
            end=9,
            kind=fcntl.F_UNLCK,
            pid=1,
            flags=0,
            padding=0,
        )
        for kind, body in [
            ("getattr", packed(wire.GETATTR_IN, flags=wire.OF_HANDLE, handle=fh)),
            ("setattr", wire.SETATTR_IN.pack(wire.SET_SIZE | wire.SET_HANDLE, fh, *zeros)),
            ("read", read_or_write_in(fh, size=10)),
            ("write", write + b"y"),
            ("lseek", packed(wire.LSEEK_IN, handle=fh, offset=0, whence=os.SEEK_DATA)),
            ("fallocate", packed(wire.FALLOCATE_IN, handle=fh, offset=0, length=9, mode=0)),
            ("copy_file_range", copy_first_byte(source=fh, target=intact_fh)),
            ("copy_file_range", copy_first_byte(source=intact_fh, target=fh)),
        ]:
            assert await errno_of(requests, kind, body, ino) == errno.EIO, kind
        for kind, body in [
            ("setlk", unlock),
            ("fsync", packed(wire.FSYNC_IN, handle=fh, flags=0)),
            ("flush", packed(wire.FLUSH_IN, handle=fh, owner=LOCK_OWNER)),
        ]:
            await fs.write(fh, 0, b"z")
            assert await errno_of(requests, kind, body, ino) == errno.EIO, kind
        sizes = operations.cache.sizes  # a request by handle is not retried
        assert not sizes.expects(CALLER.pid)
        by_path = packed(wire.GETATTR_IN, flags=0, handle=0)
        assert await errno_of(requests, "getattr", by_path, ino) == errno.ESTALE
        assert sizes.expects(CALLER.pid)
        await operations.release(fh)
        await operations.release(intact_fh)


async def test_a_request_is_read_before_anything_waits():
    """The next request reuses the buffer, which would hide that this one came by path."""
    body = bytearray(packed(wire.GETATTR_IN, flags=0, handle=0))

    class Waits:
        async def getattr(self, _ino, _caller, opened):
            assert not opened
            body[:] = packed(wire.GETATTR_IN, flags=wire.OF_HANDLE, handle=1)
            raise FUSEError(errno.ESTALE)

    assert await errno_of(RequestDecoder(Waits()), "getattr", body, ino=7) == errno.ESTALE


@pytest.mark.parametrize(
    ("flag", "refusal"), [(os.XATTR_CREATE, errno.EEXIST), (os.XATTR_REPLACE, errno.ENODATA)]
)
async def test_the_flags_of_setxattr_are_validated_by_the_commit(flag, refusal):
    """Another client creates or removes the attribute while this request is under way."""
    leader = new_leader()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        requests = RequestDecoder(handlers(fs, RecordingInvalidator(), xattrs=True))
        ino = await write_file(fs, ROOT_INO, b"f", b"x")
        if flag == os.XATTR_REPLACE:
            await fs.setxattr(ino, b"user.a", b"old")
        await other.session.refresh()
        setxattr = fs.setxattr

        async def overtaken(*args, **options):
            if flag == os.XATTR_CREATE:
                await other.setxattr(ino, b"user.a", b"first")
            else:
                await other.removexattr(ino, b"user.a")
            await setxattr(*args, **options)

        fs.setxattr = overtaken
        body = packed(wire.SETXATTR_IN, size=4, flags=flag) + b"user.a\0late"
        assert await errno_of(requests, "setxattr", body, ino) == refusal
