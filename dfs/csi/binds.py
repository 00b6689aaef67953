"""Publishes a staged mount to pods with bind mounts, whose state only the kernel keeps.

These functions block, so callers run them in threads.

The *staged* mount is the FUSE mount that a node's pods share, and a *target* is the path at which
one pod gets it. Mounts can be stacked at a path, and the last of `mounts_at` is the visible one. A
bind mount has the device number of its source. A *fenced* mount has been cut off from its volume,
and its programs must not continue on a new mount (../mountservice/README.md).

The staged mount of a block volume is its ext4 or XFS. That of a raw volume is a mount with the
device node, which is bound onto a target that is a file.
"""

import contextlib
import ctypes
import errno
import os
from pathlib import Path
from typing import NamedTuple

from dfs.block.stack import DEVICE_NODE, is_raw, stack_at, stack_of
from dfs.csi.refusal import Refused
from dfs.errors import InUse, Unreachable
from dfs.mountservice import mountcalls
from dfs.system import linux
from dfs.system.vfs import pathcheck
from dfs.system.vfs.mountinfo import KIND, MountEntry, canonical, mounts, mounts_at

MS_RDONLY, MS_REMOUNT, MS_BIND = 1, 32, 4096
KEPT = 2 | 4 | 8 | 1024 | 2048  # nosuid, nodev, noexec, noatime, nodiratime: as statvfs(3) has them
MNT_DETACH, UMOUNT_NOFOLLOW = 2, 8
SECTOR = 512  # the unit of sizes in sysfs
NOBODY = 65534  # a user who is not squashed, and can therefore use the rights of a group
_being_read: list[Path] = []  # the mounts in which a thread of this process waits for `statvfs`
_being_synced: set[Path] = set()
_libc = ctypes.CDLL(None, use_errno=True)


class MountSpace(NamedTuple):
    """The capacity and usage of a mount, in bytes and inodes.  A device has only a total."""

    total: int
    available: int = 0
    used: int = 0
    inodes: int = 0
    inodes_free: int = 0


def is_of(mount: MountEntry, volume: str) -> bool:
    """Whether a mount shows this volume, or a folder of it."""
    return mount.kind == KIND and mount.source.split(":")[:2] == ["dfs", volume]


def _belongs_to(mount: MountEntry, volume: str) -> bool:
    """Whether the mount at a path that the caller has named for a volume is of that volume.

    A block volume that has lost its image mount has no name, but must still be unpublished.
    """
    if (stack := stack_of(mount)) is None:
        return is_of(mount, volume)
    image_mount = stack.image_mount()
    return image_mount is None or is_of(image_mount, volume)


def at(path: str, volume: str) -> Path | None:
    """Return the canonical path if the volume is mounted on top there, otherwise None."""
    where = canonical(Path(path))
    there = mounts_at(where)
    return where if there and _belongs_to(there[-1], volume) else None


def device_at(path: str, volume: str) -> str:
    """Return the device number of the volume's visible mount at a path, or ""."""
    there = mounts_at(canonical(Path(path)))
    return there[-1].device if there and _belongs_to(there[-1], volume) else ""


def block_targets(staging: str, volume: str) -> list[str]:
    """Return the paths at which pods have the block volume that is staged at a path."""
    where = at(staging, volume)
    stack = None if where is None else stack_at(where)
    if where is None or stack is None:
        return []
    points = (Path(mount.point) for mount in stack.targets())
    # Mount propagation can show the staged mount itself under further paths.
    return [
        str(p) for p in points if not (p.name == where.name and p.parent.samefile(where.parent))
    ]


def bind(
    staged: str, target: str, volume: str, *, read_only: bool, single: bool, fenced: bool = False
) -> None:
    """Bind-mount a staged volume at a target, which is created if necessary.  Idempotent.

    With `single`, the volume must not be published anywhere else.  Returns when the target
    responds.  Raises `Refused`, and then mounts nothing.  `fenced` says that containers may have a
    fenced mount of the volume, so that the new mount must not reach any running container.  That of
    a block volume never does, because the programs would not notice the writes that were lost.
    """
    source = at(staged, volume)
    if source is None:
        raise Refused("FAILED_PRECONDITION", f"volume {volume} is not staged at {staged}")
    mount = mounts_at(source)[-1]
    device = mount.device
    where = canonical(Path(target))
    there = mounts_at(where)
    if there and there[-1].device == device:
        read_only = read_only or bool(_statvfs(source).f_flag & MS_RDONLY)  # binds inherit it
        if bool(_statvfs(where).f_flag & MS_RDONLY) != read_only:
            raise Refused(
                "ALREADY_EXISTS",
                f"the volume is already published at {target} with a different read-only setting",
            )
        return
    if there and not _belongs_to(there[-1], volume):
        raise Refused("ALREADY_EXISTS", f"{target} has {there[-1]} mounted on it")
    others = [m.point for m in mounts() if m.device == device and m.point != str(source)]
    if single and others:
        raise Refused(
            "FAILED_PRECONDITION",
            f"volume {volume} is limited to a single pod and is already published at {others[0]}",
        )
    is_block = mount.kind != KIND
    if is_raw(mount):
        source /= DEVICE_NODE
    if there and (fenced or is_block):
        _exchange(source, where, read_only=read_only)
        _check(where, device)
        return
    if not there:
        _create_target(where, is_file=is_raw(mount))
    # The bind mount of a dead mount stays underneath.  The kernel then propagates the new one to
    # the containers that have the old one and use mount propagation.
    _mount(source, where, MS_BIND)
    try:
        flags = _statvfs(where).f_flag  # also proves that the mount responds
        if read_only:
            _mount(source, where, MS_REMOUNT | MS_BIND | MS_RDONLY | (flags & KEPT))
        _check(where, device)
    except BaseException:
        _unmount(where)
        raise


def _create_target(where: Path, *, is_file: bool) -> None:
    (where.parent if is_file else where).mkdir(mode=0o750, parents=True, exist_ok=True)
    if is_file:
        where.touch(mode=0o600)


def _exchange(source: Path, where: Path, *, read_only: bool) -> None:
    """Replace the bind mounts at a target.  One on top of them would propagate to containers."""
    _statvfs(source)  # proves that the mount responds
    for _ in mounts_at(where)[1:]:
        mountcalls.detach(str(where))
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, old := mountcalls.find(str(where)))
        stack.callback(os.close, place := mountcalls.find(str(source)))
        stack.callback(os.close, new := mountcalls.copy(place))
        if read_only:
            mountcalls.configure(new, propagation=0, options="ro")
        mountcalls.exchange(old, str(where), new)


def _check(where: Path, device: str) -> None:
    if mounts_at(where)[-1].device != device:
        raise Unreachable(f"the mount at {where} was replaced during the call: retry")


def unbind(target: str, volume: str) -> None:
    """Undo `bind` and remove the target.  Idempotent; raises `InUse`."""
    where = canonical(Path(target))
    while there := mounts_at(where):
        if not _belongs_to(there[-1], volume):
            return
        _unmount(where)
    with contextlib.suppress(FileNotFoundError):
        if pathcheck.is_file(where) and not where.stat().st_size:
            where.unlink()
        else:
            where.rmdir()


def sync(target: str, volume: str) -> None:
    """Make the writes to the closed files of a published volume durable.  Raises `OSError`."""
    where = at(target, volume)
    if where is None or "ro" in mounts_at(where)[-1].options.split(","):
        return
    if where in _being_synced:  # Kubelet's retries must not pile up threads in a hard mount.
        raise Unreachable(f"volume {volume} is still committing its writes: see `dfs health`")
    with contextlib.ExitStack() as stack:
        _being_synced.add(where)
        stack.callback(_being_synced.discard, where)
        if stack_at(where):
            _sync_block(where)
            return
        stack.callback(os.close, path := os.open(where, os.O_PATH))
        try:
            root = os.open(".", os.O_RDONLY, dir_fd=path)
        except PermissionError:  # with root-squash; the change affects only this thread
            owner = os.fstat(path)
            # Each inner call returns the previous ID, which the callback restores.
            stack.callback(_libc.setfsgid, _libc.setfsgid(owner.st_gid))
            stack.callback(_libc.setfsuid, _libc.setfsuid(owner.st_uid or NOBODY))
            root = os.open(".", os.O_RDONLY, dir_fd=path)
        stack.callback(os.close, root)
        os.fsync(root)


def _sync_block(where: Path) -> None:
    file = os.open(where, os.O_RDONLY)
    try:
        if is_raw(mounts_at(where)[-1]):
            os.fsync(file)
        else:
            linux.syncfs(file)
    finally:
        os.close(file)


def space(where: Path) -> MountSpace:
    """Return the capacity and usage of a mount."""
    if (stack := stack_at(where)) and is_raw(mounts_at(where)[-1]):
        return MountSpace(total=int((stack.loop.sysfs / "size").read_text()) * SECTOR)
    found = _statvfs(where)
    block = found.f_frsize
    return MountSpace(
        found.f_blocks * block,
        found.f_bavail * block,
        (found.f_blocks - found.f_bfree) * block,
        found.f_files,
        found.f_ffree,
    )


def _statvfs(where: Path) -> os.statvfs_result:
    _being_read.append(where)
    try:
        return os.statvfs(where)
    finally:
        _being_read.remove(where)


def _mount(source: Path, where: Path, flags: int) -> None:
    if _libc.mount(os.fsencode(source), os.fsencode(where), None, ctypes.c_ulong(flags), None):
        raise _failed("mount", where)


def _unmount(where: Path) -> None:
    # During an outage, the driver's own thread would keep a hard mount busy for ever.
    flags = UMOUNT_NOFOLLOW | (MNT_DETACH if where in _being_read else 0)
    if _libc.umount2(os.fsencode(where), flags):
        if ctypes.get_errno() == errno.EBUSY:
            raise InUse(f"{where} is still in use by programs")
        raise _failed("unmount", where)


def _failed(what: str, where: Path) -> OSError:
    number = ctypes.get_errno()
    return OSError(number, f"cannot {what}: {os.strerror(number)}", str(where))
