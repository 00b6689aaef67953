"""`dfs put` and `dfs get` beside default ACLs, other writers and unreachable directories."""

# ruff: noqa: ASYNC230, ASYNC240 - the local files are tiny

import os
import shutil
from pathlib import Path

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.cli.common.location import VolumeLocation
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.files.put_get import GetTransfer, PutTransfer
from dfs.client.paths import resolve
from dfs.client.posix import acl
from dfs.client.transfer.files import FileSync
from tests.unit.client.support import filesystem, new_leader

GROUPS = [(acl.GROUP_OBJ, 5, 0), (acl.GROUP, 7, 9), (acl.MASK, 7, 0)]
TEAM_ONLY = acl.encode([(acl.USER_OBJ, 7, 0), *GROUPS, (acl.OTHER, 0, 0)])


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, text="", mode=0o644):
    (path := Path(name)).parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def place(name):
    return VolumeLocation("v", f"/{name}".encode(), directory=False)


async def put(fs, *sources, to="", preserve=False):
    problems = ErrorReporter()
    run = PutTransfer(fs, fs._chunks, problems, recursive=True, force=True, preserve=preserve).run
    await run([source.encode() for source in sources], place(to))
    assert problems.count == 0


async def get(fs, *sources, to):
    problems = ErrorReporter()
    run = GetTransfer(fs, problems, recursive=True, force=True).run
    await run([place(source) for source in sources], to.encode())
    assert problems.count == 0


@pytest.mark.parametrize("side", ["volume", "local"])
async def test_default_acl_of_target_applies_but_adds_no_readers(side):
    async with filesystem(new_leader()) as fs:
        write("d/public")
        write("d/group", mode=0o640)
        Path("d").chmod(0o755)
        Path("out").mkdir()
        if side == "volume":
            await fs.setxattr(ROOT_INO, acl.DEFAULT, TEAM_ONLY)
        else:
            os.setxattr("out", acl.DEFAULT, TEAM_ONLY)
        await put(fs, "d")
        await get(fs, "d", to="out")
        found = {
            p.name: (p.stat().st_mode & 0o777, len(os.listxattr(p))) for p in Path("out").rglob("*")
        }
        assert found == {"d": (0o750, 2), "public": (0o640, 1), "group": (0o640, 0)}


async def test_existing_directory_keeps_its_extended_attributes():
    async with filesystem(new_leader()) as fs:
        write("d/f")
        ino = (await fs.mkdir(ROOT_INO, b"d", 0o755)).ino
        await fs.setxattr(ino, acl.DEFAULT, TEAM_ONLY)
        await fs.setxattr(ino, b"user.label", b"1")
        await put(fs, "d", preserve=True)
        assert sorted(await fs.listxattr(ino)) == [acl.DEFAULT, b"user.label"]


async def test_concurrent_uploads_share_a_new_directory():
    async with filesystem(new_leader()) as fs:
        async with trio.open_nursery() as nursery:
            for name in "ab":
                write(f"{name}/d/{name}")
                nursery.start_soon(put, fs, f"{name}/d")
        await get(fs, "d", to="out")
        assert sorted(p.name for p in Path("out").iterdir()) == ["a", "b"]


async def test_file_with_a_temporary_name_of_sync_is_copied():
    async with filesystem(new_leader()) as fs:
        write(name := "d/.dfs-sync-0123456789abcdef", "x")
        await put(fs, "d")
        assert (await resolve(fs, name.encode())).size == 1


async def test_hard_link_keeps_its_content_if_another_operand_replaces_its_first_name():
    async with filesystem(new_leader()) as fs:
        for name in "a/d/x", "b/d/x":
            write(name, name)
        os.link("a/d/x", "a/y")
        others = [f"c/{number}" for number in range(20)]  # They keep the copies apart in time.
        for name in others:
            write(name)
        await put(fs, "a", "b", "c")
        await get(fs, "a/d", "b/d", *others, "a/y", to=".")
        assert (Path("d/x").read_text(), Path("y").read_text()) == ("b/d/x", "a/d/x")


@pytest.mark.realtime
async def test_merged_directories_keep_hard_links_while_a_name_is_replaced(monkeypatch):
    link = FileSync._link

    async def slow_link(*args):
        await trio.sleep(0.2)  # The replacement of d/x could finish meanwhile.
        await link(*args)

    async with filesystem(new_leader()) as fs:
        for name in "a/d/kept", "a/d/x", "b/d/x":
            write(name, name)
        os.link("a/d/kept", "b/d/also")
        os.link("a/d/x", "b/d/early")
        await put(fs, "a", "b")
        monkeypatch.setattr(FileSync, "_link", slow_link)
        await get(fs, "a/d", "b/d", to=".")
        assert Path("d/kept").samefile("d/also")
        assert (Path("d/x").read_text(), Path("d/early").read_text()) == ("b/d/x", "a/d/x")


@pytest.mark.parametrize(("content", "errors"), [("same", 0), ("mine", 1)])
async def test_repeated_get_judges_a_later_name_of_a_hard_link_by_its_content(content, errors):
    async with filesystem(new_leader()) as fs:
        write("source/d/a", "same")
        os.link("source/d/a", "source/d/b")
        await put(fs, "source/d")
        await get(fs, "d", to=".")
        Path("d/a").unlink()
        Path("d/b").write_text(content)
        shutil.copystat("source/d/b", "d/b")
        problems = ErrorReporter()
        await GetTransfer(fs, problems, recursive=True, force=False).run([place("d")], b".")
        assert problems.count == errors
        assert (Path("d/a").read_text(), Path("d/b").read_text()) == ("same", content)


async def test_file_that_becomes_private_after_the_listing_stays_private(monkeypatch):
    async with filesystem(new_leader()) as fs:
        for name in *range(30), "last":
            write(f"d/{name}")
        rename = fs.rename

        async def change_and_rename(*args):
            write("d/last", "secret", 0o600)
            return await rename(*args)

        monkeypatch.setattr(fs, "rename", change_and_rename)
        await put(fs, "d")
        assert (await resolve(fs, b"/d/last")).mode == 0o600


async def test_deleted_file_that_is_still_open_keeps_its_mode():
    async with filesystem(new_leader()) as fs:
        write("f", mode=0o600)
        with Path("f").open() as file:
            Path("f").unlink()
            await put(fs, f"/dev/fd/{file.fileno()}", to="f")
        assert (await resolve(fs, b"/f")).mode == 0o600


@pytest.mark.needs("root")
async def test_relative_paths_work_below_a_directory_of_another_user(tmp_path, monkeypatch):
    async with filesystem(new_leader()) as fs:
        Path("own").mkdir()
        os.chown("own", 7, 7)
        tmp_path.chmod(0o700)
        monkeypatch.chdir("own")
        os.seteuid(7)
        try:
            write("d/f", "secret", 0o600)
            await put(fs, "d", "d/f")
            await get(fs, "d", "f", to=".")
        finally:
            os.seteuid(0)
        assert (Path("f").read_text(), Path("f").stat().st_mode & 0o777) == ("secret", 0o600)


@pytest.mark.parametrize("link", ["out/d", "out/d/sub"])
async def test_get_enters_an_existing_link_to_a_directory(link):
    async with filesystem(new_leader()) as fs:
        write("d/sub/file", "new")
        await put(fs, "d")
        Path("disk").mkdir(0o700)
        Path(link).parent.mkdir(parents=True)
        Path(link).symlink_to(Path("disk").absolute())
        await get(fs, "d", to="out")
        assert Path(link).is_symlink()
        assert Path("out/d/sub/file").read_text() == "new"
        assert Path("disk").stat().st_mode & 0o777 == 0o700


@pytest.mark.full
@pytest.mark.parametrize("existing", [None, "new", "../d/new/sub/"])
async def test_get_never_follows_a_link_that_it_has_made(existing):
    async with filesystem(new_leader()) as fs:
        for directory in "a/d", "out/d", "outside/sub":
            Path(directory).mkdir(parents=True)
        Path("a/d/new").symlink_to("../../outside")
        write("b/d/old/file" if existing else "b/d/new/file")
        if existing:
            Path("out/d/old").symlink_to(existing)
        for number in range(30):  # The link is made while the walk is busy with these.
            Path(f"a/d/z{number}").mkdir()
        await put(fs, "a", "b")
        problems = ErrorReporter()
        run = GetTransfer(fs, problems, recursive=True, force=True).run
        await run([place("a/d"), place("b/d")], b"out")
        assert Path("out/d/new").is_symlink()
        assert (problems.count, list(Path("outside").rglob("file"))) == (1, [])


async def test_get_keeps_access_times_and_counts_the_bytes_of_each_name():
    async with filesystem(new_leader()) as fs:
        write("d/file", "12345")
        os.link("d/file", "d/other")
        await put(fs, "d")
        Path("out").mkdir()
        for atime in 10**9, 2 * 10**9:  # The second run finds the directory in place.
            for path in b"/d", b"/d/file":
                await fs.setattr((await resolve(fs, path)).ino, atime=atime)
            transfer = GetTransfer(fs, ErrorReporter(), recursive=True, force=True)
            await transfer.run([place("d")], b"out")
            assert {Path(path).stat().st_atime_ns for path in ("out/d", "out/d/file")} == {atime}
            assert (transfer.files, transfer.size) == (2, 10)


async def test_put_of_two_operands_with_one_name_reports_the_second(capsys):
    async with filesystem(new_leader()) as fs:
        write("a/x")
        write("b/x")
        run = PutTransfer(fs, fs._chunks, ErrorReporter(), recursive=False, force=False).run
        await run([b"a/x", b"b/x"], place(""))
        assert "b/x: not copied: an earlier source has its name" in capsys.readouterr().err


async def test_default_acl_adds_no_readers_to_a_deleted_file_that_is_still_open():
    async with filesystem(new_leader()) as fs:
        await fs.setxattr(ROOT_INO, acl.DEFAULT, TEAM_ONLY)
        write("f", mode=0o640)
        with Path("f").open() as file:
            Path("f").unlink()
            await put(fs, f"/dev/fd/{file.fileno()}", to="f")
        copy = await resolve(fs, b"/f")
        assert (copy.mode, await fs.listxattr(copy.ino)) == (0o640, [])


@pytest.mark.needs("root")
@pytest.mark.parametrize("mode", [0o700, 0o500])
async def test_ordinary_user_gets_files_through_a_link(monkeypatch, mode):
    async with filesystem(new_leader()) as fs:
        write("d/f", "secret", 0o600)
        await put(fs, "d")
        Path("own/disk").mkdir(parents=True)
        monkeypatch.chdir("own")
        os.chown("disk", 7, 7)
        Path("disk").chmod(mode)
        Path("d").symlink_to("disk")
        os.seteuid(7)
        try:
            await get(fs, "d", to=".")
        finally:
            os.seteuid(0)
        assert [Path(p).stat().st_mode & 0o777 for p in ("disk", "disk/f")] == [mode, 0o600]
