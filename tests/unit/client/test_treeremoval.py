"""The bounds of `rm -r`: names in memory, the order of removals, and cancellation."""

import errno

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client import paths, treeremoval
from dfs.client.treeremoval import remove_tree
from dfs.errors import FsError
from tests.unit.client.support import filesystem, new_leader


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(treeremoval, "PAGE", 2)
    monkeypatch.setattr(treeremoval, "BATCH", 10)


async def fill(fs, path, files, directories=0):
    ino = (await paths.make_directories(fs, path)).ino
    for n in range(files):
        await fs.symlink(ino, b"f%d" % n, b"target")
    for n in range(directories):
        await fill(fs, path + b"/d%d" % n, 2)


@pytest.mark.usefixtures("small_batches")
async def test_the_listing_stays_one_batch_ahead_of_the_removal(monkeypatch):
    async with filesystem(new_leader()) as fs:
        await fill(fs, b"/t", 30, 20)
        real, listed, ahead = fs.readdir_names, [], []

        async def readdir_names(*args):
            listed.extend(page := await real(*args))
            return page

        monkeypatch.setattr(fs, "readdir_names", readdir_names)
        assert await remove_tree(fs, b"/t", progress=lambda n: ahead.append(len(listed) - n)) == 91
        assert len(listed) == 90
        assert max(ahead) <= 12
        assert (await fs.statfs()).inodes == 1


@pytest.mark.usefixtures("small_batches")
async def test_more_failures_than_a_batch_are_each_reported_once(monkeypatch):
    async with filesystem(new_leader()) as fs:
        await fill(fs, b"/t/d", 25)
        reported = []

        async def refuse(_parent, _name):
            raise FsError("not this one", errno.EPERM)

        monkeypatch.setattr(fs, "unlink", refuse)
        assert await remove_tree(fs, b"/t", lambda path, _: reported.append(path)) == 0
        assert sorted(reported) == sorted(b"/t/d/f%d" % n for n in range(25))


async def test_a_cancelled_removal_has_taken_the_oldest_files_and_can_be_repeated(monkeypatch):
    monkeypatch.setattr(treeremoval, "PARALLEL", 1)
    async with filesystem(new_leader()) as fs:
        await fill(fs, b"/t", 30)
        with trio.CancelScope() as scope:
            await remove_tree(fs, b"/t", progress=lambda n: n == 10 and scope.cancel())
        left = await fs.list((await paths.resolve(fs, b"/t")).ino)
        assert {name for name, *_ in left} == {b"f%d" % n for n in range(10, 30)}
        assert await remove_tree(fs, b"/t") == 21


def before_the_first_unlink(fs, monkeypatch, change):
    async def unlink(parent, name):
        monkeypatch.undo()
        await change(parent, name)
        return await fs.unlink(parent, name)

    monkeypatch.setattr(fs, "unlink", unlink)


async def test_a_directory_that_is_moved_out_before_its_turn_keeps_its_files(monkeypatch):
    async with filesystem(leader := new_leader()) as fs, filesystem(leader, seed=1) as other:
        await fill(fs, b"/t", 1, 2)
        before_the_first_unlink(
            fs, monkeypatch, lambda t, _: other.rename(t, b"d0", ROOT_INO, b"d")
        )
        assert await remove_tree(fs, b"/t") == 5
        assert len(await other.list((await paths.resolve(other, b"/d")).ino)) == 2


async def test_a_file_that_becomes_a_directory_raises_a_plain_error(monkeypatch):
    async def replace(parent, name):
        await fs.unlink(parent, name)
        await fs.mkdir(parent, name, 0o755)

    async with filesystem(new_leader()) as fs:
        await fill(fs, b"/t", 1)
        before_the_first_unlink(fs, monkeypatch, replace)
        with pytest.raises(FsError) as raised:
            await remove_tree(fs, b"/t")
        assert raised.value.errno == errno.EISDIR
