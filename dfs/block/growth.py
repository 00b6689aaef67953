"""Grows the image, the loop device and the file system of a block volume to the volume's size.

Each step compares a layer with the one below it, so any later call finishes an interrupted growth.
The image is durable before the file system uses it. The kernel journals an online growth. resize2fs
does not, so it works on a copy that shares the image's chunks, and that replaces it atomically.
"""

import contextlib
import fcntl
import logging
import os
import subprocess
import time
from pathlib import Path
from struct import Struct
from typing import NamedTuple

from dfs.block.formatting import find_program
from dfs.block.stack import BlockStack, is_raw, stack_over
from dfs.block.upper import opened_upper
from dfs.errors import Busy, DfsError, NotFound
from dfs.system import linux
from dfs.system.vfs import loop, pathcheck
from dfs.volume.block import EXT4, MAX_SIZE, XFS, image_size

log = logging.getLogger(__name__)

GROWING_IMAGE = "image.growing"  # the copy for resize2fs
SIZE_TIMEOUT, SIZE_POLL = 10.0, 0.1  # seconds for a new size to reach the image mount
_CAP_SYS_RESOURCE = 24
_FSCK_UNCORRECTED = 4  # the lowest exit status of a failure
_EXT4_RESIZE, _XFS_GEOMETRY, _XFS_GROW = 0x40086610, 0x80705864, 0x4010586E
_EXT4_BLOCKS = Struct("=Q")
_EXT4_SUPERBLOCK = Struct("<1028xI12xII4xI300xI")  # the fields that `_ext4_shape` names
_EXT4_GROUP_TABLES = 16 << 20  # at most; ext4 omits a last group that cannot hold its own tables
_XFS_SHAPE = Struct("=I24xIQ72x")  # the block size, the share of inodes, the number of blocks
_XFS_NEW_SHAPE = Struct("=QI4x")  # the number of blocks, the share of inodes


class GrowthRefused(DfsError):
    """The kernel does not grow the mounted file system, so the next mount does."""


class _Ext4Shape(NamedTuple):
    """An imported image may have other sizes than dfs would choose."""

    block_size: int
    size: int  # bytes
    has_partial_group: bool


def grow(image: Path, at_least: int = 0) -> int:
    """Grow a mounted block volume unless it is read-only, and return the size of its image.

    Raises `Busy` if the volume's size stays below `at_least`, `GrowthRefused`, or `DfsError`.
    """
    try:
        with image.open("r+b", buffering=0) as opened:
            file = opened.fileno()
            stack = stack_over(linux.cached_device(f"/proc/self/fd/{file}"))
            if stack is None:
                raise NotFound(f"{image} has no loop device: mount the volume first")
            _wait_for_size(file, image_size(at_least))
            fcntl.flock(file, fcntl.LOCK_EX)  # A slower call must not truncate to an older size.
            _grow_stack(stack, file)
            return os.fstat(file).st_size
    except OSError as e:
        raise DfsError(f"growing the block volume in {image.parent} failed: {e}") from e


def _volume_size(file: int) -> int:
    usage = os.statvfs(file)  # An image mount shows the quota as its size.
    return min(image_size(usage.f_blocks * usage.f_frsize), MAX_SIZE)


def _wait_for_size(file: int, size: int) -> None:
    deadline = time.monotonic() + SIZE_TIMEOUT
    while _volume_size(file) < size:
        if time.monotonic() > deadline:
            raise Busy(f"the block volume does not have {size} bytes yet: set its size, and retry")
        time.sleep(SIZE_POLL)


def _grow_stack(stack: BlockStack, file: int) -> None:
    with stack.opened() as device, opened_upper(stack) as upper:
        if upper is None and not any(map(is_raw, stack.targets())):
            return
        size = max(_volume_size(file), os.fstat(file).st_size)
        if os.lseek(device, 0, os.SEEK_END) < size:
            os.ftruncate(file, size)
            os.fsync(file)
            loop.update_capacity(device)
        if upper is None:
            return
        if upper.fs_type == XFS:
            _grow_xfs(upper.directory, size)
        elif upper.fs_type == EXT4 and _can_ext4_grow(device, size):
            _grow_ext4(upper.directory, size // _ext4_shape(device).block_size)


def _grow_xfs(directory: int, size: int) -> None:
    shape = fcntl.ioctl(directory, _XFS_GEOMETRY, bytes(_XFS_SHAPE.size))
    block_size, inode_share, blocks = _XFS_SHAPE.unpack(shape)
    if blocks < size // block_size:
        fcntl.ioctl(directory, _XFS_GROW, _XFS_NEW_SHAPE.pack(size // block_size, inode_share))


def _grow_ext4(directory: int, blocks: int) -> None:
    try:
        fcntl.ioctl(directory, _EXT4_RESIZE, _EXT4_BLOCKS.pack(blocks))
    except PermissionError as e:
        raise GrowthRefused(
            "the kernel refuses to grow the mounted ext4, because this process lacks"
            " CAP_SYS_RESOURCE or the file system has errors: it grows at the next mount"
        ) from e


def _ext4_shape(file: int) -> _Ext4Shape:
    head = os.pread(file, _EXT4_SUPERBLOCK.size, 0).ljust(_EXT4_SUPERBLOCK.size, b"\0")
    low, first_block, shift, group_blocks, high = _EXT4_SUPERBLOCK.unpack(head)
    block_size = 1024 << min(shift, 6)  # The superblock may be damaged.
    blocks = high << 32 | low
    has_partial_group = (blocks - first_block) % max(group_blocks, 1) != 0
    return _Ext4Shape(block_size, blocks * block_size, has_partial_group)


def _can_ext4_grow(file: int, size: int) -> bool:
    shape = _ext4_shape(file)
    unusable = 0 if shape.has_partial_group else _EXT4_GROUP_TABLES
    return 0 < shape.size < size - unusable


def grow_before_mounting(image: Path, fs_type: str) -> None:
    """Grow the file system of an unattached image, if the kernel would refuse that later.

    A failure is logged, and leaves the image as it was.
    """
    if fs_type != EXT4:
        return
    copy = image.with_name(GROWING_IMAGE)
    try:
        if not pathcheck.exists(image):
            return
        copy.unlink(missing_ok=True)
        if not linux.has_capability(_CAP_SYS_RESOURCE):
            _grow_copy(image, copy)
    except (OSError, DfsError) as e:
        log.warning("the block volume keeps its old size: %s", e)


def _grow_copy(image: Path, copy: Path) -> None:
    with contextlib.ExitStack() as held:
        old = held.enter_context(image.open("rb", buffering=0)).fileno()
        size = max(_volume_size(old), os.fstat(old).st_size)
        if not _can_ext4_grow(old, size):
            return
        new = os.open(copy, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        held.callback(os.close, new)
        held.callback(copy.unlink, missing_ok=True)
        linux.copy_file(old, new)
        os.ftruncate(new, size)
        _run_on_copy(new, "e2fsck", "-p", fails_from=_FSCK_UNCORRECTED)
        _run_on_copy(new, "resize2fs", "-f")
        # The full check comes last, because it fails without a free inode for lost+found.
        _run_on_copy(new, "e2fsck", "-fp", fails_from=_FSCK_UNCORRECTED)
        os.fsync(new)
        copy.rename(image)
        root = os.open(image.parent, os.O_RDONLY | os.O_DIRECTORY)
        held.callback(os.close, root)
        os.fsync(root)


def _run_on_copy(file: int, name: str, options: str, *, fails_from: int = 1) -> None:
    # If this process is killed, the program must not find the copy of a later attempt by its name.
    done = subprocess.run(  # noqa: S603 - programs of the system, named by our own code
        [find_program(name, EXT4), options, f"/proc/self/fd/{file}"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        pass_fds=[file],
        check=False,
    )
    if not 0 <= done.returncode < fails_from:
        output = " ".join(done.stdout.decode(errors="replace").split())
        raise DfsError(f"{name} failed with status {done.returncode}: {output}")
