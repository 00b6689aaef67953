"""Round trips through `dfs put` and `dfs get` on a cluster in memory."""

import errno
import os
from pathlib import Path

import pytest

from dfs.cli.common.location import VolumeLocation
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.files.put_get import GetTransfer, PutTransfer
from dfs.client.posix import acl
from tests.unit.client.support import filesystem, new_leader


async def round_trip(source, target):
    problems, place = ErrorReporter(), VolumeLocation("v", b"/copy", directory=False)
    flags = {"recursive": True, "force": False, "preserve": True}
    async with filesystem(new_leader()) as fs:
        await PutTransfer(fs, fs._chunks, problems, **flags).run([bytes(source)], place)
        await GetTransfer(fs, problems, **flags).run([place], bytes(target))
    assert problems.count == 0
    return target


@pytest.fixture
def tree(tmp_path):
    """A directory with two names of a sparse file, whose ACL shuts out its group."""
    (tree := tmp_path / "tree").mkdir()
    (tree / "a").write_text("start")
    os.truncate(tree / "a", 8 << 20)
    entries = [(acl.USER_OBJ, 6, 0), (acl.USER, 6, 7), (acl.GROUP_OBJ, 0, 0), (acl.MASK, 6, 0)]
    os.setxattr(tree / "a", acl.ACCESS, acl.encode([*entries, (acl.OTHER, 0, 0)]))
    os.link(tree / "a", tree / "b")
    return tree


async def test_holes_links_and_acls_are_kept(tree, tmp_path):
    copy = await round_trip(tree, tmp_path / "copy") / "a"
    assert copy.read_bytes() == (tree / "a").read_bytes()
    assert copy.stat().st_blocks < 2048
    assert copy.samefile(copy.with_name("b"))
    assert os.getxattr(copy, acl.ACCESS) == os.getxattr(tree / "a", acl.ACCESS)


async def test_target_without_links_owners_and_acls_gets_private_copies(
    tree, tmp_path, monkeypatch, capsys
):
    def refuse(*_, **__):
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    os.chown(tree / "a", 7, 7)
    for call in "link", "chown", "setxattr":
        monkeypatch.setattr(os, call, refuse)
    copy = await round_trip(tree, tmp_path / "copy")
    found = {p.name: (p.stat().st_mode & 0o777, p.stat().st_size) for p in copy.iterdir()}
    assert found == {"a": (0o600, 8 << 20), "b": (0o600, 8 << 20)}
    assert "without its extended attributes and ACL" in capsys.readouterr().err


@pytest.mark.parametrize("path", [Path("/proc/version"), Path("/sys/class/net/lo/mtu")])
async def test_file_that_misreports_its_size_is_copied_exactly(path, tmp_path):
    assert (await round_trip(path, tmp_path / "copy")).read_bytes() == path.read_bytes()
