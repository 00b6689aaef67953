"""Identifies the network stack of this process."""

from functools import cache
from pathlib import Path


@cache
def network_stack_id() -> bytes:
    """A value that processes share if their traffic crosses no link; b"" if it is unknown."""
    try:
        machine = Path("/proc/sys/kernel/random/boot_id").read_bytes().strip()
        namespace = Path("/proc/self/ns/net").stat().st_ino
    except OSError:
        return b""
    return b"%s/%d" % (machine, namespace)
