"""The identity of a request's caller, taken from the request and from /proc.

If a mount allows idmapped mounts (Linux 6.12), the kernel sends user and group IDs only with
requests that create an inode. All other requests carry `UNKNOWN`, and the IDs must come from /proc.
A caller that /proc does not show then counts as unprivileged.
"""

import os
from collections.abc import Container
from pathlib import Path
from typing import NamedTuple, Protocol

UNKNOWN = (1 << 32) - 1  # FUSE_INVALID_UIDGID


class FuseCaller(Protocol):
    """The caller of a request, from either transport."""

    @property
    def uid(self) -> int:
        """The file system user ID, or `UNKNOWN`."""

    @property
    def gid(self) -> int:
        """The file system group ID, or `UNKNOWN`."""

    @property
    def pid(self) -> int:
        """The thread ID, or 0 outside this PID namespace."""

    @property
    def umask(self) -> int:
        """The umask, if the request creates an inode."""


class Requester(NamedTuple):
    """The caller of a request, with the field names of pyfuse3's `RequestContext`."""

    uid: int
    gid: int
    pid: int
    umask: int


def read_proc(pid: int, name: str) -> bytes | None:
    """Read a file in a caller's /proc directory; return None if the caller is not visible.

    The caller may have exited, or may be outside this PID namespace and have the ID 0. /proc may
    also belong to another namespace, in which the same ID is another process.
    """
    try:
        if Path("/proc/self").readlink().name != str(os.getpid()):
            return None
        return Path(f"/proc/{pid}/{name}").read_bytes()
    except OSError:
        return None


def status_field(status: bytes, name: bytes) -> list[bytes]:
    """The words of one line of /proc/PID/status."""
    return status.partition(b"\n" + name + b":")[2].partition(b"\n")[0].split()


def uid_of(ctx: FuseCaller) -> int:
    """Return a caller's file system UID, or `UNKNOWN` if neither request nor /proc has it."""
    if ctx.uid != UNKNOWN:
        return int(ctx.uid)
    ids = status_field(read_proc(ctx.pid, "status") or b"", b"Uid")
    return int(ids[-1]) if ids else UNKNOWN


def groups_of(ctx: FuseCaller) -> Container[int]:
    """Return a caller's groups; only the primary group if /proc does not show the caller."""
    status = read_proc(ctx.pid, "status") or b""
    first = status_field(status, b"Gid")[-1:] if ctx.gid == UNKNOWN else [ctx.gid]
    return {*map(int, first), *map(int, status_field(status, b"Groups"))}
