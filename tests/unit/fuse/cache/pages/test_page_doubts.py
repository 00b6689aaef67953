"""A mount that trusts the page cache drops a file's pages after each change of unknown outcome."""

import errno
import os
import sys
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from dfs.base.ids import ROOT_INO
from dfs.errors import FsError
from dfs.fuse import program
from dfs.fuse import protocol as wire
from dfs.fuse.binding import FUSEError
from dfs.fuse.kernel.requests import RequestDecoder
from dfs.fuse.protocol import InitFeature
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = SimpleNamespace(uid=0, gid=0, pid=1)


class PageRecorder(RecordingInvalidator):
    """A kernel that has every inode. Only the drops of pages are recorded."""

    def expire_attributes(self, ino):
        return True


@asynccontextmanager
async def open_file():
    async with filesystem(new_leader(), mode="rwx") as fs:
        ino = await write_file(fs, ROOT_INO, b"f", b"content")
        kernel = PageRecorder()
        operations = handlers(fs, kernel, cache={"trusts_pages": True})
        handle = (await operations.open(ino, os.O_RDWR, CALLER)).fh
        yield SimpleNamespace(fs=fs, ops=operations, ino=ino, fh=handle, dropped=kernel.inodes)


def truncate(file):
    body = wire.SET_SIZE.to_bytes(4, sys.byteorder).ljust(wire.SETATTR_IN.size, b"\0")
    head = (0, wire.Opcode.SETATTR, 2, file.ino, 0, 0, 1, 0)
    return RequestDecoder(file.ops).setattr(head, memoryview(body))


# The requests, by the method of `FileSystem` that makes their change.
CHANGES = {
    "write": lambda file: file.ops.write(file.fh, 0, b"x", CALLER, False, 0),
    "copy": lambda file: file.ops.copy_file_range(file.fh, 0, file.fh, 4, 2, CALLER),
    "clear": lambda file: file.ops.fallocate(file.fh, 3, 0, 2, CALLER),
    "open": lambda file: file.ops.open(file.ino, os.O_RDWR | os.O_TRUNC, CALLER),
    "setattr": truncate,
}


@pytest.mark.parametrize("method", CHANGES)
async def test_only_a_failed_change_drops_the_pages(method, monkeypatch):
    async def fail(*_args, **_options):
        raise FsError("the outcome is unknown", errno.EIO)

    async with open_file() as file:
        await CHANGES[method](file)
        assert file.dropped == []
        monkeypatch.setattr(file.fs, method, fail)
        with pytest.raises(FUSEError):
            await CHANGES[method](file)
        assert file.dropped == [file.ino]


async def test_discarded_writes_drop_the_pages():
    async with open_file() as file:
        await CHANGES["write"](file)
        file.fs.files.dirty.drop(file.fs.handles.file(file.fh).file)
        assert file.dropped == [file.ino]


async def test_only_the_first_commit_after_a_doubt_drops_the_pages_again():
    async with open_file() as file:
        file.ops.cache.kept.doubt(file.ino)
        for size in (2, 1):
            await file.fs.setattr(file.ino, size=size)
            await file.fs.sync()
            assert file.dropped == [file.ino] * 2


CHECKS = InitFeature.AUTO_INVAL_DATA
TRUSTS = InitFeature(0)


@pytest.mark.parametrize(
    ("flags", "inherited", "features"),
    [
        ("", None, CHECKS),
        ("--trust-page-cache", None, TRUSTS),
        ("--trust-page-cache --writeback-cache", None, CHECKS | InitFeature.WRITEBACK_CACHE),
        ("--trust-page-cache", CHECKS, CHECKS),
        ("", TRUSTS, TRUSTS),
    ],
)
def test_the_result_of_an_earlier_init_overrides_the_options(flags, inherited, features):
    arguments = program.parse(["--volume=v", "--exclusive", "--survive", *flags.split(), "/m"])
    agreement = None if inherited is None else wire.InitAgreement(40, inherited)
    recovery = SimpleNamespace(requests=SimpleNamespace(agreement=agreement))
    assert program.cache_features(arguments, recovery) == features


@pytest.mark.parametrize("flags", ["", "--read-only", "--exclusive --transport=pyfuse3"])
def test_a_mount_that_cannot_trust_its_pages_keeps_the_checks(flags):
    arguments = program.parse(["--volume=v", "--trust-page-cache", *flags.split(), "/m"])
    assert program.cache_features(arguments, None) == CHECKS
