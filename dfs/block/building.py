"""Builds the stack of a block volume on its image mount.

A new volume has the empty file `/unformatted` instead of an image. The first writable mount formats
`/image.new`, renames it, and deletes that marker.
"""

import contextlib
import errno
import fcntl
import logging
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dfs.block import growth, holding
from dfs.block.device_queue import shorten_queue
from dfs.block.filesystems import FILE_SYSTEMS, LOOP_FLAGS, SECTOR_SIZE
from dfs.block.formatting import check_file_system, make_file_system
from dfs.block.node_mount import new_node_mount
from dfs.block.stack import DEVICE_NODE, BlockStack, size_limit_for, stack_over
from dfs.errors import ConfigError, Corrupt, DfsError, InUse, NotFound
from dfs.system import linux
from dfs.system.vfs import loop
from dfs.system.vfs.loop import OpenLoop
from dfs.system.vfs.mountinfo import KIND, mounts_at
from dfs.volume.block import EXT4, IMAGE, NEW_IMAGE, RAW, UNFORMATTED, check_size, image_size

log = logging.getLogger(__name__)

_DAMAGE = (errno.EINVAL, errno.EUCLEAN, errno.EBADMSG, errno.EIO)  # as mount(2) reports it


class BlockVolumeSpec(NamedTuple):
    """What a front end has looked up about a volume."""

    name: str
    fs_type: str
    quota_bytes: int


class TargetOptions(NamedTuple):
    """The mount options that apply to the target instead of the image mount."""

    read_only: bool = False
    noexec: bool = False
    noatime: bool = False
    dev: bool = False
    suid: bool = False
    device: bool = False  # provide the device node, even if the image has a file system

    def flags(self) -> int:
        """Return the flags for mount(2)."""
        wanted = {
            os.ST_RDONLY: self.read_only,
            os.ST_NOEXEC: self.noexec,
            os.ST_NOATIME: self.noatime,
            os.ST_NODEV: not self.dev,
            os.ST_NOSUID: not self.suid,
        }
        return sum(flag for flag, is_set in wanted.items() if is_set)


def check_machine() -> None:
    """Raise `ConfigError` unless this process can attach loop devices."""
    if os.geteuid():
        raise ConfigError(
            "only root can mount a block volume, because it needs a loop device: mount it as root"
        )
    try:
        with loop.opened_control():
            pass
    except OSError as e:
        raise ConfigError(
            f"block volumes need loop devices, but {loop.CONTROL} cannot be opened ({e.strerror}):"
            " run `modprobe loop`, or make the container privileged"
        ) from e


@contextlib.contextmanager
def locked_target(target: Path) -> Iterator[None]:
    """Take the lock of `dfs.fuse.mountpoint`, because the kernel would stack two mounts."""
    _check_unmounted(target)
    directory = os.open(target, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ConfigError(f"another process is mounting on {target}: see `lslocks`") from None
        except OSError as e:  # Not every file system can lock a directory.
            log.warning("mount point %s cannot be locked: %s", target, e.strerror)
        _check_unmounted(target)
        yield
    finally:
        os.close(directory)


def _check_unmounted(target: Path) -> None:
    if mounted := mounts_at(target):
        raise ConfigError(f"{target} has {mounted[-1]} mounted on it already: unmount that first")


def build(
    volume: BlockVolumeSpec, image_mount: Path, target: Path, options: TargetOptions
) -> BlockStack:
    """Mount the image on the directory `target`, after making it if the volume has none.

    The caller has `reserved` the image mount. The call waits out an outage of the cluster. If it
    raises `DfsError` or is killed, the kernel frees the loop device.
    """
    try:
        with contextlib.ExitStack() as held:
            root = os.open(image_mount, os.O_RDONLY | os.O_DIRECTORY)
            held.callback(os.close, root)
            image_device = _unused_image_device(image_mount, root)
            if not (options.read_only or options.device):
                growth.grow_before_mounting(image_mount / IMAGE, volume.fs_type)
            device = held.enter_context(_attached_image(volume, root, image_device, options))
            stack = BlockStack(device.device, image_device)
            if _wants_node(volume, options):
                _mount_node(stack, device, target, os.fstat(root), writable=not options.read_only)
            else:
                _mount_file_system(volume, device, target, options)
            if not options.read_only:
                _grow(volume, image_mount)
            return stack
    except OSError as e:
        raise DfsError(f"mounting block volume {volume.name} on {target} failed: {e}") from e


def _grow(volume: BlockVolumeSpec, image_mount: Path) -> None:
    try:
        growth.grow(image_mount / IMAGE)
    except DfsError as e:
        log.warning("block volume %s keeps its old size: %s", volume.name, e)


def _wants_node(volume: BlockVolumeSpec, options: TargetOptions) -> bool:
    return options.device or volume.fs_type == RAW


def _unused_image_device(image_mount: Path, root: int) -> str:
    """Check that `root` is the volume. The bare mount point would look like an empty one."""
    device = linux.cached_device(f"/proc/self/fd/{root}")
    if not any(m.kind == KIND and m.device == device for m in mounts_at(image_mount)):
        raise DfsError(f"the image mount on {image_mount} has ended: see its log")
    if stack := stack_over(device):
        raise InUse(f"{stack.loop.path} still uses the image in {image_mount}: stop its users")
    return device


@contextlib.contextmanager
def _attached_image(
    volume: BlockVolumeSpec, root: int, image_device: str, options: TargetOptions
) -> Iterator[OpenLoop]:
    """Yield the loop device of the image. Only a file that this call creates is ever formatted."""
    try:
        file = os.open(IMAGE, os.O_RDWR | os.O_NOFOLLOW, dir_fd=root)
        is_new = False
    except FileNotFoundError:
        file = _create_image(volume, root, options)
        is_new = True
    # A read-only file system needs a writable device, on which it replays its journal.
    protection = loop.READ_ONLY if options.read_only and _wants_node(volume, options) else 0
    try:
        if is_new:
            os.ftruncate(file, image_size(volume.quota_bytes))
        with loop.attach(
            file,
            flags=LOOP_FLAGS | protection,
            block_size=SECTOR_SIZE,
            size_limit=size_limit_for(image_device),
        ) as device:
            shorten_queue(device.device)
            if is_new:
                if volume.fs_type != RAW:
                    make_file_system(device, volume.fs_type, os.fstat(root))
                os.fsync(device.fd)
                os.rename(NEW_IMAGE, IMAGE, src_dir_fd=root, dst_dir_fd=root)
            # The mount that has renamed the image may have died at this point.
            if not options.read_only and UNFORMATTED in os.listdir(root):
                os.unlink(UNFORMATTED, dir_fd=root)
                os.fsync(root)
            yield device
    finally:
        os.close(file)


def _create_image(volume: BlockVolumeSpec, root: int, options: TargetOptions) -> int:
    if set(os.listdir(root)) - {NEW_IMAGE} != {UNFORMATTED}:
        raise Corrupt(
            f"block volume {volume.name} has no image but is not new, so it is not formatted: roll"
            f" it back, or restore a backup; `dfs find {volume.name}:/` lists what is left"
        )
    if options.read_only:
        raise NotFound(
            f"this state of block volume {volume.name} is empty, because the volume had never been"
            " mounted for writing"
        )
    check_size(volume.fs_type, volume.quota_bytes)
    with contextlib.suppress(FileNotFoundError):
        os.unlink(NEW_IMAGE, dir_fd=root)  # mkfs relies on a file of zeros.
    return os.open(NEW_IMAGE, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=root)


def _mount_file_system(
    volume: BlockVolumeSpec, device: OpenLoop, target: Path, options: TargetOptions
) -> None:
    data = ",".join(FILE_SYSTEMS[volume.fs_type].options)
    try:
        if not options.read_only:
            check_file_system(device, volume.fs_type)
        linux.mount(device.device.path, target, volume.fs_type, options.flags(), data)
    except Corrupt as e:
        raise _damaged(volume, str(e)) from e
    except OSError as e:
        if e.errno == errno.ENODEV:
            raise ConfigError(
                f"this kernel lacks {volume.fs_type}: run `modprobe {volume.fs_type}`"
            ) from e
        if e.errno in _DAMAGE:
            raise _damaged(volume, f"{e.strerror}; `dmesg` has the details") from e
        raise
    if volume.fs_type == EXT4 and not options.read_only:
        _remove_empty_lost_and_found(target)


def _remove_empty_lost_and_found(target: Path) -> None:
    """Each full check makes this directory, as in an offline growth, and initdb would refuse it."""
    try:
        (target / "lost+found").rmdir()
    except OSError as e:
        if e.errno != errno.ENOENT:
            log.info("%s stays: %s", e.filename, e.strerror)


def _damaged(volume: BlockVolumeSpec, cause: str) -> Corrupt:
    return Corrupt(
        f"the file system of block volume {volume.name} is damaged or unreadable: check `dfs"
        f" health`, take a snapshot, and run `dfs mount --device {volume.name} DIR` and"
        f" `{FILE_SYSTEMS[volume.fs_type].repair} DIR/{DEVICE_NODE}`; the cause: {cause}"
    )


def _mount_node(
    stack: BlockStack, device: OpenLoop, target: Path, owner: os.stat_result, *, writable: bool
) -> None:
    """Mount a directory with the node, which thus is in the mount table and ends at a reboot.

    The mount appears complete, and only after the kernel can no longer give the device to another
    file. If this process dies in between, the image mount releases the device.
    """
    directory = new_node_mount(stack, writable=writable)
    try:
        os.chmod(".", 0o755, dir_fd=directory)  # noqa: S103 - the node has its own mode
        os.mknod(DEVICE_NODE, stat.S_IFBLK | 0o600, os.fstat(device.fd).st_rdev, dir_fd=directory)
        os.chown(DEVICE_NODE, owner.st_uid, owner.st_gid, dir_fd=directory)
        holding.hold(stack, directory)
        linux.attach_mount(directory, target)
    except OSError:
        loop.detach(device.fd)
        raise
    finally:
        os.close(directory)
