"""Reads and writes with O_DIRECT, as the kernel's requests carry them."""

import contextlib
import os
from types import SimpleNamespace

import pytest
import trio

from dfs.fuse import protocol as wire
from dfs.fuse.kernel.requests import RequestDecoder
from dfs.fuse.survive.replay import RequestOutcome, replay_request
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = SimpleNamespace(pid=7, uid=0, gid=0, umask=0)
DIRECT = os.O_RDWR | os.O_DIRECT


@contextlib.asynccontextmanager
async def leased_file(mode, flags):
    """Yield a file system with the write lease, its handlers, and an inode with its handle."""
    leader = new_leader()
    leader.delegates = True
    async with filesystem(leader, mode=mode, delegate=True, kernel_times=mode == "rwx") as fs:
        for n in range(5):
            ino = await write_file(fs, 1, b"f%d" % n, b"old")
        with trio.fail_after(5):
            while not fs.session.rights().writable:
                await fs.session.refresh()
        operations = handlers(fs, RecordingInvalidator())
        handle = (await operations.open(ino, flags, CALLER)).fh
        yield fs, operations, ino, handle


async def send(operations, kind, ino, body):
    head = wire.RequestHeader(0, 0, 2, ino, 0, 0, CALLER.pid, 0)
    return await getattr(RequestDecoder(operations), kind)(head, memoryview(body))


async def write(operations, ino, handle, flags):
    await send(operations, "write", ino, wire.WRITE_IN.pack(handle, 0, 3, 0, 0, flags, 0) + b"new")


def is_durable(fs, ino):
    return not (fs.files.is_dirty(ino) or fs.session.volatile_inodes)


@pytest.mark.parametrize("mode", ["rw", "rwx"])
@pytest.mark.parametrize("sync", [os.O_DSYNC, os.O_SYNC])
async def test_a_direct_write_with_a_sync_flag_is_durable_without_an_fsync(mode, sync):
    async with leased_file(mode, DIRECT) as (fs, operations, ino, handle):
        await write(operations, ino, handle, DIRECT)
        assert not is_durable(fs, ino)
        await write(operations, ino, handle, DIRECT | sync)
        assert is_durable(fs, ino)


async def test_a_successor_syncs_the_durable_write_that_a_killed_process_has_buffered():
    async with leased_file("rw", DIRECT) as (fs, operations, ino, handle):
        await write(operations, ino, handle, DIRECT)
        head = wire.RequestHeader(0, wire.Opcode.WRITE, 2, ino, 0, 0, CALLER.pid, 0)
        body = memoryview(wire.WRITE_IN.pack(handle, 0, 3, 0, 0, DIRECT | os.O_DSYNC, 0) + b"new")
        await replay_request(operations, None, head, body, ino, RequestOutcome.DONE)
        assert is_durable(fs, ino)


async def test_the_flags_of_the_open_count_if_the_transport_passes_none_with_a_write():
    async with leased_file("rw", DIRECT | os.O_DSYNC) as (fs, operations, ino, handle):
        await operations.write(handle, 0, b"new")
        assert is_durable(fs, ino)


@pytest.mark.parametrize("also", [None, "fsync", "write", "mkdir"])
async def test_the_fdatasync_after_a_durable_write_waits_for_all_but_the_times(also):
    async with leased_file("rwx", DIRECT) as (fs, operations, ino, handle):
        await write(operations, ino, handle, DIRECT | os.O_DSYNC)
        times = wire.SET_MTIME | wire.SET_CTIME | wire.SET_HANDLE
        await send(operations, "setattr", ino, wire.SETATTR_IN.pack(times, handle, *[0] * 10))
        if also == "write":
            await write(operations, ino, handle, DIRECT)
        elif also == "mkdir":
            await fs.mkdir(1, b"d", 0o755)
        await operations.fsync(handle, also != "fsync")
        assert is_durable(fs, ino) == (also is not None)


@pytest.mark.parametrize("by_fcntl", [False, True])
async def test_a_direct_read_sees_what_another_client_has_just_synced(by_fcntl):
    leader = new_leader()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        ino = await write_file(other, 1, b"f", b"0")
        writer = await other.open(ino, writable=True)
        operations = handlers(fs, RecordingInvalidator())
        handle = (await operations.open(ino, os.O_RDWR if by_fcntl else DIRECT, CALLER)).fh
        for turn in range(1, 10):
            fs.rpc.down = {1, 2, 3}  # The news does not arrive by itself.
            data = b"%d" % turn * turn
            await other.write(writer, 0, data)
            await other.fsync(writer)
            fs.rpc.down = set()
            if turn > 1 or not by_fcntl:
                attributes = await operations.getattr(ino, CALLER, True)
                assert (attributes.st_size, attributes.attr_timeout) == (turn, 0)
            request = wire.READ_IN.pack(handle, 0, 100, 0, 0, DIRECT, 0)
            assert bytes(await send(operations, "read", ino, request)) == data
        await other.release(writer)
        await operations.release(handle)
        assert (await operations.getattr(ino, CALLER)).attr_timeout


async def test_a_direct_read_needs_no_request_under_a_lease():
    async with leased_file("rw", DIRECT) as (fs, operations, ino, handle):
        fs.rpc.down = {1, 2, 3}
        with trio.fail_after(0.001):
            assert (await operations.getattr(ino, CALLER, True)).attr_timeout
            assert bytes(await operations.read(handle, 0, 100)) == b"old"
        fs.rpc.down = set()
