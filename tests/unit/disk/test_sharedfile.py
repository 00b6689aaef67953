"""Shared files stay readable for other users when they are replaced."""

import os
import stat

import pytest

from dfs.disk.sharedfile import replace_file

STRANGER = 12345


def test_a_replaced_file_keeps_its_permissions(tmp_path):
    path, link = tmp_path / "map", tmp_path / "link"
    path.write_bytes(b"old")
    path.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(path, STRANGER, STRANGER + 1)
    before = path.stat()
    link.symlink_to(path)
    replace_file(link, b"new")
    after = path.stat()
    assert link.is_symlink()
    assert path.read_bytes() == b"new"
    assert after.st_ino != before.st_ino, "replaced, not written over"
    assert [after.st_mode, after.st_uid, after.st_gid] == [
        before.st_mode,
        before.st_uid,
        before.st_gid,
    ]
    assert sorted(os.listdir(tmp_path)) == ["link", "map"]


def test_a_new_file_is_world_readable_unless_the_umask_forbids_it(tmp_path):
    for mask, mode in ((0o022, 0o644), (0o077, 0o600)):
        old = os.umask(mask)
        try:
            replace_file(tmp_path / f"{mask}", b"x")
        finally:
            os.umask(old)
        assert stat.S_IMODE((tmp_path / f"{mask}").stat().st_mode) == mode


def test_a_failed_write_names_the_file_and_leaves_nothing(tmp_path):
    (tmp_path / "map").mkdir()  # which a file cannot replace
    with pytest.raises(OSError, match="directory") as raised:
        replace_file(tmp_path / "map", b"x")
    assert raised.value.filename == str(tmp_path / "map")
    assert os.listdir(tmp_path) == ["map"]


@pytest.mark.needs("root")
def test_a_secret_does_not_go_to_the_user_who_has_taken_its_name_in_a_shared_directory(tmp_path):
    tmp_path.chmod(0o1777)
    (path := tmp_path / "alice.dfs").touch()
    os.chown(path, 1234, 1234)
    replace_file(path, b"credential", secret=True)
    assert (path.stat().st_uid, stat.S_IMODE(path.stat().st_mode)) == (0, 0o600)
