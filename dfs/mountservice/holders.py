"""Finds the containers that have a mount as a volume.

Other mount namespaces have the mount too, without using it.  systemd's services and `unshare` copy
the machine's mount table.  A backup or monitoring agent binds a directory above the mount point, at
any path.  In all of these, the mount covers the same directory as on the machine.  A volume covers
a directory of its container instead.
"""

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple, NoReturn

from dfs.block.stack import BlockStack
from dfs.errors import Forbidden
from dfs.mounts.mount_users import describe_process, other_namespaces, summarize
from dfs.mounts.serving import devices_served_elsewhere
from dfs.system.vfs.mountinfo import KIND, MountEntry, mounts

# A copy that gets no propagation keeps these bind mounts after the machine has removed them.
_KUBELET_BIND = re.compile(r"/pods/[^/]+/(volumes|volume-subpaths)/|/volumeDevices/")
# A container gets a raw device as a node of its own. Only these bind mounts name its pod.
_DEVICE_BIND = re.compile(r"/volumeDevices/.+/([0-9a-f-]{36})$")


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
    return _is_any_a_volume(points, other, machine_points, own)


def _is_any_a_volume(
    points: Sequence[str],
    other: Sequence[MountEntry],
    machine_points: Sequence[str],
    own: Sequence[MountEntry],
) -> bool:
    on_machine = {covered_directory(point, own) for point in machine_points}
    covered = {covered_directory(point, other) for point in points if point not in machine_points}
    return any(not _KUBELET_BIND.search(each.path) for each in covered - on_machine)


def containers_with(device: str, target: str) -> list[int]:
    """Return a process of each container that has a target's mount, even a dead one."""
    own = mounts()
    found = [pid for _, pid, table in other_namespaces() if has_volume(device, target, own, table)]
    is_reused = bool(found) and device in devices_served_elsewhere(target)
    return [] if is_reused else found


def containers_with_stack(stack: BlockStack, *targets: str) -> list[int]:
    """Return a process of each container that has a block volume, even a failed one.

    `targets` are the paths from which the machine may have unmounted the stack already.
    """
    own = mounts()
    machine_points = [*targets, *(mount.point for mount in stack.targets_in(own))]
    pods = {uid for point in machine_points for uid in _DEVICE_BIND.findall(point)}
    found = []
    for _, pid, table in other_namespaces():
        points = [mount.point for mount in stack.targets_in(table)]
        is_mounted = points and _is_any_a_volume(points, table, machine_points, own)
        if is_mounted or any(_is_in_pod(pid, uid) for uid in pods):
            found.append(pid)
    return found


def _is_in_pod(pid: int, uid: str) -> bool:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # It has ended.
        cgroups = Path(f"/proc/{pid}/cgroup").read_text(errors="replace")
        return f"pod{uid}" in cgroups.replace("_", "-")  # as kubelet's systemd driver writes it
    return False


def describe_holders(holders: Sequence[int]) -> str:
    """Name the first few of these processes, for a message."""
    return summarize([f"process {describe_process(pid)}" for pid in holders])


def refuse_evicted(volume: str, target: str, holders: Sequence[int], reason: str) -> NoReturn:
    """Raise `Forbidden` for a request to replace an evicted mount that containers still have."""
    raise Forbidden(
        f"the mount of {volume} on {target} is fenced: stop all containers that use it on this"
        f" machine ({describe_holders(holders)}), and then start them again; {reason}"
    )
