"""Which failed lookups keep their name, and which request gets the deferred error."""

import contextlib
import errno
import os

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.errors import FsError
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.failed_lookups import DEFERRAL
from dfs.fuse.callers import Requester
from dfs.fuse.protocol import Opcode
from dfs.fuse.survive.replay import RequestOutcome, replay_request
from dfs.volume.trees.tree import Missing
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER, OTHER = (Requester(0, 0, pid, 0) for pid in (os.getpid(), os.getppid()))


@contextlib.asynccontextmanager
async def failing(number=errno.EIO):
    """Handlers whose lookups fail, after the kernel has looked up `known` but not `unknown`."""

    async def find(_parent, _name):
        raise FsError("the lookup has failed", number)

    async with filesystem(new_leader()) as fs:
        for name in (b"known", b"unknown"):
            await write_file(fs, ROOT_INO, name, b"data")
        operations = handlers(fs, RecordingInvalidator())
        ino = (await operations.lookup(ROOT_INO, b"known", CALLER)).st_ino
        await fs.link(ino, ROOT_INO, b"link")
        fs.find = find
        yield fs, operations, ino


async def errno_from(request):
    with pytest.raises(FUSEError) as caught:
        await request
    return caught.value.errno


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES, errno.EAGAIN])
@pytest.mark.parametrize("name", [b"known", b"link"])
@pytest.mark.parametrize("handler", ["getattr", "statx"])
async def test_a_name_is_confirmed_without_validity_and_its_caller_gets_the_error_once(
    number, name, handler
):
    async with failing(number) as (_, operations, ino):
        entry = await operations.lookup(ROOT_INO, name, CALLER)
        assert (entry.st_ino, entry.entry_timeout, entry.attr_timeout) == (ino, 0, 0)
        ask = getattr(operations, handler)
        await ask(ino, OTHER)
        assert await errno_from(ask(ino, CALLER)) == number
        await ask(ino, CALLER)
        await operations.forget([(ino, 1)])
        assert ino in operations.cache.inodes


async def test_a_later_call_gets_no_deferred_error():
    async with failing() as (_, operations, _):
        await operations.lookup(ROOT_INO, b"known", CALLER)
        await trio.sleep(DEFERRAL)
        await operations.getattr(ROOT_INO, CALLER)


@pytest.mark.parametrize(
    ("name", "number"),
    [(b"unknown", errno.EIO), (b"absent", errno.EIO), (b"known", errno.ESTALE)],
)
async def test_a_lookup_fails_at_once_if_there_is_no_name_to_keep(name, number):
    async with failing(number) as (_, operations, _):
        assert await errno_from(operations.lookup(ROOT_INO, name, CALLER)) == number


async def test_a_fenced_mount_confirms_no_name(monkeypatch):
    async with failing() as (fs, operations, _):
        with monkeypatch.context() as patch:
            patch.setattr(type(fs.session), "has_ended", True)
            assert await errno_from(operations.lookup(ROOT_INO, b"known", CALLER)) == errno.EIO


async def test_a_successor_keeps_a_name_that_only_its_predecessor_gave_to_the_kernel():
    kernel = RecordingInvalidator()
    async with failing() as (fs, _, ino):
        kernel.expire_attributes = {ino}.__contains__
        successor = handlers(fs, kernel)
        successor.cache.inherit()
        assert (await successor.lookup(ROOT_INO, b"known", CALLER)).st_ino == ino
        assert await errno_from(successor.lookup(ROOT_INO, b"unknown", CALLER)) == errno.EIO


async def test_a_name_whose_tree_nodes_are_missing_is_kept_with_enomem(monkeypatch):
    def lookup(*_):
        raise Missing([b"node"])

    async with failing() as (fs, operations, _):
        monkeypatch.setattr(type(fs.namespace), "lookup", lookup)
        assert await errno_from(operations.lookup(ROOT_INO, b"known", CALLER)) == errno.ENOMEM
        assert await errno_from(operations.lookup(ROOT_INO, b"unknown", CALLER)) == errno.EIO


async def test_a_replay_takes_no_outcome_from_a_failed_lookup():
    async with failing() as (_, operations, ino):
        head = (0, Opcode.UNLINK, 2, ROOT_INO, 0, 0, CALLER.pid)
        body = memoryview(b"known\0")
        replay = replay_request(operations, None, head, body, ino + 1, RequestOutcome.UNKNOWN)
        assert await errno_from(replay) == errno.EIO
