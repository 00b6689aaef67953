"""Finds the containers that the replacement of a dead mount has not repaired.

The replacement repairs paths. Open files, mappings and working directories stay in the dead mount,
and most servers report errors for them and go on. These functions block.
"""

import errno
import os
import time
from collections.abc import Container, Iterable, Sequence
from pathlib import Path

from dfs.disk.sharedfile import replace_file
from dfs.mounts.mount_users import namespace_members, other_namespaces, references
from dfs.mountservice.holders import has_volume
from dfs.mountservice.nesting import covered
from dfs.system import linux
from dfs.system.vfs.mountinfo import MountEntry, mounts

SUFFIX = ".dead"  # of the file with the device numbers of a target's dead mounts
GRACE = 4.0  # seconds in which programs may open their files again
# Seconds in which a new container may still get the dead mount, until kubelet publishes again.
WATCHED = 120.0


class DeadMounts:
    """The dead mounts of one target that containers may still use."""

    def __init__(self, file: Path, target: str) -> None:
        """`file` outlasts the service."""
        self._file = file
        self._target = target

    def _read(self) -> tuple[float, set[str]]:
        """Return the seconds since the last replacement, and the devices."""
        try:
            since, *devices = self._file.read_text().split()
        except FileNotFoundError:
            return 0.0, set()
        return time.monotonic() - float(since), {*devices}

    def add(self, devices: Iterable[str]) -> None:
        """Note that a new mount has just replaced these."""
        if all_devices := self._read()[1].union(devices):
            words = str(time.monotonic()), *sorted(all_devices)
            replace_file(self._file, " ".join(words).encode(), secret=True)

    def users(self, current: str, taken: Container[str]) -> list[int]:
        """Return a process of each container that uses a dead mount.

        `current` is the target's device now. The kernel gives the number of a mount that has ended
        everywhere to the next one, so numbers that other mounts have `taken` do not count.
        Neither do those of another volume, which any program may have mounted.
        """
        age, devices = self._read()
        if age < GRACE:
            return []
        dead = {device for device in devices if device != current and device not in taken}
        own = mounts()
        source = next((mount.source for mount in own if mount.device == current), "")

        def dead_in(table: Sequence[MountEntry]) -> set[str]:
            return dead & {mount.device for mount in table if source in ("", mount.source)}

        return [
            pid
            for _, pid, table in other_namespaces()
            if any(self._shows(device, own, table) for device in dead_in(table))
            or (self._shows(current, own, table) and _has_dead_files(pid, dead))
        ]

    def forget_if_old(self) -> None:
        """End the search, after `users` has found none."""
        age, _ = self._read()
        if age > WATCHED:
            self._file.unlink(missing_ok=True)

    def _shows(self, device: str, own: Sequence[MountEntry], table: Sequence[MountEntry]) -> bool:
        visible = [m for m in table if m.device != device or not covered(m, table)]
        return has_volume(device, self._target, own, visible)


def _has_dead_files(container: int, devices: Container[str]) -> bool:
    return any(uses_dead_mount(pid, devices) for pid in namespace_members(container))


def uses_dead_mount(pid: int, devices: Container[str]) -> bool:
    """Whether a process has a file or directory in a dead mount with one of these numbers."""
    return any(_is_dead(pid, link, devices) for link in references(pid))


def _is_dead(pid: int, link: Path, devices: Container[str]) -> bool:
    try:
        device = linux.cached_device(link)
        # Any other file system may have that number by now. One that is still mounted may hang.
        if device in devices and not _is_visible(device, mounts(pid)):
            os.statvfs(link)
    except OSError as e:  # also if the process has just closed the file
        return e.errno in (errno.ENOTCONN, errno.ECONNABORTED)
    return False


def _is_visible(device: str, table: Sequence[MountEntry]) -> bool:
    return any(mount.device == device and not covered(mount, table) for mount in table)
