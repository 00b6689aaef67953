"""Opens the *upper* file system of a stack, which is the one on its loop device.

A descriptor of the target makes an unmount fail with EBUSY, and the mount process opens one at
times that no user can foresee. `opened_upper` therefore holds a shared lock on the loop device, and
a front end unmounts under the exclusive lock of `kept_closed`.
"""

import contextlib
import errno
import fcntl
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from dfs.block.stack import BlockStack, is_raw
from dfs.mounts.mount_users import other_namespaces
from dfs.system.vfs.loop import device_id
from dfs.system.vfs.mountinfo import MountEntry, superblock_options
from dfs.volume.block import EXT4, XFS

LOCK_POLL = 0.02  # seconds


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
def _device_of(stack: BlockStack) -> Iterator[int | None]:
    """Yield a descriptor of the loop device, or None if the stack has ended."""
    with contextlib.ExitStack() as held:
        try:
            device = held.enter_context(stack.opened())
        except OSError as e:
            if e.errno != errno.ENXIO:
                raise
            device = None
        yield device


@contextlib.contextmanager
def opened_upper(stack: BlockStack) -> Iterator[UpperFileSystem | None]:
    """Yield the file system, or None without a writable mount."""
    for target in filter(_is_writable, _mounts_of(stack)):
        with _device_of(stack) as device:
            if device is None:
                break
            fcntl.flock(device, fcntl.LOCK_SH)
            try:
                directory = os.open(target.point, os.O_RDONLY | os.O_DIRECTORY)
            except FileNotFoundError, NotADirectoryError:  # It is gone, or the mount of one file.
                continue
            try:
                # After an unmount, the path leads to a file system of the host or another volume.
                if os.fstat(directory).st_dev == device_id(target.device):
                    yield UpperFileSystem(directory, target.kind)
                    return
            finally:
                os.close(directory)
    yield None


@contextlib.contextmanager
def kept_closed(stack: BlockStack, gives_up: Callable[[], bool]) -> Iterator[None]:
    """Wait until no process is in `opened_upper`, and keep all of them out for the block.

    If `gives_up` returns true during the wait, the block runs without the lock.
    """
    with _device_of(stack) as device:
        while device is not None and not _try_lock(device) and not gives_up():
            time.sleep(LOCK_POLL)
        yield


def _try_lock(device: int) -> bool:
    try:
        fcntl.flock(device, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
