"""Replacing a local file never opens it to more users.

`replacing(path, "staged")` writes the temporary file "staged" beside `path`, and then renames it.
"""

import os
import struct
from unittest import mock

import pytest

from dfs.system.durable import replacing


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(b"old")
    path.chmod(0o640)
    return path


def test_replacement_keeps_the_mode_and_inherits_no_acl(path):
    # The entries (tag, permissions, ID) are for the owner, user 1234, the group, the mask and
    # others.
    entries = (1, 7, -1), (2, 7, 1234), (4, 5, -1), (16, 7, -1), (32, 5, -1)
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(path.parent, "system.posix_acl_default", acl)
    path.with_name("staged").write_bytes(b"left by a crash")
    with replacing(path, "staged") as file:
        assert os.fstat(file.fileno()).st_mode & 0o777 == 0o600
        file.write(b"new")
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (b"new", 0o640)
    assert "system.posix_acl_access" not in os.listxattr(path)


def test_file_whose_owner_cannot_be_kept_becomes_private_unless_it_is_shared(path, monkeypatch):
    os.chown(path, 1234, 1234)
    monkeypatch.setattr(os, "chown", mock.Mock(side_effect=PermissionError(1, "refused")))
    with pytest.raises(PermissionError), replacing(path, "staged", shared=True) as file:
        file.write(b"new")
    assert [each.read_bytes() for each in path.parent.iterdir()] == [b"old"]
    with replacing(path, "staged") as file:
        file.write(b"new")
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (b"new", 0o600)


def test_permissions_do_not_follow_a_link_that_took_the_temporary_name(path):
    os.chown(path, 1234, 1234)
    other = path.with_name("other")
    other.touch(0o600)
    with replacing(path, "staged"):
        path.with_name("staged").unlink()
        path.with_name("staged").symlink_to(other)
    assert (other.stat().st_uid, other.stat().st_mode & 0o777) == (os.geteuid(), 0o600)


@pytest.mark.parametrize(("directory", "owner", "mode"), [(0o755, 1234, 0o640), (0o1777, 0, 0o600)])
def test_another_owner_is_kept_except_in_a_sticky_directory(path, directory, owner, mode):
    os.chown(path, 1234, 1234)
    path.parent.chmod(directory)
    with replacing(path, "staged") as file:
        file.write(b"new")
    assert (path.stat().st_uid, path.stat().st_mode & 0o777) == (owner, mode)
