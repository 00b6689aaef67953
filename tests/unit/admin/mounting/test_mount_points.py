"""A protected mount point refuses even root's writes, until it is released."""

import errno
import os

import pytest

from dfs.admin.mounting.mount_points import protect, release, try_to_protect
from dfs.errors import ConfigError
from dfs.system.vfs.mountinfo import MountEntry

pytestmark = pytest.mark.needs("CAP_LINUX_IMMUTABLE")


def test_protecting_and_releasing_can_be_repeated(tmp_path):
    point = tmp_path / "new/point"
    for _ in range(2):
        assert protect(point)
        with pytest.raises(PermissionError):
            (point / "file").touch()
    release(point)
    release(point)
    point.rmdir()
    release(point)


def test_local_files_are_kept_and_reported(tmp_path, caplog):
    (tmp_path / "stray").write_text("data")
    mode = tmp_path.stat().st_mode
    try:
        assert protect(tmp_path)
    finally:
        release(tmp_path)
    assert "contains local files" in caplog.text
    assert ((tmp_path / "stray").read_text(), tmp_path.stat().st_mode) == ("data", mode)


def test_without_the_flag_the_mode_stops_other_users(tmp_path, monkeypatch, caplog):
    def unsupported(*_):
        raise OSError(errno.ENOTTY, "no such ioctl")

    monkeypatch.setattr("fcntl.ioctl", unsupported)
    assert not protect(tmp_path)
    assert "root can write" in caplog.text
    assert tmp_path.stat().st_mode & 0o777 == 0
    release(tmp_path)
    assert tmp_path.stat().st_mode & 0o777 == 0o755


def test_another_file_system_is_left_alone(tmp_path, monkeypatch):
    disk = MountEntry("8:1", str(tmp_path), "ext4", "/dev/sda1")
    monkeypatch.setattr("dfs.admin.mounting.mount_points.mounts_at", lambda _: [disk])
    with pytest.raises(ConfigError, match="is mounted there"):
        protect(tmp_path)
    (tmp_path / "file").touch()


def test_a_mistake_in_fstab_does_not_freeze_a_directory_in_use(tmp_path, caplog):
    (tmp_path / "passwd").touch()
    try:
        try_to_protect(tmp_path)
        (tmp_path / "passwd").rename(tmp_path / "passwd-")
    finally:
        release(tmp_path)
    assert "is not protected" in caplog.text


@pytest.mark.parametrize("kind", ["fuse.dfs", "nfs4"])
def test_a_directory_that_other_machines_share_is_left_alone(tmp_path, monkeypatch, kind):
    def unsupported(*_):
        raise OSError(errno.ENOTTY, "no such ioctl")

    before = tmp_path.stat()
    parent = MountEntry(f"{os.major(before.st_dev)}:{os.minor(before.st_dev)}", "/", kind, "home")
    monkeypatch.setattr("dfs.system.vfs.mountinfo.parse", lambda _: [parent])
    monkeypatch.setattr("fcntl.ioctl", unsupported)
    assert not protect(tmp_path)
    assert tmp_path.stat().st_mode == before.st_mode
