"""Who keeps a mount from going: processes, mounts on it, copies of it in other namespaces.

Everything is read from /proc and /sys.  Nothing looks at the mount itself, whose server may be
stopped.  Without root only one's own processes can be looked at.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dfs.system.mountinfo import MountEntry, mounts

LINKS = {
    "cwd": "has its working directory in",
    "root": "has its root directory in",
    "exe": "runs a program from",
}
MOST = 5  # are named


class MountCopy(NamedTuple):
    """A mount of the same file system elsewhere; `path` leads there from here."""

    path: str
    pid: int | None  # one of those who see it, if that is another namespace than ours

    def __str__(self) -> str:
        """For people."""
        if self.pid is None:
            return self.path
        return f"the mount namespace of process {describe_process(self.pid)}"


def pids() -> list[int]:
    """All processes."""
    return sorted(int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdecimal())


def describe_process(pid: int) -> str:
    """A process for people: number and name."""
    try:
        return f"{pid} ({Path(f'/proc/{pid}/comm').read_text(errors='replace').strip()})"
    except OSError:
        return str(pid)


def users(mount: MountEntry) -> list[str]:
    """What makes a mount busy, each as a part of a sentence; empty if nothing is found."""
    found = [
        f"{other} is mounted on {other.point}"
        for other in mounts()
        if other.parent == mount.number != other.number
    ]
    ours = _namespace("self")
    for pid in pids():
        if pid != os.getpid():  # which has no more than what it was started with, by another one
            how = _use(pid, mount, here=_namespace(pid) == ours)
            if how is not None:
                found.append(f"process {describe_process(pid)} {how}")
    for device in Path("/sys/block").glob("loop*/loop/backing_file"):
        file = _read(device).removesuffix(b"\n")
        if _within(os.fsdecode(file), mount.point):
            found.append(f"/dev/{device.parts[3]} is a loop device of {os.fsdecode(file)}")
    return found


def summarize(found: list[str]) -> str:
    """The first of them in one line."""
    more = len(found) - MOST
    return "; ".join(found[:MOST]) + (f"; and {more} more" if more > 0 else "")


def copies(mount: MountEntry) -> list[MountCopy]:
    """Where the file system is mounted still, after it was unmounted from one place.

    One for each other mount namespace that has it and a process.
    """
    found = [MountCopy(other.point, None) for other in mounts() if _same(other, mount)]
    for _, pid, table in other_namespaces():
        if there := [other for other in table if _same(other, mount)]:
            found.append(MountCopy(f"/proc/{pid}/root{there[-1].point}", pid))
    return found


def other_namespaces() -> Iterator[tuple[str, int, list[MountEntry]]]:
    """Each other mount namespace that has a process: its name, one process, and its mounts."""
    seen = {_namespace("self")}
    for pid in pids():
        namespace = _namespace(pid)
        if namespace is None or namespace in seen:
            continue
        try:
            table = mounts(pid)
        except OSError:  # it has ended: another one may be in that namespace
            continue
        seen.add(namespace)
        yield namespace, pid, table


def _same(one: MountEntry, other: MountEntry) -> bool:
    """Whether both show one file system: the number of one that is gone may be another's now."""
    return (one.device, one.kind, one.source) == (other.device, other.kind, other.source)


def fuse_devices(pid: int) -> set[str]:
    """Devices (as in `MountEntry`) of the FUSE mounts that a process serves; empty before Linux 6.18."""
    found = set()
    for info in _entries(pid, "fdinfo"):
        number = re.search(rb"^fuse_connection:\s*(\d+)", _read(info), re.MULTILINE)
        if number:
            found.add(f"0:{int(number[1])}")
    return found


def is_stopped(pid: int) -> bool:
    """Whether a process was stopped by a signal or a debugger."""
    return _read(Path(f"/proc/{pid}/stat")).rpartition(b")")[2].split()[:1] in ([b"T"], [b"t"])


def _use(pid: int, mount: MountEntry, *, here: bool) -> str | None:
    """How a process uses a mount; links are compared by name, which only means it `here`."""
    for name, how in LINKS.items() if here else ():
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


def _namespace(pid: int | str) -> str | None:
    return _link(Path(f"/proc/{pid}/ns/mnt")) or None


def _entries(pid: int, name: str) -> Iterator[Path]:
    try:
        yield from Path(f"/proc/{pid}/{name}").iterdir()
    except OSError:  # it has ended, or is somebody else's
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
