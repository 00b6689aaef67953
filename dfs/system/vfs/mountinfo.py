"""A reader for the mount table in /proc/PID/mountinfo.

The file is parsed as bytes, because only spaces, tabs, newlines and backslashes are escaped. The
functions never access a mount point, because a stopped FUSE server would block the caller.
"""

import os
import re
from pathlib import Path
from typing import NamedTuple

KIND = "fuse.dfs"  # what the kernel calls our mounts
BLOCK_KIND = "fuseblk.dfs"  # and those with a sync barrier, which this module reports as `KIND`
MINOR_BITS = 20  # of a device number inside the kernel
LINKS = 40  # symbolic links that are followed, as in the kernel
_ESCAPED = re.compile(rb"\\([0-7]{3})")  # space, tab, newline and backslash in names


class MountEntry(NamedTuple):
    """One line of the mount table."""

    device: str  # major:minor
    point: str
    kind: str  # fuse.dfs, ext4 ...
    source: str  # dfs:VOLUME, /dev/sda1 ...
    number: int = 0  # the mount ID, as in /proc/PID/fdinfo
    parent: int = 0  # the mount ID of the parent
    root: str = "/"  # which directory of the file system is seen there
    options: str = ""  # of this mount: ro,nosuid ...

    def __str__(self) -> str:
        return f"{self.source} ({self.kind})"


def mounts(pid: int | str = "self") -> list[MountEntry]:
    """All mounts that a process sees; of several at one path, the last is the visible one.

    Raises `OSError` if the process has exited or is not accessible.
    """
    return parse(Path(f"/proc/{pid}/mountinfo").read_bytes())


def mounts_at(path: str | os.PathLike[str]) -> list[MountEntry]:
    """What is mounted at exactly this path, absolute and without links; the visible one last."""
    wanted = os.fspath(path)
    # Parsing every line would take milliseconds on a node with hundreds of volumes.
    part = max(re.split(rb"[ \t\n\\#]", os.fsencode(wanted)), key=len)
    lines = Path("/proc/self/mountinfo").read_bytes().split(b"\n")
    candidates = parse(b"\n".join(line for line in lines if part in line))
    return [mount for mount in candidates if mount.point == wanted]


def has_source(source: str) -> bool:
    """Whether any mount has this source, which needs no escaping. This parses no line."""
    return os.fsencode(f" {source} ") in Path("/proc/self/mountinfo").read_bytes()


def has_block_device(device: str) -> bool:
    """Whether a mount's major:minor is that of a block device."""
    return not device.startswith("0:")


def fuse_connection(device: str) -> int:
    """The number in /sys/fs/fuse/connections of the FUSE mount with this major:minor."""
    major, minor = map(int, device.split(":"))
    return major << MINOR_BITS | minor


def device_of_connection(connection: int) -> str:
    """The inverse of `fuse_connection`."""
    major, minor = divmod(connection, 1 << MINOR_BITS)
    return f"{major}:{minor}"


def superblock_options(mount: MountEntry) -> list[str]:
    """The options of a mount's file system, which all its mounts share; none after an unmount."""
    for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n"):
        if line.startswith(b"%d " % mount.number):
            return _text(line.rpartition(b" ")[2]).split(",")
    return []


def overlay_layers(mount: MountEntry) -> list[str]:
    """The directories that an overlay mount combines, as they were named when it was mounted."""
    if mount.kind != "overlay":
        return []
    lines = Path("/proc/self/mountinfo").read_bytes().split(b"\n")
    own = [line for line in lines if line.startswith(b"%d " % mount.number)]
    values = re.findall(rb"[ ,](?:upperdir|lowerdir\+?)=([^, ]+)", b" ".join(own))
    return [_text(layer) for value in values for layer in value.split(b":") if layer]


def canonical(path: Path) -> Path:
    """Resolve the symbolic links in a path without accessing a file system mounted there.

    `Path.resolve` would call stat, which takes 30 s on a mount that has no quorum.
    """
    path = Path(os.path.abspath(path))  # noqa: PTH100 - see above
    for _ in range(LINKS):
        if mounts_at(path):
            break
        path = path.parent.resolve() / path.name
        if mounts_at(path):
            break
        try:
            target = path.readlink()
        except OSError:  # no link: this is it
            break
        path = Path(os.path.abspath(path.parent / target))  # noqa: PTH100 - see above
    return path


def parse(text: bytes) -> list[MountEntry]:
    """The lines of proc(5)'s mountinfo."""
    found = []
    for line in filter(None, text.split(b"\n")):
        fields = line.split(b" ")
        # optional fields follow the sixth, up to a dash
        names = fields[fields.index(b"-", 6) + 1 :][:2]
        device, point, kind, source = map(_text, (fields[2], fields[4], *names))
        if kind == BLOCK_KIND:
            kind = KIND
        numbers = int(fields[0]), int(fields[1])
        found.append(MountEntry(device, point, kind, source, *numbers, *map(_text, fields[3:6:2])))
    return found


def _text(field: bytes) -> str:
    return os.fsdecode(_ESCAPED.sub(lambda m: bytes([int(m[1], 8)]), field))
