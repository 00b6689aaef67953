"""`dfs put` on an in-memory cluster: copied files, their attributes, and reported failures."""

import errno
import os
import threading

import pytest

from dfs.base.ids import ROOT_INO
from dfs.cli.common.location import VolumeLocation
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.files.put_get import PutTransfer
from dfs.client.paths import read_path, resolve
from dfs.client.transfer.preserve import copy_attributes
from tests.unit.client.support import filesystem, names, new_leader, read_file

ROOT = VolumeLocation("v", b"/", directory=True)


async def upload(fs, *sources, to=ROOT, recursive=False, force=False, preserve=False):
    """Return the number of copied files and the messages."""
    problems = ErrorReporter()
    done = PutTransfer(
        fs, fs._chunks, problems, recursive=recursive, force=force, preserve=preserve
    )
    await done.run([os.fsencode(source) for source in sources], to)
    return done.files, problems.count


async def test_failed_files_leave_no_partial_copy_and_the_rest_is_copied(
    tmp_path, monkeypatch, capsys
):
    """A file whose reading fails in the middle, one that is gone, a directory without rights."""
    tree = tmp_path / "tree"
    for name in ("a", "broken", "gone", "z"):
        (tree / name).mkdir(parents=True)
        (tree / name / "f").write_bytes(name.encode() * 100_000)
    broken, gone = os.fsencode(tree / "broken" / "f"), os.fsencode(tree / "gone" / "f")
    real_open, real_read = os.open, os.pread
    errors = {gone: errno.ENOENT, os.fsencode(tree / "z"): errno.EACCES}

    def failing_open(path, *args, **options):
        if path in errors:
            raise OSError(errors[path], os.strerror(errors[path]), path)
        return real_open(path, *args, **options)

    def failing_read(descriptor, length, offset):
        if offset and os.readlink(b"/proc/self/fd/%d" % descriptor) == broken:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real_read(descriptor, min(length, 200_000), offset)

    monkeypatch.setattr(os, "open", failing_open)
    monkeypatch.setattr(os, "pread", failing_read)
    async with filesystem(new_leader()) as fs:
        assert await upload(fs, tree, recursive=True) == (1, 3)
        assert sorted(capsys.readouterr().err.splitlines()) == [
            f"dfs: {tree}/broken/f: Input/output error",
            f"dfs: {tree}/gone/f: No such file or directory",
            f"dfs: {tree}/z: Permission denied",
        ]
        root = await fs.lookup(ROOT_INO, b"tree")
        assert await names(fs, root.ino) == [b"a", b"broken", b"gone"]
        for name in (b"broken", b"gone"):
            assert await names(fs, (await fs.lookup(root.ino, name)).ino) == []
        a = await fs.lookup((await fs.lookup(root.ino, b"a")).ino, b"f")
        assert await read_file(fs, a.ino) == b"a" * 100_000


async def test_a_second_copy_adds_new_files_and_reports_existing_ones(tmp_path, capsys):
    for name in ("a", "b"):
        (tmp_path / "t").mkdir(exist_ok=True)
        (tmp_path / "t" / name).write_text(name)
    async with filesystem(new_leader()) as fs:
        assert await upload(fs, tmp_path / "t", recursive=True) == (2, 0)
        (tmp_path / "t" / "c").write_text("c")
        assert await upload(fs, tmp_path / "t", recursive=True) == (1, 2)
        assert sorted(capsys.readouterr().err.splitlines()) == [
            "dfs: v:/t/a exists already: -f replaces it",
            "dfs: v:/t/b exists already: -f replaces it",
        ]
        assert await upload(fs, tmp_path / "t", recursive=True, force=True) == (3, 0)


async def test_a_pipe_is_read_when_named_and_skipped_when_found(tmp_path, capsys):
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    (tmp_path / "f").write_text("x")
    writer = threading.Thread(target=fifo.write_text, args=["through the pipe"])
    writer.start()
    async with filesystem(new_leader()) as fs:
        assert await upload(fs, fifo) == (1, 0)
        writer.join()
        assert await read_path(fs, b"/fifo") == b"through the pipe"
        # With -r, the pipe may have no writer.
        assert await upload(fs, fifo, recursive=True) == (0, 1)
        assert "fifo is a device, pipe or socket" in capsys.readouterr().err
        assert await upload(fs, tmp_path, recursive=True) == (1, 0)
        assert "fifo is not a file or directory, skipped" in capsys.readouterr().err


async def test_a_link_is_followed_when_named_and_copied_when_found(tmp_path):
    (tmp_path / "d").mkdir()
    (tmp_path / "d" / "f").write_text("text")
    (tmp_path / "d" / "inner").symlink_to("f")
    (tmp_path / "link").symlink_to("d/f")
    (tmp_path / "tree").symlink_to("d")
    async with filesystem(new_leader()) as fs:
        assert await upload(fs, tmp_path / "link") == (1, 0)
        assert (await resolve(fs, b"/link", follow=False)).is_file
        assert await upload(fs, tmp_path / "tree", recursive=True) == (2, 0)
        assert (await resolve(fs, b"/tree/inner", follow=False)).is_symlink
        # the target, too, is what the link leads to
        await fs.symlink(ROOT_INO, b"current", b"tree/f")
        (tmp_path / "new").write_text("new")
        target = VolumeLocation("v", b"/current", directory=False)
        assert await upload(fs, tmp_path / "new", to=target, force=True) == (1, 0)
        assert (await resolve(fs, b"/current", follow=False)).is_symlink
        assert await read_path(fs, b"/tree/f") == b"new"


@pytest.mark.parametrize("preserve", [False, True])
async def test_a_copy_keeps_times_and_on_request_the_owner(tmp_path, monkeypatch, preserve):
    """The time is always kept. The owner and the set-user-ID bit are kept on request."""
    d, f = tmp_path / "d", tmp_path / "d" / "f"
    d.mkdir()
    f.write_text("x" * 100_000)
    (d / "link").symlink_to("f")
    os.chown(f, 7, 8)
    f.chmod(0o4751)
    for path, time in ((f, 10**18 + 1), (d / "link", 10**18 + 2), (d, 10**18 + 3)):
        os.utime(path, ns=(1, time), follow_symlinks=False)
    if not preserve:
        monkeypatch.setattr("os.geteuid", lambda: 1000)
        monkeypatch.setattr("os.getegid", lambda: 1001)
    async with filesystem(new_leader()) as fs:
        assert await upload(fs, d, recursive=True, preserve=preserve) == (2, 0)
        found = [await resolve(fs, p, follow=False) for p in (b"/d/f", b"/d/link", b"/d")]
        assert [attr.mtime for attr in found] == [10**18 + 1, 10**18 + 2, 10**18 + 3]
        kept = (found[0].mode, found[0].uid, found[0].gid)
        assert kept == ((0o4751, 7, 8) if preserve else (0o751, 1000, 1001))


def test_only_root_can_change_the_owner(tmp_path, monkeypatch):
    (tmp_path / "f").write_text("")
    (tmp_path / "f").chmod(0o6755)
    os.chown(tmp_path / "f", 0, 5)
    os.chmod(tmp_path / "f", 0o6755)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr("os.getegid", lambda: 1001)
    monkeypatch.setattr("os.getgroups", lambda: [5])
    kept = copy_attributes(os.stat(tmp_path / "f"), preserve=True)
    assert (kept.owner, kept.mode) == ((1000, 5), 0o755)


async def test_a_file_that_changes_is_copied_with_a_warning(tmp_path, monkeypatch, capsys):
    (source := tmp_path / "f").write_bytes(b"old")
    async with filesystem(new_leader()) as fs:
        write = fs.write

        async def change_and_write(*args):
            source.write_bytes(b"newer")
            return await write(*args)

        monkeypatch.setattr(fs, "write", change_and_write)
        assert await upload(fs, source) == (1, 0)
    assert f"{source} changed while" in capsys.readouterr().err
