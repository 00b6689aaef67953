"""A folder of a volume as the root of a mount."""

import errno
import os
import subprocess

import pytest

from dfs.system.vfs.mountinfo import mounts_at
from tests.mount.differential import raises
from tests.support.hosts.kernelcaches import sync_mount

pytestmark = pytest.mark.mount


def test_a_folder_is_a_file_system_of_its_own(mount):
    m = mount("folder=/team/a b,c")
    (m.path / "file").write_bytes(b"mine")
    (m.path / "sub").mkdir()
    os.link(m.path / "file", m.path / "sub/hard")
    os.rename(m.path / "file", m.path / "sub/file")
    os.symlink("sub/file", m.path / "link")
    os.chmod(m.path, 0o750)
    assert (m.path / "link").read_bytes() == b"mine"
    assert sorted(os.listdir(m.path)) == ["link", "sub"]
    assert sorted(os.listdir(m.path / "sub")) == ["file", "hard"]
    assert os.stat(m.path).st_ino == os.stat(m.path / "sub/..").st_ino == 1
    assert os.stat(m.path).st_mode & 0o777 == 0o750
    listing = subprocess.run(
        ["ls", "-ai", m.path], capture_output=True, text=True, check=True
    ).stdout
    assert "1 ." in listing.replace("  ", " ")
    assert mounts_at(str(m.path))[-1].source == "dfs:fake:/team/a%20b%2Cc"
    os.unlink(m.path / "link")
    raises(errno.ENOTEMPTY, os.rmdir, m.path / "sub")
    assert m.unmount() == 0


def test_changes_by_others_are_seen_at_once(mount):
    m = mount("folder=/team")
    m.other("write", "team/file", "old")
    assert (m.path / "file").read_bytes() == b"old"
    raises(errno.ENOENT, os.stat, m.path / "new")
    m.other("write", "team/file", "newer")
    m.other("write", "team/new", "x")
    m.other("write", "outside", "x")
    m.other("chmod", "team", "711")
    m.other("hear")
    assert (m.path / "file").read_bytes() == b"newer"
    assert sorted(os.listdir(m.path)) == ["file", "new"]
    (m.path / "mine").write_bytes(b"mine")
    assert m.other("read", "team/mine") == "mine"


def test_a_folder_that_is_renamed_stays_and_one_that_is_deleted_is_stale(mount):
    m = mount("folder=/team")
    m.other("rename", "team", "moved")
    m.other("hear")
    (m.path / "file").write_bytes(b"mine")
    assert m.other("read", "moved/file") == "mine"
    os.unlink(m.path / "file")
    sync_mount(m.path)
    assert m.other("rmdir", "moved") == "ok"
    m.other("mkdir", "moved")
    m.other("hear")
    raises(errno.ESTALE, (m.path / "file").write_bytes, b"x")
    raises(errno.ESTALE, os.listdir, m.path)
    assert m.unmount() == 0


@pytest.mark.full
@pytest.mark.kernel_transport("slow, and about options")
def test_the_mount_command_accepts_only_existing_folders(sides):
    where = sides.mount("rooted")
    (where / "some/folder").mkdir(parents=True)
    (where / "some/folder/file").write_bytes(b"x")
    (where / "link").symlink_to("some/folder")
    point = sides.base / "rooted"
    for folder in ("/some/folder", "some/folder/", "/link"):
        sides.cluster.mount(f"rooted:{folder}", point, "--root-squash", "--map-uid", "1:2")
        assert os.listdir(point) == ["file"]
        raises(errno.EACCES, (point / "new").write_bytes, b"")
        sides.cluster.umount(point)
    for folder, why in (
        ("/some/file", "does not exist"),
        ("/some/folder/file", "is not a directory"),
    ):
        done = sides.cluster.dfs("mount", f"rooted:{folder}", point, check=False)
        assert (done.returncode, f"rooted:{folder} {why}" in done.stderr) == (1, True)

    sides.cluster.dfs("snapshot", "create", "rooted", "before")
    sides.cluster.mount("rooted:/some/folder", point)
    sides.cluster.dfs("rm", "-r", "rooted:/some")
    sides.cluster.umount(point)  # though nothing is there any more
    sides.cluster.mount("rooted:/some/folder", point, "--at", "before")
    assert (point / "file").read_bytes() == b"x"
    sides.cluster.umount(point)
