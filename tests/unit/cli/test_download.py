"""`dfs get` on an in-memory cluster: copied files, their attributes, and reported failures."""

import os

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.cli.common.location import VolumeLocation
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.files.put_get import GetTransfer
from dfs.client.paths import make_directories, resolve, write_path
from dfs.client.session.router import VolumeSilent
from dfs.client.treeremoval import remove_tree
from dfs.errors import FsError, NoQuorum
from tests.unit.client.support import filesystem, new_leader


async def download(fs, source, to, *, recursive=True, preserve=False, force=False):
    """Return the number of copied files and the messages."""
    problems = ErrorReporter()
    done = GetTransfer(fs, problems, recursive=recursive, force=force, preserve=preserve)
    await done.run([VolumeLocation("v", source, directory=False)], os.fsencode(to))
    return done.files, problems.count


async def tree(fs):
    for d in (b"a", b"b", b"c"):
        await fs.mkdir(ROOT_INO, d, 0o750)
        for name in (b"f", b"g"):
            await write_path(fs, b"/%s/%s" % (d, name), d + name)


async def test_vanished_files_are_reported_and_the_rest_copied(tmp_path, monkeypatch, capsys):
    """A file and a directory go, and a file is replaced, after the walk has seen them."""
    async with filesystem(new_leader()) as fs:
        await tree(fs)
        listed = fs.readdir

        async def readdir(handle, cookie=0, limit=256):
            entries = await listed(handle, cookie, limit)
            if [name for name, _, _ in entries] in ([b"f", b"g"], [b"g", b"f"]):
                monkeypatch.setattr(fs, "readdir", listed)
                a = (await resolve(fs, b"/a")).ino
                await fs.unlink(a, b"f")
                await write_path(fs, b"/a/new", b"new")
                await fs.rename(a, b"new", a, b"g")
                await remove_tree(fs, b"/b")
            return entries

        monkeypatch.setattr(fs, "readdir", readdir)
        assert await download(fs, b"/", tmp_path / "out") == (3, 2)
        reported = sorted(capsys.readouterr().err.splitlines())
        assert reported[0] == "dfs: v:/a/f: No such file or directory"
        assert reported[1].startswith("dfs: v:/b: ")
        copied = {str(p.relative_to(tmp_path)) for p in tmp_path.rglob("*") if p.is_file()}
        assert copied == {"out/a/g", "out/c/f", "out/c/g"}
        assert (tmp_path / "out" / "a" / "g").read_bytes() == b"new"


async def test_lost_data_fails_only_its_own_file(tmp_path, monkeypatch, capsys):
    async with filesystem(new_leader()) as fs:
        await tree(fs)
        lost, real = (await resolve(fs, b"/b/f")).ino, fs.open

        async def opened(ino, **options):
            if ino == lost:
                raise FsError("chunk 12 cannot be read", 5)
            return await real(ino, **options)

        monkeypatch.setattr(fs, "open", opened)
        assert await download(fs, b"/", tmp_path / "out") == (5, 1)
        assert capsys.readouterr().err == "dfs: v:/b/f: chunk 12 cannot be read\n"


async def test_without_a_quorum_the_download_ends_at_once(tmp_path, monkeypatch):
    async with filesystem(new_leader()) as fs:
        await tree(fs)

        async def opened(ino, **_):
            raise VolumeSilent("no quorum for volume 12", 5)

        monkeypatch.setattr(fs, "open", opened)
        with pytest.RaisesGroup(
            pytest.RaisesExc(FsError, match="no quorum"), flatten_subgroups=True
        ):
            await download(fs, b"/", tmp_path / "out")


async def test_silent_servers_are_waited_for_once_and_not_for_each_file(
    tmp_path, monkeypatch, capsys
):
    async with filesystem(new_leader()) as fs:
        for n in range(100):
            await write_path(fs, b"/%d" % n, b"x")

        async def opened(ino, **_):
            await trio.sleep(4)
            raise FsError("cannot be read", 5) from NoQuorum("no answer")

        monkeypatch.setattr(fs, "open", opened)
        began = trio.current_time()
        given_up = pytest.RaisesExc(FsError, match="gave up after 24 s .* cannot be read")
        with pytest.RaisesGroup(given_up, flatten_subgroups=True):
            await download(fs, b"/", tmp_path / "out")
        assert trio.current_time() - began < 30
    assert len(capsys.readouterr().err.splitlines()) < 50


async def test_a_file_in_place_of_a_directory_fails_only_that_subtree(tmp_path, capsys):
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "b").write_text("mine")
    async with filesystem(new_leader()) as fs:
        await tree(fs)
        assert await download(fs, b"/", tmp_path / "out") == (4, 1)
        assert (
            capsys.readouterr().err
            == f"dfs: {tmp_path}/out/b: a directory cannot replace a file: remove it first\n"
        )
    assert (tmp_path / "out" / "b").read_text() == "mine"


@pytest.mark.parametrize("preserve", [False, True])
async def test_a_copy_keeps_times_and_on_request_owner_and_mode(tmp_path, preserve):
    """The time is always kept. Owner, group and the full mode are kept on request."""
    async with filesystem(new_leader()) as fs:
        await tree(fs)
        d, f = await resolve(fs, b"/a"), await resolve(fs, b"/a/f")
        await fs.setattr(f.ino, mode=0o4751, uid=7, gid=8, mtime=10**18 + 1)
        await fs.setattr(d.ino, mtime=10**18 + 2)
        assert await download(fs, b"/a", tmp_path / "a", preserve=preserve) == (2, 0)
    copy = os.stat(tmp_path / "a" / "f")
    assert copy.st_mtime_ns == 10**18 + 1
    assert os.stat(tmp_path / "a").st_mtime_ns == 10**18 + 2
    kept = (copy.st_mode & 0o7777, copy.st_uid, copy.st_gid)
    assert kept == ((0o4751, 7, 8) if preserve else (0o751, os.getuid(), os.getgid()))


async def test_a_link_as_target_is_followed(tmp_path):
    (tmp_path / "real").write_text("old")
    (tmp_path / "link").symlink_to("real")
    async with filesystem(new_leader()) as fs:
        await tree(fs)
        assert await download(fs, b"/a/f", tmp_path / "link", force=True) == (1, 0)
    assert (tmp_path / "link").is_symlink()
    assert (tmp_path / "real").read_text() == "af"


async def test_new_directories_get_their_modes_and_existing_ones_keep_theirs(tmp_path):
    modes = {"locked": 0o500, "locked/read-only": 0o555, "shared": 0o1777, "existing": 0o777}
    async with filesystem(new_leader()) as fs:
        for path, mode in modes.items():
            await make_directories(fs, path.encode(), mode)
            await write_path(fs, f"{path}/file".encode(), b"data")
        (tmp_path / "existing").mkdir()
        (tmp_path / "existing").chmod(0o550)
        tmp_path.chmod(0o1770)
        for _ in range(2):  # the second copy writes into the read-only directories of the first
            assert await download(fs, b"/", tmp_path, force=True) == (4, 0)
            found = {path: (tmp_path / path).stat().st_mode & 0o7777 for path in (*modes, ".")}
            assert found == {
                **modes,
                "shared": 0o1755,
                "existing": 0o550,
                ".": 0o1770,
            }  # The umask is 022.


async def test_a_file_that_changes_is_copied_with_a_warning(tmp_path, monkeypatch, capsys):
    async with filesystem(new_leader()) as fs:
        await write_path(fs, b"/f", b"old")
        read = fs.read

        async def change_and_read(*args):
            await write_path(fs, b"/f", b"new")
            return await read(*args)

        monkeypatch.setattr(fs, "read", change_and_read)
        assert await download(fs, b"/f", tmp_path) == (1, 0)
    assert "v:/f changed while" in capsys.readouterr().err
