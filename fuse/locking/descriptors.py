"""Reads from /proc which directories a process has open, and whether it has locked them.

Nothing here makes the kernel send a request to a mount.
"""

import logging
import os
import time
from collections.abc import Container, Iterator
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from dfs.fuse.callers import read_proc, status_field

log = logging.getLogger(__name__)

MAX_OPEN = 32  # files in /proc that stay open, because an open costs more than a read
_START_TIME = 19  # among the fields of /proc/PID/stat that follow the name
_INFO_SIZE = 1024  # bytes; the line of a `flock` comes first among the locks


class FlockMode(IntEnum):
    """What a descriptor holds. A greater mode includes the lesser ones."""

    NONE = 0
    SHARED = 1
    EXCLUSIVE = 2


class ProcessDescriptor(NamedTuple):
    """A file descriptor of any process."""

    process: int
    number: int


def process_and_parent(thread: int) -> tuple[int, int]:
    """Return the IDs of a thread's process and of its parent; 0 for one that /proc hides."""
    status = read_proc(thread, "status")
    if not status:
        return 0, 0
    return int(status_field(status, b"Tgid")[0]), int(status_field(status, b"PPid")[0])


def processes_started_within(seconds: float) -> list[int]:
    """Return the IDs of the processes that /proc shows, and that are at most this old."""
    earliest = (time.clock_gettime(time.CLOCK_BOOTTIME) - seconds) * os.sysconf("SC_CLK_TCK")
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        status = read_proc(int(entry.name), "stat")
        if status and int(status.rpartition(b")")[2].split()[_START_TIME]) >= earliest:
            found.append(int(entry.name))
    return found


class DescriptorReader:
    """Reads /proc/PID/fdinfo for one mount. Inode numbers are those that programs see."""

    def __init__(self, device: str) -> None:
        """`device` is the mount's number, as /proc/self/mountinfo shows it."""
        major, minor = map(int, device.split(":"))
        self._device = b" %02x:%02x:" % (major, minor)  # in the line of a lock
        self._mounted = device.encode()
        self._is_own: dict[bytes, bool] = {}  # by the ID of a mount, such as a bind mount
        self._files: dict[ProcessDescriptor, int] = {}  # the oldest first

    def mode(self, descriptor: ProcessDescriptor, ino: int) -> FlockMode | None:
        """Return the lock of a descriptor, or None if it no longer refers to the inode."""
        try:
            if (file := self._files.get(descriptor)) is None:
                if len(self._files) >= MAX_OPEN:
                    self.forget(next(iter(self._files)))
                file = self._files[descriptor] = os.open(_info_path(descriptor), os.O_RDONLY)
            info = os.pread(file, _INFO_SIZE, 0)
        except OSError:  # It was closed, or its process has ended.
            return None
        if b"\nino:\t%d\n" % ino not in info:
            return None
        if b"FLOCK" not in info:
            return FlockMode.NONE
        line = info.partition(b"FLOCK")[2].partition(b"\n")[0]
        if self._device not in line:
            return None
        return FlockMode.EXCLUSIVE if b"WRITE" in line else FlockMode.SHARED

    def forget(self, descriptor: ProcessDescriptor) -> None:
        """Close the file that `mode` has opened."""
        if (file := self._files.pop(descriptor, None)) is not None:
            os.close(file)

    def forget_mounts(self) -> None:
        """Call this regularly, because Linux reuses the IDs of mounts."""
        self._is_own.clear()

    def search(
        self, process: int, inos: Container[int], likely: list[int]
    ) -> Iterator[tuple[ProcessDescriptor, int]]:
        """Yield a process's descriptors of these inodes, beginning with the `likely` numbers."""
        yield from self._inspect(process, inos, likely)
        try:
            numbers = set(map(int, os.listdir(f"/proc/{process}/fd")))  # noqa: PTH208 - a hot path
        except OSError as e:
            log.debug("cannot list the descriptors of process %d: %s", process, e)
            return
        yield from self._inspect(process, inos, sorted(numbers.difference(likely), reverse=True))

    def _inspect(
        self, process: int, inos: Container[int], numbers: list[int]
    ) -> Iterator[tuple[ProcessDescriptor, int]]:
        for number in numbers:
            descriptor = ProcessDescriptor(process, number)
            try:
                # The information of an epoll instance needs a lock, whose holder can be waiting
                # for this mount. Such descriptors have no path.
                if not os.readlink(f"/proc/{process}/fd/{number}").startswith("/"):  # noqa: PTH115
                    continue
                info = Path(_info_path(descriptor)).read_bytes()
            except OSError:  # It was closed meanwhile.
                continue
            ino = status_field(info, b"ino")
            if ino and int(ino[0]) in inos and self._is_on_mount(process, info):
                yield descriptor, int(ino[0])

    def _is_on_mount(self, process: int, info: bytes) -> bool:
        """Another mount of the volume has the same inode numbers."""
        if b"FLOCK" in info:
            return self._device in info
        (mount,) = status_field(info, b"mnt_id")
        if mount not in self._is_own:
            rows = map(bytes.split, (read_proc(process, "mountinfo") or b"").splitlines())
            # The table omits a mount that is detached, or lies above the root of a `chroot`.
            device = next((row[2] for row in rows if row[0] == mount), self._mounted)
            self._is_own[mount] = device == self._mounted
        return self._is_own[mount]


def _info_path(descriptor: ProcessDescriptor) -> str:
    return f"/proc/{descriptor.process}/fdinfo/{descriptor.number}"
