"""Finds the containers that have a mount as a volume.

Other mount namespaces have the mount too, without using it.  systemd's services and `unshare` copy
the machine's mount table.  A backup or monitoring agent binds a directory above the mount point, at
any path.  In all of these, the mount covers the same directory as on the machine.  A volume covers
a directory of its container instead.
"""

import re
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import NamedTuple

from dfs.mounts.mount_users import other_namespaces
from dfs.mounts.serving import devices_served_elsewhere
from dfs.system.vfs.mountinfo import KIND, MountEntry, mounts

# A copy that gets no propagation keeps these bind mounts after the machine has removed them.
_KUBELET_BIND = re.compile(r"/pods/[^/]+/(volumes|volume-subpaths)/")


class CoveredDirectory(NamedTuple):
    """The directory under a mount point, which has this name in every namespace."""

    device: str
    path: str  # from the root of that file system


def covered_directory(point: str, table: Sequence[MountEntry]) -> CoveredDirectory:
    """Return what a mount point covers, or would cover, in a namespace with this mount table."""
    path = PurePosixPath(point)
    above = [mount for mount in table if PurePosixPath(mount.point) in path.parents]
    if not above:  # A process in a chroot does not see the mount that it is on.
        return CoveredDirectory("", point)
    parent = max(reversed(above), key=lambda mount: len(mount.point))
    return CoveredDirectory(parent.device, str(parent.root / path.relative_to(parent.point)))


def has_volume(
    device: str, target: str, own: Sequence[MountEntry], other: Sequence[MountEntry]
) -> bool:
    """Whether the mount table `other` has a target's mount as a volume; `own` is the machine's."""
    points = [mount.point for mount in other if mount.kind == KIND and mount.device == device]
    if not points:
        return False
    machine_points = (target, *(mount.point for mount in own if mount.device == device))
    on_machine = {covered_directory(point, own) for point in machine_points}
    covered = {covered_directory(point, other) for point in points if point not in machine_points}
    return any(not _KUBELET_BIND.search(each.path) for each in covered - on_machine)


def containers_with(device: str, target: str) -> list[int]:
    """Return a process of each container that has a target's mount, even a dead one."""
    own = mounts()
    found = [pid for _, pid, table in other_namespaces() if has_volume(device, target, own, table)]
    is_reused = bool(found) and device in devices_served_elsewhere(target)
    return [] if is_reused else found
