"""Gives the files of a block volume to a pod's `fsGroup`.

Kubelet leaves `fsGroup` to a driver that has the capability VOLUME_MOUNT_GROUP, but ext4 and XFS
cannot show another group than the stored one.  The driver therefore does what kubelet does for
`fsGroupChangePolicy: OnRootMismatch`.  The root changes last, so an interrupted pass is repeated.
"""

import contextlib
import fcntl
import logging
import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path

from dfs.errors import Busy

log = logging.getLogger(__name__)

FILE_BITS = 0o660
DIRECTORY_BITS = 0o770 | stat.S_ISGID
_GET_FLAGS, _IMMUTABLE, _APPEND_ONLY = 0x80086601, 0x10, 0x20  # see ioctl_iflags(2)
_being_changed: set[Path] = set()


def apply(root: Path, group: int) -> None:
    """Let a group read and write all files, unless it already has the root.  This call blocks.

    Raises `OSError`, and `Busy` while an earlier call, which kubelet has given up on, is at work.
    """
    if root in _being_changed:
        raise Busy(f"the files at {root} are still being given to the pod's fsGroup")
    _being_changed.add(root)
    try:
        found = root.stat()
        if found.st_gid != group or found.st_mode & DIRECTORY_BITS != DIRECTORY_BITS:
            _change_tree(root, group)
    finally:
        _being_changed.remove(root)


def _change_tree(root: Path, group: int) -> None:
    """Change each directory after its entries.

    Another pod may replace any name by a symbolic link meanwhile, which would lead to the node's
    own files.  Each name is therefore resolved once, in its open parent, and never followed.
    """
    # The open files from the root down to the current one, each with its remaining entries.
    branch: list[tuple[int, Iterator[str]]] = []

    def descend(name: str | Path, parent: int | None) -> None:
        file = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)
        branch.append((file, _entries(file)))

    try:
        descend(root, None)
        while branch:
            file, entries = branch[-1]
            if (entry := next(entries, None)) is not None:
                with contextlib.suppress(FileNotFoundError):  # A running pod has deleted it.
                    descend(entry, file)
            else:
                _change(file, group)
                branch.pop()
                os.close(file)
    finally:
        for file, _ in branch:
            os.close(file)


def _entries(file: int) -> Iterator[str]:
    if stat.S_ISDIR(os.fstat(file).st_mode):
        yield from (entry.name for entry in _path_of(file).iterdir())


def _change(file: int, group: int) -> None:
    mode = os.fstat(file).st_mode
    if stat.S_ISLNK(mode):
        return
    bits = DIRECTORY_BITS if stat.S_ISDIR(mode) else FILE_BITS
    try:
        os.chown(_path_of(file), -1, group)
        _path_of(file).chmod(stat.S_IMODE(mode) | bits)
    except OSError as e:
        e.filename = str(_path_of(file).readlink())
        if not (isinstance(e, PermissionError) and _is_protected(file)):
            raise
        log.warning("%s keeps its group, because it is immutable or append-only", e.filename)


def _is_protected(file: int) -> bool:
    """Whether `chattr` forbids all changes of a file's attributes."""
    if stat.S_IFMT(os.fstat(file).st_mode) not in (stat.S_IFREG, stat.S_IFDIR):
        return False
    opened = os.open(_path_of(file), os.O_RDONLY | os.O_NONBLOCK)
    try:
        flags = int.from_bytes(fcntl.ioctl(opened, _GET_FLAGS, bytes(8))[:4], sys.byteorder)
    finally:
        os.close(opened)
    return bool(flags & (_IMMUTABLE | _APPEND_ONLY))


def _path_of(file: int) -> Path:
    return Path(f"/proc/self/fd/{file}")
