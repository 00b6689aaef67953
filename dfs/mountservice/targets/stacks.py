"""The targets that have a block volume (`dfs.block`). `../machine.py` defines the terms.

The image mount is beside its target, so it propagates to the same mount namespaces and outlasts the
service's container. A stack has *failed* when its image mount has ended. Its file system has then
lost writes, so it counts as a fenced mount for as long as anything uses it.

Containers keep a failed stack after it has left the target, when no table of the kernel connects
the two any more. The service therefore records each stack in an empty file.

The image mount of the target `DIR/NAME` is in `DIR/.NAME.dfs-block`, which only root can enter. The
health probe asks the image mount, so a frozen file system counts as healthy.
"""

import logging
import os
import stat
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from dfs.admin.mounting.mount_points import try_to_protect
from dfs.admin.mounting.mounts import check_mount_point
from dfs.admin.mounting.unmount import detach_failed_stack, end_image_mount, sync_command, unmount
from dfs.block import lifetime
from dfs.block.building import BlockVolumeSpec, TargetOptions, check_machine
from dfs.block.freezing import thaw
from dfs.block.stack import DEVICE_NODE, BlockStack, is_raw, stack_at, stack_of
from dfs.errors import ConfigError, DfsError, InUse
from dfs.mounts import client_note, fence_note
from dfs.mounts.eviction_note import read_eviction
from dfs.mountservice.holders import containers_with_stack, describe_holders, refuse_evicted
from dfs.mountservice.targets.files import EVICTED, STACKS, TargetFiles
from dfs.mountservice.targets.stack_builder import build_in_child
from dfs.system import linux
from dfs.system.vfs import pathcheck
from dfs.system.vfs.loop import LoopDevice
from dfs.system.vfs.mountinfo import mounts_at

log = logging.getLogger(__name__)

RETIRED = "retired-stacks"  # the directory for the records of stacks that no target needs
FAILED = "the process or the file system of the block volume has ended; unsynced writes are lost"


class StackRecord(NamedTuple):
    """A stack that the service has built. The fields make up the name of its file."""

    loop: str
    attachment: str  # see `_attachment`
    image_device: str
    device: str  # of the target, as in the mount table

    @property
    def name(self) -> str:
        """The name of the file."""
        return "-".join(self)

    @property
    def stack(self) -> BlockStack:
        """The stack, which is meaningful only while it `exists`."""
        return BlockStack(LoopDevice(self.loop), self.image_device)

    def exists(self) -> bool:
        """Whether the loop device has stayed attached."""
        return _attachment(self.loop) == self.attachment


def _attachment(loop: str) -> str:
    """Identify one use of a loop device, or return "" if it is free.

    The next stack of any volume is likely to get all the device numbers of one that has ended. This
    directory is made for each attachment, and sysfs does not reuse its inode number.
    """
    try:
        return str(Path("/sys/block", loop, "loop").stat().st_ino)
    except FileNotFoundError:
        return ""


def _read_records(directory: Path) -> list[StackRecord]:
    try:
        return [StackRecord(*file.name.split("-")) for file in directory.iterdir()]
    except FileNotFoundError:
        return []


def release_retired_stacks(files: TargetFiles) -> None:
    """Free the raw devices whose node was still in a copy of the mount table at their end."""
    directory = files.directory / RETIRED
    for record in _read_records(directory):
        if record.exists():
            lifetime.release(record.stack)
        else:
            (directory / record.name).unlink(missing_ok=True)


class BlockTarget:
    """The stacks of one target. The caller of a method that changes them has the target's lock."""

    def __init__(self, files: TargetFiles, target: str) -> None:
        self._files = files
        self._target = target
        self._path = Path(target)
        self._records = files.path(target, STACKS)
        self.image_mount = (
            self._path.parent / f".{self._path.name}.dfs-block" / lifetime.MOUNT_POINT
        )

    def _existing(self) -> list[StackRecord]:
        return [record for record in _read_records(self._records) if record.exists()]

    def _is_current(self, stack: BlockStack) -> bool:
        # Each listing asks this for all targets, so reading the mount table would be too slow.
        try:
            return linux.cached_device(str(self.image_mount)) == stack.image_device
        except OSError:
            return any(mount.device == stack.image_device for mount in mounts_at(self.image_mount))

    def _eviction(self) -> str:
        return read_eviction(self._files.path(self._target, EVICTED))

    def _failed(self) -> list[StackRecord]:
        is_evicted = bool(self._eviction())
        return [r for r in self._existing() if is_evicted or not self._is_current(r.stack)]

    def fences(self) -> dict[str, str]:
        """Return the reasons of the failed stacks by the device number of their mounts."""
        return {record.device: self._eviction() or FAILED for record in self._failed()}

    def fence_reason(self) -> str:
        """Return why only a request may give the target a new stack, or ""."""
        records = self._existing()
        have_all_failed = records and not any(self._is_current(r.stack) for r in records)
        return self._eviction() or (FAILED if have_all_failed else "")

    def holders(self) -> list[int]:
        """Return a process of each container that has a failed stack."""
        return self._containers_with(self._failed())

    def containers(self) -> list[int]:
        """Return a process of each container that has any stack of the target."""
        return self._containers_with(self._existing())

    def _containers_with(self, records: list[StackRecord]) -> list[int]:
        return [pid for r in records for pid in containers_with_stack(r.stack, self._target)]

    def is_mounted(self) -> bool:
        """Whether the target has one of its stacks, even a failed one."""
        return any(record.stack == stack_at(self._path) for record in self._existing())

    def adopt(self) -> bool:
        """Record the stack at the target, and return whether there is a complete one."""
        for mount in mounts_at(self._path)[-1:]:
            stack = stack_of(mount)
            if stack is None or not self._is_current(stack):
                return False
            attachment = _attachment(stack.loop.name)
            if not (attachment and stack.is_attached()):
                return False
            record = StackRecord(stack.loop.name, attachment, stack.image_device, mount.device)
            (self._records / record.name).touch()
            return not is_raw(mount) or pathcheck.exists(self._path / DEVICE_NODE)
        return False

    def start(
        self, volume: BlockVolumeSpec, options: TargetOptions, start_image_mount: Callable[[], int]
    ) -> int:
        """Build a new stack, and return the pid of its image mount. Raises `DfsError`."""
        check_machine()
        self._records.mkdir(mode=0o700, exist_ok=True)
        self._prepare_client(volume)
        self._clear()
        if not mounts_at(self._path):
            self._path.mkdir(parents=True, exist_ok=True)
        check_mount_point(self._path)
        try_to_protect(self._path)
        with lifetime.reserved(self.image_mount.parent):
            _check_private(self.image_mount.parent)
            try:
                pid = start_image_mount()
                self._forget_fence()
                for mount in mounts_at(self.image_mount):
                    self._files.note_device(self._target, mount.device)
                build_in_child(volume, self.image_mount, self._path, options)
            except BaseException:
                self._clear()
                raise
        self.adopt()
        return pid

    def _prepare_client(self, volume: BlockVolumeSpec) -> None:
        """Decide whether the next image mount is a new client; raises `Forbidden` or `InUse`.

        While containers have a failed stack, it remains the old client. The cluster then refuses it
        if the volume has moved to another machine since.
        """
        if not (holders := self.containers()):
            if self.fence_reason():
                self._files.path(self._target, client_note.SUFFIX).unlink(missing_ok=True)
        elif reason := self._eviction():
            refuse_evicted(volume.name, self._target, holders, reason)
        elif users := sorted(set(holders) - set(self.holders())):
            raise InUse(
                f"{volume.name} was unmounted from {self._target}, but containers still use it:"
                f" stop them ({describe_holders(users)})"
            )

    def _forget_fence(self) -> None:
        self._files.path(self._target, EVICTED).unlink(missing_ok=True)
        for note in self._files.path(self._target, fence_note.SUFFIX).glob("*"):
            note.unlink(missing_ok=True)

    def _clear(self) -> None:
        end_image_mount(self.image_mount)
        detach_failed_stack(self._path)
        self.remove_unused()

    def remove_dead_image_mount(self) -> None:
        """Mark the stack as failed, by ending what is left of its image mount."""
        end_image_mount(self.image_mount)
        self.remove_unused()

    def remove_unused(self) -> None:
        """Unmount and forget the failed stacks that no container or bind mount has."""
        failed = self._failed()
        for record in failed:
            thaw(record.stack)  # A program that waits for a frozen file system cannot be killed.
        unused = [record for record in failed if not self._containers_with([record])]
        for record in unused:
            if stack_at(self._path) == record.stack:
                try:
                    self._unmount(lazy=False)
                except InUse as e:
                    log.debug("a program outside containers has the failed stack: %s", e)
            # Kubelet binds only the first raw device of a pod. A restarted container has a node
            # for a later one, which no mount shows, and which must not come to mean another volume.
            if unused == failed and not record.stack.targets():
                self._retire(record)
        for record in _read_records(self._records):
            if not record.exists():
                self._retire(record)

    def _retire(self, record: StackRecord) -> None:
        retired = self._files.directory / RETIRED
        retired.mkdir(mode=0o700, exist_ok=True)
        (self._records / record.name).rename(retired / record.name)

    def end(self, *, lazy: bool) -> None:
        """See `LocalMountBackend.end`."""
        if self.adopt() and not lazy:
            self._write_out()
        try:
            if self.is_mounted():
                self._unmount(lazy=False)
            else:  # The node of a raw volume outlasts a `losetup --detach`.
                detach_failed_stack(self._path)
        except InUse:
            if not lazy:
                raise
            self._unmount(lazy=True)
        finally:
            # A copy of the mount table would keep the stack, and with it the exclusive session.
            if not (lazy or mounts_at(self._path)):
                end_image_mount(self.image_mount)

    def _write_out(self) -> None:
        """Sync the target, however long an outage or a lack of space lasts.

        An unmount gives up after a while, and has then lost what the kernel had cached.
        """
        done = subprocess.run(  # noqa: S603 - a process, since it may hang in the kernel
            sync_command(mounts_at(self._path)[-1], self._target),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=False,
        )
        if done.returncode:  # The stack has failed, so waiting would save nothing.
            log.warning("%s", done.stderr.decode(errors="replace").strip())

    def _unmount(self, *, lazy: bool) -> None:
        stack = stack_at(self._path)
        had_failed = self._eviction() or (stack is not None and lifetime.has_failed(stack))
        try:
            unmount(self._path, lazy=lazy)
        except DfsError as e:
            if not had_failed or mounts_at(self._path):
                raise
            log.warning("%s", e)  # The loss is old, and must not hold up the container.

    def forget(self) -> None:
        """Retire all stacks of a target that is detached."""
        for record in _read_records(self._records):
            self._retire(record)
        self._records.rmdir()

    def remove_directory(self) -> None:
        """Remove what a reboot has left beside the target, whose parent kubelet removes."""
        if os.path.lexists(self.image_mount.parent) and not mounts_at(self.image_mount):
            lifetime.remove_directory(self.image_mount)


def _check_private(directory: Path) -> None:
    """The parent of a target may belong to a user, who must not reach the image."""
    found = directory.lstat()
    if found.st_uid or not stat.S_ISDIR(found.st_mode) or found.st_mode & 0o077:
        raise ConfigError(f"{directory} is not a private directory of root: remove it")
