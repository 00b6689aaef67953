"""The system calls that copy mounts and attach them elsewhere (Linux 5.12 and later).

Every function raises `OSError`.  The caller closes the descriptors that it gets.
"""

import ctypes
import errno
import os
from struct import pack

# These numbers are the same on all architectures.
_OPEN_TREE, _MOVE_MOUNT, _OPENAT2, _MOUNT_SETATTR = 428, 429, 437, 442
_AT_FDCWD, _AT_EMPTY_PATH, _AT_RECURSIVE = -100, 0x1000, 0x8000
_OPEN_TREE_CLONE = 1
_MOVE_EMPTY_PATHS, _MOVE_BENEATH = 0x4 | 0x40, 0x200
_NO_SYMLINKS = 0x4
_CLONE_NEWNS = 0x20000
_MNT_DETACH, _UMOUNT_NOFOLLOW = 2, 8
_ATTRIBUTES = {"ro": 1, "nosuid": 2, "nodev": 4, "noexec": 8}  # MOUNT_ATTR_*

SAME_MOUNT, CACHED = 0x1, 0x20  # RESOLVE_NO_XDEV, RESOLVE_CACHED
PRIVATE, SLAVE = 1 << 18, 1 << 19  # MS_*

_libc = ctypes.CDLL(None, use_errno=True)


def _checked(result: int, what: str) -> int:
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error), what)
    return result


def find(path: str, below: int | None = None, resolve: int = 0) -> int:
    """An O_PATH descriptor of a path; with `below`, the path starts at that descriptor.

    Symbolic links are refused, because containers control the contents of their volumes.
    """
    if below is not None and path == "/":
        return below
    start, name = (_AT_FDCWD, path) if below is None else (below, path.lstrip("/"))
    how = pack("3Q", os.O_PATH | os.O_CLOEXEC, 0, resolve | _NO_SYMLINKS)
    size = ctypes.c_size_t(len(how))
    return _checked(_libc.syscall(_OPENAT2, start, os.fsencode(name), how, size), path)


def copy(place: int, *, recursive: bool = False) -> int:
    """A bind mount of a place in the current namespace, which is not attached anywhere yet."""
    flags = _OPEN_TREE_CLONE | os.O_CLOEXEC | _AT_EMPTY_PATH | _AT_RECURSIVE * recursive
    return _checked(_libc.syscall(_OPEN_TREE, place, b"", flags), "open_tree")


def configure(mount: int, propagation: int, options: str = "", *, recursive: bool = False) -> None:
    """Set a mount's propagation, and add the restrictions among `options` (as in mountinfo)."""
    attributes = sum(_ATTRIBUTES.get(option, 0) for option in options.split(","))
    asked = pack("4Q", attributes, 0, propagation, 0)
    flags = _AT_EMPTY_PATH | _AT_RECURSIVE * recursive
    size = ctypes.c_size_t(len(asked))
    _checked(_libc.syscall(_MOUNT_SETATTR, mount, b"", flags, asked, size), "mount_setattr")


def attach(mount: int, place: int, flags: int = 0) -> None:
    """Attach a copy at a place."""
    flags |= _MOVE_EMPTY_PATHS
    _checked(_libc.syscall(_MOVE_MOUNT, mount, b"", place, b"", flags), "move_mount")


def exchange(old: int, point: str, new: int) -> None:
    """Put the copy `new` in place of the mount `old` at `point`.

    From Linux 6.5 on, the directory under the mount is never visible.  Mounting on top of the old
    mount would not do: that propagates to its copies in containers, and hides their nested mounts.
    """
    try:
        attach(new, old, _MOVE_BENEATH)
    except OSError as e:
        if e.errno != errno.EINVAL:
            raise
        detach(point)
        place = find(point)
        try:
            attach(new, place)
        finally:
            os.close(place)
    else:
        detach(point)


def detach(point: str) -> None:
    """Unmount the visible mount at a path, even if it is in use."""
    _checked(_libc.umount2(os.fsencode(point), _MNT_DETACH | _UMOUNT_NOFOLLOW), point)


def enter(namespace: int) -> None:
    """Change to the mount namespace of a descriptor."""
    _checked(_libc.setns(namespace, _CLONE_NEWNS), "setns")


def isolate() -> None:
    """Change to a copy of the current mount namespace, from which nothing propagates."""
    _checked(_libc.unshare(_CLONE_NEWNS), "unshare")
    configure(find("/"), SLAVE, recursive=True)
