"""Paths for the command line."""

import errno
import io
import sys

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client import paths
from dfs.client.treeremoval import remove_tree
from dfs.errors import FsError
from tests.unit.client.support import filesystem, new_leader


async def fails(code, call):
    with pytest.raises(FsError) as caught:
        await call
    assert caught.value.errno == code


async def test_paths_are_resolved():
    async with filesystem(new_leader()) as fs:
        d = await paths.make_directories(fs, b"/a/b/c")
        assert (await paths.make_directories(fs, b"a/b/c")).ino == d.ino
        await paths.write_path(fs, b"/a/b/c/f", b"hello")
        a = await paths.resolve(fs, b"/a")
        await fs.symlink(a.ino, b"rel", b"b/c")
        await fs.symlink(d.ino, b"abs", b"/a/rel/f")
        await fs.symlink(1, b"loop", b"loop")
        await fs.symlink(1, b"up", b"a/rel/../../rel/f")
        for path in (b"/a/b/c/f", b"a//rel/./f", b"/a/rel/abs", b"up", b"/../a/b/../rel/f"):
            assert await paths.read_path(fs, path) == b"hello"
            assert await paths.real_path(fs, path) == b"/a/b/c/f"
        assert (await paths.resolve(fs, b"/a/rel", follow=False)).is_symlink
        await fails(errno.ELOOP, paths.resolve(fs, b"/loop"))
        await fails(errno.ENOTDIR, paths.resolve(fs, b"/a/b/c/f/x"))
        await fails(errno.ENOENT, paths.resolve(fs, b"/nope/x"))
        await fails(errno.EINVAL, paths.resolve_parent(fs, b"/"))
        await fails(errno.ENOTDIR, paths.make_directories(fs, b"/a/b/c/f/g"))
        assert await paths.exists(fs, b"/loop")
        assert not await paths.exists(fs, b"/a/x")


async def test_walking_counting_and_removing():
    async with filesystem(new_leader()) as fs:
        await paths.make_directories(fs, b"/t/x/y")
        for n in range(5):
            await paths.write_path(fs, b"/t/x/f%d" % n, bytes(n))
        ino = (await paths.resolve(fs, b"/t/x/f4")).ino
        await fs.link(ino, (await paths.resolve(fs, b"/t")).ino, b"again")
        root = await paths.resolve(fs, b"/t")
        found = [path async for path, _ in paths.walk(fs, b"/t", root)]
        assert found == [
            b"/t", b"/t/again", b"/t/x", *(b"/t/x/f%d" % n for n in range(5)), b"/t/x/y",
        ]  # fmt: skip
        assert await paths.disk_usage(fs, b"/t") == (0 + 1 + 2 + 3 + 4, 5, 3)
        assert await remove_tree(fs, b"/t") == 9
        assert (await fs.statfs()).inodes == 1


@pytest.mark.full
async def test_removing_goes_deeper_than_the_recursion_limit():
    """Each entry that cannot be removed is reported once, and its parents are kept."""
    async with filesystem(new_leader()) as fs:
        at, depth = ROOT_INO, sys.getrecursionlimit() + 50
        for _ in range(depth):
            at = (await fs.mkdir(at, b"d", 0o755)).ino
        assert await paths.disk_usage(fs, b"/d") == (0, 0, depth)
        assert await remove_tree(fs, b"/d") == depth


async def test_removing_continues_after_an_error(monkeypatch):
    async with filesystem(new_leader()) as fs:
        for path in (b"/t/a/1", b"/t/b/stays", b"/t/b/gone", b"/t/c/3"):
            await paths.make_directories(fs, path)
        real, reported = fs.rmdir, []

        async def rmdir(parent, name):
            if name == b"gone":
                await real(parent, name)
            if name == b"stays":
                raise FsError("not this one", errno.EBUSY)
            return await real(parent, name)

        monkeypatch.setattr(fs, "rmdir", rmdir)
        assert await remove_tree(fs, b"/t", lambda path, e: reported.append((path, e.errno))) == 4
        assert reported == [(b"/t/b/stays", errno.EBUSY)]
        root = await paths.resolve(fs, b"/t")
        assert [path async for path, _ in paths.walk(fs, b"/t", root)] == [
            b"/t", b"/t/b", b"/t/b/stays",
        ]  # fmt: skip


async def test_streaming_in_and_out():
    async with filesystem(new_leader()) as fs:
        data = bytes(range(256)) * 20_000
        assert await paths.put_file(fs, b"/f", io.BytesIO(data)) == len(data)
        out = io.BytesIO()
        assert await paths.get_file(fs, b"/f", out) == len(data)
        assert out.getvalue() == data
        await paths.put_file(fs, b"/f", io.BytesIO(b"short"))
        assert await paths.read_path(fs, b"/f") == b"short"
