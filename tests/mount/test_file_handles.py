"""File handles, as NFS servers use them: name_to_handle_at(2) and open_by_handle_at(2)."""

import errno
import os

import pytest

from tests.mount.differential import create, errno_of, handle_of, opened_by_handle

pytestmark = [pytest.mark.mount, pytest.mark.full, pytest.mark.both_transports]


def read(mountpoint, handle):
    with opened_by_handle(mountpoint, handle) as fd:
        return os.read(fd, 100)


def test_handles_survive_a_remount_and_stay_inside_a_subdirectory_mount(sides):
    first = sides.mount("handles")
    (first / "in" / "a" / "b").mkdir(parents=True)
    for name in ("in/a/b/file", "outside", "linked", "deleted"):
        create(first / name, name.encode())
    os.link(first / "linked", first / "in" / "link")
    names = ("in/a/b/file", "in/a/b", "outside", "linked", "deleted")
    file, directory, outside, linked, deleted = (handle_of(first / name) for name in names)
    (first / "deleted").unlink()
    (first / "in" / "a").rename(first / "in" / "moved")
    sides.umount("handles")

    whole = sides.mount("handles", "--root-squash")
    assert read(whole, file) == b"in/a/b/file"
    assert read(whole, outside) == b"outside"
    assert errno_of(read, whole, deleted) == errno.ESTALE
    with opened_by_handle(whole, directory) as fd:
        assert os.readlink(f"/proc/self/fd/{fd}") == str(whole / "in" / "moved" / "b")
        assert os.listdir(fd) == ["file"]

    part = sides.cluster.mount("handles:/in", sides.base / "handles-part")
    try:
        assert errno_of(read, part, outside) == errno.ESTALE
        assert read(part, linked) == b"linked"
        with opened_by_handle(part, file, os.O_WRONLY | os.O_APPEND) as fd:
            os.write(fd, b"+")
        assert read(whole, file) == b"in/a/b/file+"
        with opened_by_handle(part, directory) as fd:
            assert os.readlink(f"/proc/self/fd/{fd}") == str(part / "moved" / "b")
    finally:
        sides.cluster.dfs("umount", part)
        sides.cluster.mounts.remove(part)
