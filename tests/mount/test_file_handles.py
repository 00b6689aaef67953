"""File handles, as NFS servers use them: name_to_handle_at(2) and open_by_handle_at(2)."""

import contextlib
import ctypes
import errno
import os
import struct

import pytest

from tests.mount.differential import AT_FDCWD, call, create, errno_of

pytestmark = [pytest.mark.mount, pytest.mark.full, pytest.mark.both_transports]


def handle_of(path):
    handle = ctypes.create_string_buffer(struct.pack("I", 128), 140)
    call("name_to_handle_at", AT_FDCWD, str(path), handle, ctypes.byref(ctypes.c_int()), 0)
    return handle


@contextlib.contextmanager
def opened(mountpoint, handle, flags=os.O_RDONLY):
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, top := os.open(mountpoint, os.O_RDONLY))
        stack.callback(os.close, fd := call("open_by_handle_at", top, handle, flags))
        yield fd


def read(mountpoint, handle):
    with opened(mountpoint, handle) as fd:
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
    with opened(whole, directory) as fd:
        assert os.readlink(f"/proc/self/fd/{fd}") == str(whole / "in" / "moved" / "b")
        assert os.listdir(fd) == ["file"]

    part = sides.cluster.mount("handles:/in", sides.base / "handles-part")
    try:
        assert errno_of(read, part, outside) == errno.ESTALE
        assert read(part, linked) == b"linked"
        with opened(part, file, os.O_WRONLY | os.O_APPEND) as fd:
            os.write(fd, b"+")
        assert read(whole, file) == b"in/a/b/file+"
        with opened(part, directory) as fd:
            assert os.readlink(f"/proc/self/fd/{fd}") == str(part / "moved" / "b")
    finally:
        sides.cluster.dfs("umount", part)
        sides.cluster.mounts.remove(part)
