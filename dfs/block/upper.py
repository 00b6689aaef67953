"""Opens the *upper* file system of a stack, which is the one on its loop device."""

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dfs.block.stack import BlockStack, is_raw
from dfs.mounts.mount_users import other_namespaces
from dfs.system.vfs.loop import device_id
from dfs.system.vfs.mountinfo import MountEntry, superblock_options
from dfs.volume.block import EXT4, XFS


class UpperFileSystem(NamedTuple):
    """A descriptor for the ioctls of a file system, and its type."""

    directory: int
    fs_type: str


def _is_writable(target: MountEntry) -> bool:
    return "rw" in target.options.split(",")


def has_stopped(target: MountEntry) -> bool:
    """Whether the kernel has stopped a file system after an error. This waits for no I/O."""
    if target.kind == XFS:
        try:
            os.lstat(target.point)
        except OSError as e:
            return e.errno == errno.EIO
    if target.kind != EXT4 or not _is_writable(target):
        return False
    options = superblock_options(target)
    if "emergency_ro" in options or "shutdown" in options:
        return True
    # Older kernels only make it read-only, as a user can.
    errors = Path("/sys/fs/ext4", Path(target.source).name, "errors_count")
    return "ro" in options and int(errors.read_text()) > 0


def _mounts_of(stack: BlockStack) -> Iterator[MountEntry]:
    """Yield the mounts of the upper file system, with points that this process can open."""
    own = stack.targets()
    yield from (target for target in own if not is_raw(target))
    if any(map(is_raw, own)):
        return
    # After an unmount on the host, a container may still write.
    number = stack.loop.number()
    for _, pid, table in other_namespaces():
        for target in table:
            if target.device == number:
                yield target._replace(point=f"/proc/{pid}/root{target.point}")


@contextlib.contextmanager
def opened_upper(stack: BlockStack) -> Iterator[UpperFileSystem | None]:
    """Yield the file system, or None without a writable mount."""
    for target in filter(_is_writable, _mounts_of(stack)):
        try:
            directory = os.open(target.point, os.O_RDONLY | os.O_DIRECTORY)
        except (FileNotFoundError, NotADirectoryError):  # It is gone, or the mount of one file.
            continue
        try:
            # After an unmount, the path leads to a file system of the host, or of another volume.
            if os.fstat(directory).st_dev == device_id(target.device) and stack.is_attached():
                yield UpperFileSystem(directory, target.kind)
                return
        finally:
            os.close(directory)
    yield None
