"""`Volume`: copies, listings, attributes, and errors that Python's own classes catch."""

import errno
import os
import pickle

import pytest

from dfs.client.history import restore
from dfs.errors import FsError, from_wire, to_wire
from tests.unit.client.history.sample_tree import BIG, described, fill, sound
from tests.unit.client.history.support import past

pytestmark = pytest.mark.full


async def refusal(call):
    with pytest.raises(FsError) as caught:
        await call
    assert isinstance(caught.value, OSError)
    return caught.value.errno


async def test_a_copy_keeps_everything_and_stores_no_data(monkeypatch):
    async with past() as p, p.open() as v:
        await fill(v)
        with monkeypatch.context() as patch:
            patch.setattr(v.chunks, "put", None)
            await v.copy("a", "b")
        assert await described(v, "b") == await described(v, "a")
        await v.write_bytes("b/b/big", b"changed")
        assert await v.read_bytes("a/b/big") == BIG
        assert await sound(p, v) == []


async def test_a_copy_replaces_only_files_and_only_on_request():
    async with past() as p, p.open() as v:
        await fill(v)
        await v.symlink("inside", "a/b")
        assert await refusal(v.copy("a/small", "a/b/big")) == errno.EEXIST
        assert await refusal(v.copy("a/small", "a/b", replace=True)) == errno.EISDIR
        assert await refusal(v.copy("a/b", "a/small", replace=True)) == errno.ENOTDIR
        assert await refusal(v.copy("a", "inside/x")) == errno.EINVAL
        assert await refusal(v.copy("/", "x")) == errno.EINVAL
        async with v.open("a/small", "ab") as file:
            await file.write(b" more")  # not committed yet
            await v.copy("a/b/link", "a/b/big", replace=True)
        assert await v.read_bytes("a/b/big") == b"one more"
        assert await v.list("a/b") == ["big", "c", "link"]


def after_commit(monkeypatch, number, change):
    """Copy one item at a time, and call `change` after the commit with this number."""
    monkeypatch.setattr(restore, "BATCH", 1)
    monkeypatch.setattr(restore, "BATCH_BYTES", 1)
    commits = []

    async def commit(self):
        await restore.Restore._commit(self)
        commits.append(self)
        if len(commits) == number:
            await change()

    monkeypatch.setattr(restore.LiveCopy, "_commit", commit)


async def test_a_file_that_changes_during_its_copy_fails_the_copy(monkeypatch):
    async with past() as p, p.open() as v:
        await v.write_bytes("a", BIG)
        after_commit(monkeypatch, 1, lambda: v.write_bytes("a", BIG[::-1]))
        assert await refusal(v.copy("a", "b")) == errno.EBUSY
        assert await v.list() == ["a"]
        assert await sound(p, v) == []


async def test_names_that_are_removed_during_a_copy_are_skipped(monkeypatch):
    async with past() as p, p.open() as v:
        for name in "xyz":
            await v.mkdir(f"a/{name}", parents=True)
        after_commit(monkeypatch, 2, lambda: v.remove("a", recursive=True))
        await v.copy("a", "b")
        assert len(await v.list("b")) == 1
        assert await sound(p, v) == []


async def test_a_copy_ends_if_its_target_moves_into_the_source(monkeypatch):
    async with past() as p, p.open() as v:
        await v.mkdir("a")
        await v.mkdir("b")
        after_commit(monkeypatch, 1, lambda: v.rename("b", "a/b"))
        await refusal(v.copy("a", "b/copy"))
        assert await sound(p, v) == []


async def test_attributes_reach_another_client():
    async with past() as p, p.open() as v, p.open(mode="ro") as other:
        await v.write_bytes("f", b"data")
        await v.link("hard", "f")
        await v.symlink("soft", "f")
        await v.chmod("soft", 0o600)
        await v.chown("f", 7, 8)
        await v.chown("f", gid=9)
        await v.utime("f", mtime=5)
        await v.utime("soft", mtime=6, follow=False)
        await v.setxattr("f", "user.a", b"1")
        await v.setxattr("f", b"user.b", bytearray(b"2"))
        await v.removexattr("f", "user.a")
        found = {entry.path: entry.attr async for entry in other.scandir()}
        assert {path: a.mtime for path, a in found.items()} == {"/f": 5, "/hard": 5, "/soft": 6}
        assert (found["/f"].mode, found["/f"].uid, found["/f"].gid) == (0o600, 7, 9)
        assert await other.listxattr("hard") == ["user.b"]
        assert await other.getxattr("soft", "user.b") == b"2"
        assert await refusal(v.getxattr("f", "user.a")) == errno.ENODATA
        assert await refusal(v.setxattr("f", "user.b", b"", os.XATTR_CREATE)) == errno.EEXIST
        assert await refusal(v.setxattr("f", "user.\0", b"")) == errno.EINVAL
        assert await refusal(v.chown("f", 1 << 32)) == errno.EINVAL
        assert await refusal(other.copy("f", "g")) == errno.EROFS
        assert await refusal(anext(v.scandir("f"))) == errno.ENOTDIR
        with pytest.raises(TypeError):
            await v.utime("f", mtime=1.5)


async def test_errors_are_os_errors_only_outside_the_library():
    async with past() as p, p.open() as v:
        with pytest.raises(FileNotFoundError) as outer:
            await v.read_bytes("no/file")
        with pytest.raises(FsError) as inner:
            await v.fs.lookup((await v.stat("/")).ino, b"no")
    assert not isinstance(inner.value, OSError)
    assert type(from_wire(*to_wire(outer.value))) is FsError
    for error in outer.value, pickle.loads(pickle.dumps(outer.value)):
        assert isinstance(error, FsError)
        assert isinstance(error, FileNotFoundError)
        assert (str(error), repr(error)) == (str(inner.value), repr(inner.value))
        assert (error.errno, error.details) == (errno.ENOENT, inner.value.details)
        assert error.filename == "no/file"
