"""Finds what keeps a mount busy: processes, mounts on top of it and copies in other namespaces.

All data comes from /proc and /sys. The mount itself is never accessed, because its process may be
stopped. Without root, only the user's own processes are visible.
"""

import errno
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dfs.system import linux
from dfs.system.vfs.mountinfo import MountEntry, device_of_connection, mounts

LINKS = {
    "cwd": "has its working directory in",
    "root": "has its root directory in",
    "exe": "runs a program from",
}
MAX_PHRASES = 5  # phrases shown in a message


class MountCopy(NamedTuple):
    """Another mount of the same file system. `path` reaches it from this namespace."""

    path: str
    pid: int | None  # a process in its namespace, or None for our own namespace

    def __str__(self) -> str:
        if self.pid is None:
            return self.path
        return f"the mount namespace of process {describe_process(self.pid)}"


def pids() -> list[int]:
    """All processes."""
    return sorted(int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal())


def describe_process(pid: int) -> str:
    """Return the pid and the name of a process, for a message."""
    try:
        return f"{pid} ({Path(f'/proc/{pid}/comm').read_text(errors='replace').strip()})"
    except OSError:
        return str(pid)


def users(mount: MountEntry) -> list[str]:
    """Return a phrase for each thing that makes a mount busy."""
    found = [
        f"{other} is mounted on {other.point}"
        for other in mounts()
        if other.parent == mount.number != other.number
    ]
    found += [f"process {describe_process(p)} {how}" for p, how in using_processes(mount).items()]
    return found + loop_devices(mount)


def loop_devices(mount: MountEntry) -> list[str]:
    """Return a phrase for each loop device whose file is in a mount."""
    found = []
    for device in Path("/sys/block").glob("loop*/loop/backing_file"):
        file = _read(device).removesuffix(b"\n")
        if _within(os.fsdecode(file), mount.point):
            found.append(f"/dev/{device.parts[3]} is a loop device of {os.fsdecode(file)}")
    return found


def using_processes(mount: MountEntry) -> dict[int, str]:
    """Return the processes that use a mount, each with a phrase that says how."""
    ours = namespace_of("self")
    return {
        pid: how
        for pid in pids()
        if pid != os.getpid()  # our own references are inherited from a process that is listed
        and (how := _use(pid, mount, same_ns=namespace_of(pid) == ours))
    }


def namespace_members(pid: int) -> list[int]:
    """Return the processes that share the mount namespace of this one."""
    namespace = namespace_of(pid)
    return [other for other in pids() if namespace and namespace_of(other) == namespace]


def references(pid: int) -> Iterator[Path]:
    """Yield the links in /proc to the directories and the open or mapped files of a process."""
    yield from (Path(f"/proc/{pid}/{name}") for name in LINKS)
    yield from _entries(pid, "fd")
    yield from _entries(pid, "map_files")


def summarize(found: list[str]) -> str:
    """Join the first few phrases into one line."""
    more = len(found) - MAX_PHRASES
    return "; ".join(found[:MAX_PHRASES]) + (f"; and {more} more" if more > 0 else "")


def copies(mount: MountEntry) -> list[MountCopy]:
    """Return the remaining mounts of a file system, at most one for each other namespace."""
    found = [MountCopy(other.point, None) for other in mounts() if _same(other, mount)]
    for _, pid, table in other_namespaces():
        if there := [other for other in table if _same(other, mount)]:
            found.append(MountCopy(f"/proc/{pid}/root{there[-1].point}", pid))
    return found


def other_namespaces() -> Iterator[tuple[str, int, list[MountEntry]]]:
    """Each other mount namespace that has a process: its name, one process, and its mounts."""
    seen = {namespace_of("self")}
    for pid in pids():
        namespace = namespace_of(pid)
        if namespace is None or namespace in seen:
            continue
        try:
            table = mounts(pid)
        except OSError:  # it has ended: another one may be in that namespace
            continue
        seen.add(namespace)
        yield namespace, pid, table


def _same(one: MountEntry, other: MountEntry) -> bool:
    """Whether two mounts show one file system. A device number alone may have been reused."""
    return (one.device, one.kind, one.source) == (other.device, other.kind, other.source)


def fuse_devices(pid: int) -> set[str]:
    """Return the devices of the FUSE mounts that a process serves; empty before Linux 6.18."""
    found = set()
    for info in _entries(pid, "fdinfo"):
        number = re.search(rb"^fuse_connection:\s*(\d+)", _read(info), re.MULTILINE)
        if number and not _has_ended(pid, int(info.name)):
            found.add(device_of_connection(int(number[1])))
    return found


def _has_ended(pid: int, fd: int) -> bool:
    """Whether a process's FUSE connection is known to have ended.

    The process keeps the descriptor while it commits its last writes. The kernel still shows the
    device number there, although it may have given that number to another mount.
    """
    try:
        copy = linux.duplicate_descriptor(pid, fd)
    except OSError as e:
        return e.errno in (errno.ESRCH, errno.EBADF)
    try:
        return linux.is_disconnected(copy)
    finally:
        os.close(copy)


def start_time(pid: int) -> float:
    """Return the start time of a process, in seconds since boot. Raises `OSError`."""
    after_name = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2]
    return int(after_name.split()[19]) / os.sysconf("SC_CLK_TCK")  # field 22 in proc(5)


def is_stopped(pid: int) -> bool:
    """Whether a process was stopped by a signal or a debugger."""
    return _read(Path(f"/proc/{pid}/stat")).rpartition(b")")[2].split()[:1] in ([b"T"], [b"t"])


def _use(pid: int, mount: MountEntry, *, same_ns: bool) -> str | None:
    """Describe how a process uses a mount. Paths are comparable only within our namespace."""
    for name, how in LINKS.items() if same_ns else ():
        if _within(_link(Path(f"/proc/{pid}/{name}")), mount.point):
            return f"{how} it"
    wanted = re.compile(rb"^mnt_id:\s*%d$" % mount.number, re.MULTILINE)
    for info in _entries(pid, "fdinfo"):
        if wanted.search(_read(info)):
            file = _link(Path(f"/proc/{pid}/fd/{info.name}"))
            return f"has {file if _within(file, mount.point) else mount.point + file} open"
    major, minor = map(int, mount.device.split(":"))
    if b" %02x:%02x " % (major, minor) in _read(Path(f"/proc/{pid}/maps")):
        return "has one of its files mapped into memory"
    return None


def _within(path: str, directory: str) -> bool:
    return path == directory or path.startswith(f"{directory.rstrip('/')}/")


def namespace_of(pid: int | str) -> str | None:
    """Return the mount namespace of a process, or None if it has ended."""
    return _link(Path(f"/proc/{pid}/ns/mnt")) or None


def _entries(pid: int, name: str) -> Iterator[Path]:
    try:
        yield from Path(f"/proc/{pid}/{name}").iterdir()
    except OSError:  # it has exited, or belongs to another user
        return


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""


def _link(path: Path) -> str:
    try:
        return str(path.readlink())
    except OSError:
        return ""
