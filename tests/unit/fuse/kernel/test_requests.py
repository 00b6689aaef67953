"""Decoding of kernel requests, and their replies."""

import errno
import fcntl
import os
from types import SimpleNamespace

import pytest

from dfs.fuse import protocol as wire
from dfs.fuse.binding import FUSEError
from dfs.fuse.kernel.requests import RequestDecoder
from dfs.fuse.locking.mount_locks import KernelLock, MountLocks
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = SimpleNamespace(pid=1, uid=0, gid=0, umask=0)


async def errno_of(requests, kind, body, ino):
    """The errno that a request is answered with."""
    head = list(wire.HEAD.unpack(bytes(wire.HEAD.size)))
    head[3], head[6] = ino, CALLER.pid
    with pytest.raises(FUSEError) as caught:
        await getattr(requests, kind)(tuple(head), memoryview(body))
    return caught.value.errno


async def test_a_request_on_an_open_file_that_is_gone_gets_eio():
    """A request by path gets ESTALE instead, because the kernel can repeat the lookup."""
    leader = new_leader()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        locks = MountLocks(fs, SimpleNamespace(is_clear=lambda _ino: True))
        operations = handlers(fs, RecordingInvalidator(), locks=locks)
        requests = RequestDecoder(operations)
        ino = await write_file(fs, 1, b"f", b"x")
        here = await write_file(fs, 1, b"here", b"x")
        fh = (await operations.open(ino, os.O_RDWR, CALLER)).fh
        whole = (await operations.open(here, os.O_RDWR, CALLER)).fh
        await operations.locks.set(
            ino, fh, 1, KernelLock(0, 9, fcntl.F_WRLCK, 1), flock=False, wait=True
        )
        await other.session.refresh()
        unlink = other.namespace.unlink
        await other.session.transact(lambda txn: unlink(txn, 1, b"f", 1, lambda _: False))
        await fs.session.refresh()

        size = [0] * 10
        write = wire.WRITE_IN.pack(fh, 0, 1, wire.WRITE_KILL_PRIVILEGES, 0, os.O_RDWR, 0) + b"y"
        unlock = wire.LOCK_IN.pack(fh, 1, 0, 9, fcntl.F_UNLCK, 1, 0, 0)
        for kind, body in [
            ("getattr", wire.GETATTR_IN.pack(wire.OF_HANDLE, fh)),
            ("setattr", wire.SETATTR_IN.pack(wire.SET_SIZE | wire.SET_HANDLE, fh, *size)),
            ("read", wire.READ_IN.pack(fh, 0, 10, 0, 0, 0, 0)),
            ("write", write),
            ("lseek", wire.LSEEK_IN.pack(fh, 0, os.SEEK_DATA)),
            ("fallocate", wire.FALLOCATE_IN.pack(fh, 0, 9, 0)),
            ("copy_file_range", wire.COPY_IN.pack(fh, 0, whole, 0, 1)),
            ("copy_file_range", wire.COPY_IN.pack(whole, 0, fh, 0, 1)),
        ]:
            assert await errno_of(requests, kind, body, ino) == errno.EIO, kind
        for kind, body in [
            ("setlk", unlock),
            ("fsync", wire.FSYNC_IN.pack(fh, 0)),
            ("flush", wire.FLUSH_IN.pack(fh, 1)),
        ]:
            await fs.write(fh, 0, b"z")
            assert await errno_of(requests, kind, body, ino) == errno.EIO, kind
        sizes = operations.cache.sizes  # a request by handle is not retried
        assert not sizes.expects(CALLER.pid)
        by_path = wire.GETATTR_IN.pack(0, 0)
        assert await errno_of(requests, "getattr", by_path, ino) == errno.ESTALE
        assert sizes.expects(CALLER.pid)
        await operations.release(fh)
        await operations.release(whole)


async def test_a_request_is_read_before_anything_waits():
    """The next request reuses the buffer, which would hide that this one came by path."""
    body = bytearray(wire.GETATTR_IN.pack(0, 0))

    class Waits:
        async def getattr(self, _ino, _caller, opened):
            assert not opened
            body[:] = wire.GETATTR_IN.pack(wire.OF_HANDLE, 1)
            raise FUSEError(errno.ESTALE)

    assert await errno_of(RequestDecoder(Waits()), "getattr", body, 7) == errno.ESTALE


@pytest.mark.parametrize(
    ("flag", "refusal"), [(os.XATTR_CREATE, errno.EEXIST), (os.XATTR_REPLACE, errno.ENODATA)]
)
async def test_the_flags_of_setxattr_are_validated_by_the_commit(flag, refusal):
    """Another client creates or removes the attribute while this request is under way."""
    leader = new_leader()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        requests = RequestDecoder(handlers(fs, RecordingInvalidator(), xattrs=True))
        ino = await write_file(fs, 1, b"f", b"x")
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
        body = wire.SETXATTR_IN.pack(4, flag) + b"user.a\0late"
        assert await errno_of(requests, "setxattr", body, ino) == refusal
