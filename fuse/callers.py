"""The caller of a request, as the request and /proc describe it.

A mount that allows idmapped mounts (Linux 6.12) gets user and group IDs only with requests that
create an inode, whichever mount they come through. Other requests have `UNKNOWN` instead, and /proc
has to tell. A caller that /proc does not show then counts as unprivileged.
"""

import os
from collections.abc import Container
from pathlib import Path
from typing import Any, NamedTuple

UNKNOWN = (1 << 32) - 1  # FUSE_INVALID_UIDGID
_FIRST_PID_NAMESPACE = 0xEFFFFFFC  # its inode number, PROC_PID_INIT_INO


class Requester(NamedTuple):
    """Who a request is done for, with the names of pyfuse3's `RequestContext`."""

    uid: int
    gid: int
    pid: int
    umask: int


def read_proc(pid: int, name: str) -> bytes | None:
    """A file of a caller's directory in /proc; None if the caller cannot be seen from here.

    It may have ended, or live outside our PID namespace, and then its ID is 0. Or /proc belongs to
    another namespace, where the same ID is another process.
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


def sees_every_process() -> bool:
    """Whether this process is in the machine's first PID namespace, and has a /proc."""
    try:
        return Path("/proc/self/ns/pid").stat().st_ino == _FIRST_PID_NAMESPACE
    except OSError:
        return False


def uid_of(ctx: Any) -> int:
    """The user ID that a caller has for files; `UNKNOWN` if neither request nor /proc has it."""
    if ctx.uid != UNKNOWN:
        return int(ctx.uid)
    ids = status_field(read_proc(ctx.pid, "status") or b"", b"Uid")
    return int(ids[-1]) if ids else UNKNOWN


def groups_of(ctx: Any) -> Container[int]:
    """The groups of a caller; only the first where its process is not to be seen from here."""
    status = read_proc(ctx.pid, "status") or b""
    first = status_field(status, b"Gid")[-1:] if ctx.gid == UNKNOWN else [ctx.gid]
    return {*map(int, first), *map(int, status_field(status, b"Groups"))}
