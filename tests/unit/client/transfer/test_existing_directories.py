"""Copies into directories that exist, whether a user or an interrupted run has created them."""

# ruff: noqa: ASYNC240 - the local files are tiny

import contextlib
import os
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.cli.common.location import VolumeLocation
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.files.put_get import GetTransfer, PutTransfer
from dfs.cli.runner import run
from dfs.client.paths import resolve
from dfs.client.posix import acl
from dfs.client.transfer.job import SyncJob, SyncOptions
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.resumption import mark_of
from dfs.client.transfer.sync import TreeSync
from dfs.client.transfer.temporary_names import reserved_name
from dfs.errors import FsError
from tests.property.access_model import NO_ID, look_locally
from tests.property.ways_to_write import Silent
from tests.unit.client.support import filesystem, names, new_leader

RIGHTS = {acl.USER_OBJ: 7, acl.GROUP_OBJ: 0, acl.GROUP: 7, acl.MASK: 7, acl.OTHER: 0}
TEAM = acl.encode([(tag, bits, 21 if tag == acl.GROUP else NO_ID) for tag, bits in RIGHTS.items()])


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(*files):
    for name in files:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(name)


def mode(path):
    return Path(path).stat().st_mode & 0o7777


@pytest.mark.parametrize("older", [[], ["red/salaries"]])
@pytest.mark.parametrize("source_mode", [0o755, 0o700])
def test_team_directory_keeps_its_permissions(capsys, older, source_mode):
    Path("red").mkdir()
    write("results/run", *older)
    Path("results").chmod(source_mode)
    os.setxattr("red", acl.ACCESS, TEAM)
    for unchanged in 0, 1:
        assert run(["sync", "results", "red"]) == 0
        assert (os.getxattr("red", acl.ACCESS), mode("red/run")) == (TEAM, source_mode & 0o644)
        output = capsys.readouterr()
        assert f"{unchanged} unchanged" in output.out
        assert "red keeps its owner, mode and ACL" in output.err


@pytest.mark.parametrize(("flags", "expected"), [([], 0o700), (["--delete"], 0o755)])
def test_inner_directory_is_opened_only_without_files_of_its_own(flags, expected):
    write("source/d/e/new", "target/d/e/old")
    Path("target/d").chmod(0o700)
    assert run(["sync", *flags, "source", "target"]) == 0
    assert mode("target/d") == expected


def test_team_directory_keeps_its_permissions_until_the_deletion_has_succeeded(capsys):
    write("results/run", "results/link-to-be", "red/salaries", "red/link-to-be")
    Path("results").chmod(0o700)
    os.setxattr("red", acl.ACCESS, TEAM)
    Path("results/link-to-be").unlink()
    Path("results/link-to-be").symlink_to("../red/link-to-be")  # an error of the copy
    assert run(["sync", "--delete", "results", "red"]) == 1
    assert (os.getxattr("red", acl.ACCESS), mode("red/run")) == (TEAM, 0o600)
    assert Path("red/salaries").exists()
    assert "red keeps its owner, mode and ACL" in capsys.readouterr().err
    Path("results/link-to-be").unlink()
    assert run(["sync", "--delete", "results", "red"]) == 0
    assert look_locally(Path("red")) == look_locally(Path("results"))


@pytest.mark.parametrize("flags", [[], ["--delete"], ["--delete", "--delete-before"]])
@pytest.mark.parametrize(("name", "destination"), [("f", "f"), ("d", "d"), ("d", "d/g")])
def test_link_does_not_replace_what_it_leads_to(capsys, flags, name, destination):
    write("target/f", "target/d/g")
    Path("source").mkdir()
    Path("source", name).symlink_to(Path("target", destination).absolute())
    assert run(["sync", *flags, "source", "target"]) == 1
    assert "leads to it, and would replace it" in capsys.readouterr().err
    assert Path("target", name).is_symlink() is False
    assert [Path(f"target/{each}").is_file() for each in ("f", "d/g")] == [True, True]


async def test_link_in_a_volume_does_not_replace_the_local_file_that_it_leads_to():
    write("target/f")
    Path("source").mkdir()
    Path("source/f").symlink_to(Path("target/f").absolute())
    async with filesystem(new_leader()) as fs:
        local, volume = LocalTree(b"/"), VolumeTree("v", fs, fs._chunks)
        await TreeSync(SyncJob(local, volume, SyncOptions(), Silent()), SystemClock()).run(
            [b"source"], b"/links"
        )
        with pytest.RaisesGroup(pytest.RaisesExc(FsError, match="leads to it")):
            await TreeSync(SyncJob(volume, local, SyncOptions(), Silent()), SystemClock()).run(
                [b"/links"], b"target"
            )
    assert Path("target/f").read_text() == "target/f"


def test_link_to_another_name_or_to_an_ancestor_is_copied():
    write("target/twin", "target/up/old")
    os.link("target/twin", "store")
    Path("source").mkdir()
    Path("source/twin").symlink_to(Path("store").absolute())
    Path("source/up").symlink_to("..")
    assert run(["sync", "--delete", "source", "target"]) == 0
    assert [Path("target", name).is_symlink() for name in ("twin", "up")] == [True, True]


def test_link_replaces_a_file_if_it_leads_elsewhere_in_the_target():
    write("target/lib.so", "source/lib.so.1", "target/lib.so.1")
    os.utime("target/lib.so.1", (1, 1))
    Path("source/lib.so").symlink_to(Path("target/lib.so.1").absolute())
    assert run(["sync", "source", "target"]) == 0
    assert Path("target/lib.so").read_text() == "source/lib.so.1"


def test_update_keeps_a_newer_file_whose_name_is_a_directory_in_the_source():
    write("source/notes/old", "target/notes")
    os.utime("source/notes", (1, 1))
    assert run(["sync", "--update", "--delete", "source", "target"]) == 0
    assert Path("target/notes").read_text() == "target/notes"


def test_inner_directory_is_closed_despite_files_of_its_own():
    write("source/d/new", "target/d/old")
    Path("source/d").chmod(0o700)
    assert run(["sync", "source", "target"]) == 0
    assert (mode("target/d"), mode("target/d/new")) == (0o700, 0o644)


def test_mirror_is_closed_with_its_source_despite_a_stale_file():
    write("source/new", "target/stale")
    Path("source").chmod(0o700)
    assert run(["sync", "source", "target"]) == 0
    assert mode("target") == 0o700


async def test_default_acl_replaces_the_umask_throughout_a_copy_within_its_directory():
    Path("team").mkdir()
    os.setxattr("team", acl.DEFAULT, TEAM)
    write("team/one/d/file")
    previous = os.umask(0o077)
    try:
        tree, options = LocalTree(b"team"), SyncOptions("refuse", preserve=False)
        await TreeSync(SyncJob(tree, tree, options, Silent()), SystemClock()).run(
            [b"team/one"], b"team/two"
        )
    finally:
        os.umask(previous)
    assert look_locally(Path("team/two")) == look_locally(Path("team/one"))


def test_other_name_of_an_updated_file_gains_no_reader():
    write("source/file")
    assert run(["sync", "source", "target"]) == 0
    Path("target/file").chmod(0o600)
    os.link("target/file", "target/own")
    assert run(["sync", "source", "target"]) == 0
    assert (mode("target/file"), mode("target/own")) == (0o644, 0o600)


@pytest.mark.parametrize("verb", ["put", "get"])
async def test_repeated_copy_continues_in_the_directory_that_it_has_created(monkeypatch, verb):
    write("project/data/notes")
    os.setxattr("project/data", acl.ACCESS, TEAM)
    os.setxattr("project/data", "user.retention", b"10y")

    async def put(target):
        transfer = PutTransfer(fs, fs._chunks, ErrorReporter(), recursive=True, force=True)
        await transfer.run([b"project"], VolumeLocation("v", target, directory=False))

    async def get(source):
        transfer = GetTransfer(fs, ErrorReporter(), recursive=True, force=True)
        await transfer.run([VolumeLocation("v", source, directory=False)], b"copy")

    async def interrupt(*_):
        scope.cancel()
        await trio.sleep_forever()

    async with filesystem(new_leader()) as fs:
        for name, step in ("put", put), ("get", get):
            if name == verb:
                with trio.CancelScope() as scope, monkeypatch.context() as patch:
                    patch.setattr(fs, "write" if verb == "put" else "read", interrupt)
                    await step(b"/new")
                assert scope.cancelled_caught
            await step(b"/new")
        assert look_locally(Path("copy")) == look_locally(Path("project"))
        assert await fs.listxattr((await resolve(fs, b"/new")).ino) == []
        await put(b"/new")  # Now it is an ordinary directory.
        assert await names(fs, (await resolve(fs, b"/new")).ino) == [b"data", b"project"]


def test_mark_of_an_unfinished_copy_names_the_volume_of_its_source():
    original = SimpleNamespace(path=b"/data")
    assert mark_of(VolumeTree("a", None, None), original) != mark_of(
        VolumeTree("b", None, None), original
    )


@pytest.mark.needs("root")
async def test_read_only_source_leaves_the_acl_of_a_directory_with_a_similar_mode():
    with tempfile.TemporaryDirectory(dir="/tmp") as name, contextlib.ExitStack() as stack:
        os.chown(home := Path(name), 7, 0)
        os.seteuid(7)
        stack.callback(os.seteuid, 0)
        write(f"{home}/source/new", f"{home}/target/own")
        os.setxattr(home / "target", acl.ACCESS, TEAM)
        (home / "target").chmod(0o750)
        (home / "source").chmod(0o550)
        before = os.getxattr(home / "target", acl.ACCESS)
        tree, options = LocalTree(bytes(home)), SyncOptions("replace", preserve=False)
        copy = TreeSync(SyncJob(tree, tree, options, Silent()), SystemClock())
        await copy.run([bytes(home / "source")], bytes(home / "target"))
        assert os.getxattr(home / "target", acl.ACCESS) == before


def test_temporary_name_is_the_same_in_each_run_but_never_in_two_at_once():
    with reserved_name(b".t-", b"/place") as first, reserved_name(b".t-", b"/place") as second:
        assert (len(first), second) == (19, None)
    with reserved_name(b".t-", b"/place") as later, reserved_name(b".t-", b"/other") as other:
        assert later == first != other


@pytest.mark.parametrize("directory_mode", [0o755, 0o750], ids=["file", "gate"])
def test_copy_that_loses_its_inherited_acl_has_its_final_mode_at_once(capsys, directory_mode):
    """The original, or else its directory, keeps out the only group that the ACL names."""
    write("results/run")
    Path("results").chmod(directory_mode)
    Path("results/run").chmod(0o640 if directory_mode == 0o755 else 0o644)
    Path("red").mkdir()
    Path("red").chmod(0o755)
    os.setxattr("red", acl.DEFAULT, TEAM)
    for unchanged in 0, 1:
        assert run(["sync", "--no-xattrs", "results", "red"]) == 0
        assert (mode("red/run"), os.listxattr("red/run")) == (0o640, [])
        assert f"{unchanged} unchanged" in capsys.readouterr().out
