"""Finds the processes that serve a mount point, and their fences."""

import contextlib
import os
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from dfs.mounts.fence_note import MountFence, read_fence
from dfs.mounts.mount_users import fuse_devices, namespace_of, pids, start_time
from dfs.system.command_line import command_line
from dfs.system.vfs.mountinfo import KIND, MountEntry, mounts, mounts_at


def mount_point(pid: int) -> str | None:
    """The mount point of a mount process of ours, from its command line; None for any other."""
    arguments = command_line(pid)
    for i in range(len(arguments) - 2):
        if arguments[i : i + 2] == [b"-m", b"fuse"]:
            return os.fsdecode(arguments[-1])
    return None


def serving(path: Path) -> list[int]:
    """Return the mount processes for a canonical path, including those of detached mounts."""
    return [pid for pid in pids() if mount_point(pid) == str(path)]


def mount_servers(mount: MountEntry) -> list[int]:
    """Return the process that serves a mount, or all candidates if the kernel does not say.

    There are several candidates if an earlier mount at the same path was detached while in use.
    """
    devices = {pid: fuse_devices(pid) for pid in pids() if mount_point(pid) is not None}
    if found := [pid for pid, served in devices.items() if mount.device in served]:
        return found
    fences = fenced_processes(Path(mount.point))
    replaced = {pid for pid, fence in fences.items() if fence.device != mount.device}
    unknown = [pid for pid, served in devices.items() if not served and pid not in replaced]
    return [pid for pid in unknown if mount_point(pid) == mount.point]


def visible_server(path: Path) -> int | None:
    """Return the process of the visible mount at a canonical path.

    Of several candidates, that is the youngest, because the others had to be detached first.
    Without a visible mount, the candidates serve detached mounts or those of other namespaces.
    """
    if mounted := mounts_at(path):
        candidates = set(mount_servers(mounted[-1]))
    else:
        candidates = set(serving(path)) - fenced_processes(path).keys()
    started: dict[int, float] = {}
    for pid in candidates:
        with contextlib.suppress(OSError):  # The process has ended.
            started[pid] = start_time(pid)
    return max(started, key=started.__getitem__, default=None)


def devices_served_elsewhere(point: str) -> set[str]:
    """Return the devices of the mounts that processes serve at other points, in any namespace.

    The kernel gives the number of a mount that has ended to the next one, which any user or
    container may make. These numbers therefore no longer stand for earlier mounts at `point`.
    """
    return devices_served_by(pid for pid in pids() if mount_point(pid) not in (None, point))


def devices_served_by(processes: Iterable[int]) -> set[str]:
    """Return the devices at the mount points of these processes, each in its own namespace."""
    servers = defaultdict[str | None, dict[int, str]](dict)  # namespace -> pid -> mount point
    for pid in processes:
        served = mount_point(pid)
        if served is not None:
            servers[namespace_of(pid)][pid] = served
    devices: set[str] = set()
    for points in servers.values():
        for pid in points:
            try:
                visible = {mount.point: mount.device for mount in mounts(pid)}
            except OSError:  # The process has ended, and another one has the same table.
                continue
            devices.update(visible[served] for served in points.values() if served in visible)
            break
    return devices


def servers_of(supervisor: int) -> list[int]:
    """Return the mount process of a supervisor, if one is running."""
    found = []
    with contextlib.suppress(OSError):
        for child in Path(f"/proc/{supervisor}/task/{supervisor}/children").read_text().split():
            name, _, rest = Path(f"/proc/{child}/stat").read_text().rpartition(")")
            if name.endswith("(dfs-serves") and rest.split()[0] != "Z":
                found.append(int(child))
    return found


def fenced_processes(path: Path) -> dict[int, MountFence]:
    """Return those of `serving` whose mounts are fenced, even if they have been replaced."""
    fences = {pid: read_fence([pid, *servers_of(pid)]) for pid in serving(path)}
    return {pid: fence for pid, fence in fences.items() if fence is not None}


def fence_at(path: Path) -> MountFence | None:
    """Return the fence of the visible mount at a canonical path, if it has one."""
    mounted = mounts_at(path)
    if not mounted or mounted[-1].kind != KIND:
        return None
    fences = fenced_processes(path).values()
    return next((fence for fence in fences if fence.device == mounted[-1].device), None)
