"""Who makes a request: what it says of him, and what /proc does."""

import os
from collections.abc import Container
from pathlib import Path
from typing import Any, NamedTuple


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


def groups_of(ctx: Any) -> Container[int]:
    """The groups of a caller; only the first where its process is not to be seen from here."""
    status = read_proc(ctx.pid, "status") or b""
    return {ctx.gid, *map(int, status_field(status, b"Groups"))}
