"""Finds the layers of a mounted block volume in the kernel's tables, without accessing any of them.

An image mount is identified by its `image_device`, the major:minor of its FUSE file system. A loop
device carries that number in its size limit, which is too large to limit anything. The usual ways
to find the file of a loop device do not work here. Its path in sysfs becomes `/image` once the
container that attached it has ended, and LOOP_GET_STATUS waits for the mount process. The kernel
does not reuse the number while the loop device exists, even if the image mount is dead.
"""

import contextlib
import errno
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dfs.system.vfs.loop import LoopDevice, attached_devices
from dfs.system.vfs.mountinfo import (
    KIND,
    MountEntry,
    device_of_connection,
    fuse_connection,
    has_block_device,
    mounts,
    mounts_at,
)

DEVICE_NODE = "device"  # the only file in the target of a raw volume
OVERLAY_ROOT = "/node"  # the directory that such a target shows, if it is an overlay
_MARK = 0x6466_7300 << 32  # "dfs"
_NUMBERS = 1 << 32
_RAW_SOURCE = re.compile(r"dfs-block:(loop\d+):(\d+:\d+)")


def size_limit_for(image_device: str) -> int:
    """Return the size limit that marks a loop device as that of an image mount."""
    return _MARK + fuse_connection(image_device)


def barrier_size_limit_for(image_device: str) -> int:
    """Return the size limit that marks the device of an image mount's sync barrier."""
    return size_limit_for(image_device) + _NUMBERS


class BlockStack(NamedTuple):
    """A loop device over an image mount. The methods see the caller's mount namespace."""

    loop: LoopDevice
    image_device: str

    @property
    def raw_source(self) -> str:
        """The source of the mount that holds the device node of a raw volume."""
        return f"dfs-block:{self.loop.name}:{self.image_device}"

    def is_attached(self) -> bool:
        """Whether the loop device still belongs to the image mount."""
        return _stack_on(self.loop) == self

    def image_mount(self) -> MountEntry | None:
        """Return the image mount, or None if it has been unmounted, as after a fence."""
        found = (m for m in mounts() if m.device == self.image_device and m.kind == KIND)
        return next(found, None) if self.is_attached() else None

    def targets(self, pid: int | str = "self") -> list[MountEntry]:
        """Return the mounts of the upper file system or the device node, including bind mounts."""
        return self.targets_in(mounts(pid))

    def targets_in(self, table: list[MountEntry]) -> list[MountEntry]:
        """Like `targets`, for a mount table that the caller has read."""
        number = self.loop.number() if self.is_attached() else None
        return [m for m in table if m.device == number or m.source == self.raw_source]

    @contextlib.contextmanager
    def opened(self, flags: int = os.O_RDONLY) -> Iterator[int]:
        """Open the loop device. Raises `OSError`, with ENXIO if it has left this stack."""
        with self.loop.opened(flags) as fd:
            if not self.is_attached():
                raise OSError(errno.ENXIO, os.strerror(errno.ENXIO), self.loop.path)
            yield fd


def _stack_on(loop: LoopDevice) -> BlockStack | None:
    connection = (loop.setting("sizelimit") or 0) - _MARK
    if not 0 <= connection < _NUMBERS:
        return None
    return BlockStack(loop, device_of_connection(connection))


def stacks() -> list[BlockStack]:
    """Return all stacks of the machine, including those of other containers."""
    return [stack for stack in map(_stack_on, attached_devices()) if stack is not None]


def stack_over(image_device: str) -> BlockStack | None:
    """Return the stack of an image mount, if that has a loop device."""
    return next((stack for stack in stacks() if stack.image_device == image_device), None)


def is_raw(target: MountEntry) -> bool:
    """Whether the target of a stack holds a device node instead of the image's file system."""
    return target.kind in ("overlay", "tmpfs")


def stack_of(target: MountEntry) -> BlockStack | None:
    """Return the stack under a mount, or None if the mount is not of a block volume."""
    if is_raw(target) and (found := _RAW_SOURCE.fullmatch(target.source)):
        name, image_device = found.groups()
        return BlockStack(LoopDevice(name), image_device)
    if not has_block_device(target.device):
        return None
    return _stack_on(LoopDevice(Path("/sys/dev/block", target.device).resolve().name))


def served_path(path: Path) -> Path:
    """Return the point of the dfs mount behind a canonical path, which may be a stack's target."""
    stack = stack_at(path)
    image = stack and stack.image_mount()
    return Path(image.point) if image else path


def stack_at(path: str | os.PathLike[str]) -> BlockStack | None:
    """Return the stack under the visible mount at a canonical path, if it has one."""
    mounted = mounts_at(path)
    return stack_of(mounted[-1]) if mounted else None
