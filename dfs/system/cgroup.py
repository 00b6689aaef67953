"""The memory and CPU limits that control groups (version 1 or 2) impose on this process."""

import contextlib
import math
import os
from pathlib import Path, PurePosixPath

from dfs.system.vfs import mountinfo, pathcheck

_LIMIT_FILES = ("memory.limit_in_bytes", "memory.max", "memory.high")
_RESERVE = 256 << 20  # bytes that are never spare; kubelet evicts pods when 100 MiB are left
_QUOTA_FILES = (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us"))  # a quota, then its period
_V1_MARKERS = {"memory": "memory.limit_in_bytes", "cpu": "cpu.cfs_quota_us"}


def machine_memory() -> int:
    """Return the machine's physical memory in bytes."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def usable_cores(proc: Path = Path("/proc/self")) -> int:
    """Return how many cores this process can keep busy, given its affinity and its CPU quota."""
    cores = len(os.sched_getaffinity(0))
    try:
        membership = os.fsdecode((proc / "cgroup").read_bytes())
        mounts = mountinfo.parse((proc / "mountinfo").read_bytes())
    except OSError:  # the kernel has no cgroups, or a sandbox hides them
        return cores
    for directory in locate_cgroup("cpu", membership, mounts):
        for names in _QUOTA_FILES:
            with contextlib.suppress(OSError):  # no quota that we see
                quota, period = b" ".join((directory / n).read_bytes() for n in names).split()
                if quota.isdigit():  # "max" and "-1" mean no quota.
                    cores = min(cores, math.ceil(int(quota) / int(period)))
    return cores


class MemoryCgroup:
    """The memory cgroup of this process, which may be moved or resized at any time."""

    def __init__(self, proc: Path = Path("/proc/self")) -> None:
        self._proc = proc
        self._membership = b""
        self._directories: list[Path] = []

    def directories(self) -> list[Path]:
        """Return the cgroup's directory and its visible ancestors, innermost first."""
        try:
            membership = (self._proc / "cgroup").read_bytes()
        except FileNotFoundError:  # the kernel has no cgroups
            return []
        if membership != self._membership:
            mounts = mountinfo.parse((self._proc / "mountinfo").read_bytes())
            self._directories = locate_cgroup("memory", os.fsdecode(membership), mounts)
            self._membership = membership
        return self._directories

    def limit(self) -> int | None:
        """Return the lowest limit in bytes, or None if none is below the machine's memory."""
        return min(filter(None, map(limit_of, self.directories())), default=None)

    def usage(self) -> tuple[int, int] | None:
        """Return the bytes that the cgroup's processes hold and its limit, or None without one."""
        if (limit := self.limit()) is None:
            return None
        stat = _counters(self.directories()[0] / "memory.stat")
        names = ("total_rss", "total_shmem") if "total_rss" in stat else ("anon", "shmem")
        return sum(stat.get(name, 0) for name in names), limit

    def spare(self) -> int:
        """Return the bytes that are free around this cgroup, less a reserve; may be negative.

        A limit reserves nothing: other programs use the same machine, and the same ancestors, such
        as the cgroup of all pods.  An ancestor that repeats our limit, as a pod does, is ignored.
        So are counters that a sandbox hides.
        """
        try:
            # Each pool is (size, free) in bytes. /proc/meminfo counts in KiB.
            machine = _counters(self._proc.parent / "meminfo")
            pools = [(machine["MemTotal:"] << 10, machine["MemAvailable:"] << 10)]
        except OSError, KeyError:
            pools = [(machine_memory(), machine_memory())]
        limits = [(directory, limit_of(directory)) for directory in self.directories()]
        for directory, limit in limits:
            if limit and limit != limits[0][1]:
                with contextlib.suppress(OSError):
                    pools.append((limit, limit - _unreclaimable(directory)))
        return min(free - min(size // 8, _RESERVE) for size, free in pools)


def is_version_1(directory: Path) -> bool:
    """Whether a memory cgroup is one of version 1."""
    return pathcheck.exists(directory / _V1_MARKERS["memory"])


def members(directory: Path) -> set[int]:
    """Return the processes of a cgroup and of its descendants."""
    found: set[int] = set()
    for cgroup, _, _ in os.walk(directory):
        with contextlib.suppress(OSError):  # it has just been removed
            found.update(map(int, Path(cgroup, "cgroup.procs").read_text().split()))
    return found


def inherited_limit(directory: Path) -> int | None:
    """Like `limit_of`, but with all ancestors, even hidden ones. Only version 1 reveals this."""
    with contextlib.suppress(FileNotFoundError, KeyError):  # a sandbox hides the counter
        if is_version_1(directory):
            limit = _counters(directory / "memory.stat")["hierarchical_memory_limit"]
            return limit if limit < machine_memory() else None
    return None


def limit_of(directory: Path) -> int | None:
    """Return a cgroup's own limit in bytes, or None if it has none below the machine's memory."""
    lowest = machine = machine_memory()
    for name in _LIMIT_FILES:
        with contextlib.suppress(FileNotFoundError, PermissionError):  # none that we see
            text = (directory / name).read_bytes().strip()
            lowest = min(lowest, int(text)) if text.isdigit() else lowest
    return lowest if lowest < machine else None


def _unreclaimable(directory: Path) -> int:
    """Return the bytes that a cgroup and its descendants use, apart from the kernel's caches."""
    stat = _counters(directory / "memory.stat")
    is_v1 = "total_active_file" in stat
    usage, prefix = ("memory.usage_in_bytes", "total_") if is_v1 else ("memory.current", "")
    caches = ("active_file", "inactive_file", "slab_reclaimable")
    return int((directory / usage).read_text()) - sum(stat.get(prefix + c, 0) for c in caches)


def _counters(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value, *_ in map(str.split, path.read_text().splitlines())}


def locate_on_host(controller: str, proc: Path = Path("/proc")) -> list[Path]:
    """Like `locate_cgroup` for this process, but as process 1 sees it. Raises `OSError`.

    Under version 1, a container's own mounts hide its ancestors. If it has the host's PID
    namespace, the result includes them.
    """
    mounts = [
        mount._replace(point=f"{proc}/1/root{mount.point}")
        for mount in mountinfo.parse((proc / "1/mountinfo").read_bytes())
    ]
    return locate_cgroup(controller, os.fsdecode((proc / "self/cgroup").read_bytes()), mounts)


def locate_cgroup(
    controller: str, membership: str, mounts: list[mountinfo.MountEntry]
) -> list[Path]:
    """Return the directories of a cgroup and its visible ancestors, innermost first."""
    # `membership` is the text of /proc/PID/cgroup, with lines of the form ID:CONTROLLERS:PATH. The
    # line for version 2 names no controller.
    lines = (line.split(":", 2) for line in membership.split("\n") if line)
    paths = {name: path for _, names, path in lines for name in names.split(",")}
    kind, path = (
        ("cgroup", paths[controller]) if controller in paths else ("cgroup2", paths.get(""))
    )
    for mount in reversed(mounts):  # a later mount hides an earlier one
        top = Path(mount.point)
        if mount.kind != kind or path is None:
            continue
        if kind == "cgroup" and not os.access(top / _V1_MARKERS[controller], os.R_OK):
            continue  # the hierarchy of another controller
        if own := _below(top, PurePosixPath(mount.root), PurePosixPath(path)):
            return [own, *(parent for parent in own.parents if parent.is_relative_to(top))]
    return []


def _below(top: Path, root: PurePosixPath, path: PurePosixPath) -> Path | None:
    """Find the cgroup `path` in a mount at `top` that shows the cgroup `root`."""
    if path.is_relative_to(root):
        return top / path.relative_to(root)
    if set(root.parts[1:]) != {".."}:
        return None
    # The host's tree, seen from a cgroup namespace: the kernel reveals our depth, but no names.
    for namespace in top.glob("/".join("*" * len(root.parts[1:]))):
        own = namespace / path.relative_to("/")
        with contextlib.suppress(OSError):  # a file, or a cgroup that has just been removed
            if str(os.getpid()) in (own / "cgroup.procs").read_text().split():
                return own
    return None
