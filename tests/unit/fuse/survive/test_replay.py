"""Replay of requests that a dead process had read and may have executed."""

import errno
import os
from types import SimpleNamespace

import pytest
import trio
from pyfuse3 import FUSEError

from dfs.fuse import protocol as wire
from dfs.fuse.kernel import replies
from dfs.fuse.protocol import Opcode
from dfs.fuse.survive.replay import RequestOutcome, replay_request
from tests.unit.client.support import filesystem, new_leader
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

PARENT, MINE, OTHER = 1, 7, 8
DONE = RequestOutcome.DONE


class Names:
    """Operations on a directory that has these names."""

    def __init__(self, **names):
        self.names = names
        self.cache = SimpleNamespace(sizes=self, failed_lookups=self)

    def raise_deferred(self, _thread, _ino):
        pass

    async def lookup(self, parent, name, _who):
        assert parent == PARENT
        found = replies.ReplyAttributes()
        for field in replies.ReplyAttributes.__slots__:
            setattr(found, field, 0)
        found.st_ino = self.names.get(name.decode(), 0)
        return found

    def trust(self, thread):
        self.expected = thread

    async def open(self, ino, flags, caller):
        assert self.expected == caller.pid
        assert not flags
        return SimpleNamespace(fh=ino * 10, keep_cache=False, direct_io=False, nonseekable=False)


async def again(opcode, body, error, minted=0, **names):
    """What is answered if the handler says `error` the second time."""

    async def handler(*_):
        raise FUSEError(error)

    head = wire.RequestHeader(0, opcode, 2, PARENT, 0, 0, 0, 0)
    body = memoryview(body)
    return await replay_request(Names(**names), handler, head, body, minted, RequestOutcome.UNKNOWN)


async def test_a_rename_that_may_have_left_a_whiteout_is_not_repeated():
    with pytest.raises(FUSEError) as caught:
        await again(Opcode.RENAME2, wire.RENAME2_IN.pack(PARENT, 4) + b"a\0b\0", errno.EPERM)
    assert caught.value.errno == errno.EIO


CREATES = {
    Opcode.MKDIR: wire.MKDIR_IN.pack(0, 0),
    Opcode.MKNOD: wire.MKNOD_IN.pack(0, 0, 0),
    Opcode.CREATE: wire.CREATE_IN.pack(0, 0, 0, 0),
    Opcode.LINK: wire.LINK_IN.pack(MINE),
}


@pytest.mark.parametrize("opcode", CREATES)
async def test_a_replayed_creation_succeeds_if_the_name_has_its_reserved_inode(opcode):
    body = CREATES[opcode] + b"a\0"
    answer = await again(opcode, body, errno.EEXIST, MINE, a=MINE)
    assert wire.ENTRY_OUT.unpack_from(answer)[0] == MINE
    if opcode == Opcode.CREATE:
        assert wire.OPEN_OUT.unpack_from(answer, wire.ENTRY_OUT.size)[0] == MINE * 10
    with pytest.raises(FUSEError) as e:
        await again(opcode, body, errno.EEXIST, MINE, a=OTHER)
    assert e.value.errno == errno.EEXIST


async def test_a_replayed_removal_succeeds_if_the_name_is_gone():
    for opcode in (Opcode.UNLINK, Opcode.RMDIR):
        assert await again(opcode, b"a\0", errno.ENOENT) == b""
        with pytest.raises(FUSEError):
            await again(opcode, b"a\0", errno.ENOTEMPTY)


@pytest.mark.parametrize(
    ("opcode", "head"),
    [
        (Opcode.RENAME, wire.RENAME_IN.pack(PARENT)),
        (Opcode.RENAME2, wire.RENAME2_IN.pack(PARENT, 0)),
    ],
)
async def test_a_replayed_rename_succeeds_if_the_name_has_moved(opcode, head):
    assert await again(opcode, head + b"a\0b\0", errno.ENOENT, b=MINE) == b""
    with pytest.raises(FUSEError):
        await again(opcode, head + b"a\0b\0", errno.ENOENT)


async def test_names_are_not_exchanged_twice():
    with pytest.raises(FUSEError) as e:
        await again(Opcode.RENAME2, wire.RENAME2_IN.pack(PARENT, 2) + b"a\0b\0", 0, b=MINE)
    assert e.value.errno == errno.EIO


@pytest.mark.parametrize(
    ("opcode", "head"),
    [
        (Opcode.UNLINK, b""),
        (Opcode.RMDIR, b""),
        (Opcode.RENAME, wire.RENAME_IN.pack(PARENT)),
        (Opcode.RENAME2, wire.RENAME2_IN.pack(PARENT, 0)),
    ],
)
async def test_a_replay_does_not_remove_a_name_that_now_belongs_to_another_file(opcode, head):
    body = head + b"a\0b\0"
    assert await again(opcode, body, errno.EIO, MINE, a=OTHER) == b""
    with pytest.raises(FUSEError):  # the handler is asked
        await again(opcode, body, errno.EIO, MINE, a=MINE)


async def test_a_replayed_create_gets_its_file_although_another_client_removed_it():
    leader, caller = new_leader(), SimpleNamespace(pid=0, uid=0, gid=0)
    head = wire.RequestHeader(0, Opcode.CREATE, 2, PARENT, 0, 0, 0, 0)
    body = memoryview(wire.CREATE_IN.pack(os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o644, 0, 0) + b"f\0")
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        operations = handlers(fs, RecordingInvalidator())
        info, entry = await operations.create(PARENT, b"f", 0o644, os.O_RDWR, caller)
        await operations.release(info.fh)
        await other.unlink(PARENT, b"f")
        await fs.session.refresh()
        answer = await replay_request(operations, None, head, body, entry.st_ino, DONE)
        handle = wire.OPEN_OUT.unpack_from(answer, wire.ENTRY_OUT.size)[0]
        assert await operations.write(handle, 0, b"x") == 1
        await operations.release(handle)
        await operations.cache.pins.unpin_all()
        await trio.sleep(60)  # now it is purged
        with pytest.raises(FUSEError) as e:
            await replay_request(operations, None, head, body, entry.st_ino, DONE)
        assert e.value.errno == errno.EIO
        await operations.cache.pins.unpin_all()
