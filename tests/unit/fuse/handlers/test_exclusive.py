"""An exclusive mount without a kernel: the features it requests, and the work it delegates."""

import os
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from dfs.base.ids import ROOT_INO
from dfs.cli.volumes.mount_cmd import mount
from dfs.fuse.program import parse
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CONTEXT = SimpleNamespace(pid=1, uid=0, gid=0)


@pytest.mark.parametrize("mode", ["rw", "rwx"])
@pytest.mark.parametrize("asked", [False, True])
async def test_only_an_exclusive_mount_that_asks_for_it_has_the_writeback_cache(mode, asked):
    async with filesystem(new_leader(), mode=mode, kernel_times=asked) as fs:
        has_cache = handlers(fs, RecordingInvalidator()).enable_writeback_cache
        assert has_cache == (asked and mode == "rwx")


@pytest.mark.parametrize("mode", ["rw", "rwx"])
async def test_the_kernel_may_read_through_a_handle_for_writing_if_it_keeps_pages(mode):
    async with filesystem(new_leader(), mode=mode, kernel_times=mode == "rwx") as fs:
        ino = await write_file(fs, ROOT_INO, b"f", b"content")
        operations = handlers(fs, RecordingInvalidator())
        info = await operations.open(ino, os.O_WRONLY, CONTEXT)
        handle = fs.handles.file(info.fh)
        assert (handle.readable, handle.writable) == (mode == "rwx", True)
        await operations.release(info.fh)


async def test_an_exclusive_mount_invalidates_nothing():
    leader = new_leader()
    async with filesystem(leader, mode="rwx") as fs:
        invalidator = RecordingInvalidator()
        operations = handlers(fs, invalidator)
        await write_file(fs, ROOT_INO, b"f", b"content")
        await operations.lookup(ROOT_INO, b"f", CONTEXT)
        for fn in fs.session._state.hooks.changed:
            fn(None)
        assert invalidator.inodes == invalidator.entries == []


@pytest.mark.parametrize("kernel", [False, True])
async def test_a_write_leaves_times_to_the_kernel_that_has_them(kernel):
    async with filesystem(new_leader(), mode="rwx", kernel_times=kernel) as fs:
        ino = await write_file(fs, ROOT_INO, b"f", b"content")
        before = await fs.setattr(ino, mtime=1_000_000_000, ctime=2_000_000_000)
        fh = await fs.open(ino, writable=True)
        await fs.write(fh, 100, b"more")
        seen = await fs.getattr(ino)
        await fs.release(fh)
        after = await fs.getattr(ino)
        assert (before.mtime, seen.size, after.size) == (1_000_000_000, 104, 104)
        for attr in (seen, after):
            same = (attr.mtime, attr.ctime) == (before.mtime, before.ctime)
            assert same == kernel


def test_read_only_and_exclusive_exclude_each_other(tmp_path, capsys):
    with pytest.raises(SystemExit) as e:
        parse(["--volume", "v", "--read-only", "--exclusive", "/m"])
    assert e.value.code == 2
    assert "not allowed with" in capsys.readouterr().err
    done = CliRunner().invoke(mount, ["--read-only", "--exclusive", "v", str(tmp_path)])
    assert done.exit_code == 2
    assert "cannot be used together" in done.output
