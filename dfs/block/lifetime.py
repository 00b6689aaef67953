"""Decides how long an image mount is needed, so that no crash of a front end leaves one behind.

Each image mount has a private directory. The front end locks it before it starts the mount, and
until the stack is complete. From then on, the loop device shows that the mount is in use.
"""

import contextlib
import errno
import fcntl
import mmap
import os
from collections.abc import Iterator
from pathlib import Path

from dfs.block.stack import BlockStack, stack_at, stack_over
from dfs.block.upper import has_stopped
from dfs.mounts.mount_users import other_namespaces
from dfs.mounts.serving import serving
from dfs.system.vfs import loop
from dfs.system.vfs.mountinfo import has_source

MOUNT_POINT = "volume"  # the name of the image mount in its private directory


@contextlib.contextmanager
def _locked(directory: Path, operation: int) -> Iterator[None]:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(fd, operation)
        yield
    finally:
        fcntl.flock(fd, fcntl.LOCK_UN)  # A fork may have copied the descriptor.
        os.close(fd)


@contextlib.contextmanager
def reserved(directory: Path) -> Iterator[Path]:
    """Make a private directory, and yield the point for an image mount that lasts for the block."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with _locked(directory, fcntl.LOCK_EX):
        with contextlib.suppress(FileExistsError):  # `exist_ok` would access a mount.
            (directory / MOUNT_POINT).mkdir()
        yield directory / MOUNT_POINT


def is_reserved(image_mount: Path) -> bool:
    """Whether a front end is still building the stack."""
    try:
        with _locked(image_mount.parent, fcntl.LOCK_SH | fcntl.LOCK_NB):
            return False
    except BlockingIOError:
        return True
    except FileNotFoundError:
        return False


def is_needed(image_mount: Path, image_device: str) -> bool:
    """Whether an image mount has a loop device or will get one. Once false, it stays false.

    The call releases a raw device whose target has been unmounted. That can write to the image, so
    the mount process must call it in a thread.
    """
    if is_reserved(image_mount):  # This comes first, because the lock ends after the attachment.
        return True
    stack = stack_over(image_device)
    if stack is None:
        return False
    release(stack)
    return stack.is_attached()


def has_failed(stack: BlockStack) -> bool:
    """Whether the image mount has ended under the device, or the kernel has stopped the target.

    The device is read only if no process is found, which may also be in another container.
    """
    if any(stack_at(target.point) == stack and has_stopped(target) for target in stack.targets()):
        return True
    image = stack.image_mount()
    if image is not None and serving(Path(image.point)):
        return False
    try:
        with stack.opened(os.O_RDONLY | os.O_DIRECT) as fd, mmap.mmap(-1, mmap.PAGESIZE) as page:
            os.readv(fd, [page])
    except PermissionError:  # Only root can tell.
        return False
    except OSError:
        return True
    return False


def awaits_release(stack: BlockStack) -> bool:
    """Whether a raw device is kept attached, although no target has its node."""
    # The mount process polls this, so the cheap checks come first.
    if stack.loop.setting("autoclear") != 0 or has_source(stack.raw_source) or stack.targets():
        return False
    # A node in a container would come to name the next file that gets the device.
    return all(m.source != stack.raw_source for _, _, table in other_namespaces() for m in table)


def release(stack: BlockStack) -> None:
    """Let the kernel free a raw device after its last user, unless a target still has its node."""
    if not awaits_release(stack):
        return
    try:
        with stack.opened() as fd:
            loop.detach(fd)
    except OSError as e:
        if e.errno != errno.ENXIO:  # Another process was faster.
            raise


def remove_directory(image_mount: Path) -> None:
    """Remove the private directory of an image mount that has been unmounted."""
    for directory in (image_mount, image_mount.parent):
        with contextlib.suppress(FileNotFoundError):
            directory.rmdir()
