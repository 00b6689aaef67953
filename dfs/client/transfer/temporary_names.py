"""Names for incomplete files, which let a repeated copy find the file that a killed one has left.

A name is a hash of the file's final place and of this machine. A process reserves it by binding an
abstract Unix socket, which the kernel releases however the process ends. If the process gets the
reservation, no running copy uses the name, so a file that has it is a leftover.
"""

import contextlib
import functools
import logging
import socket
from collections.abc import Iterator
from pathlib import Path

from dfs.base.hashing import digest

log = logging.getLogger(__name__)


@contextlib.contextmanager
def reserved_name(prefix: bytes, place: bytes) -> Iterator[bytes | None]:
    """Yield the temporary name for a place, or None if it is in use or cannot be reserved."""
    with contextlib.ExitStack() as stack:
        try:
            name = prefix + digest(_machine() + b"\0" + place)[:8].hex().encode()
            reservation = stack.enter_context(socket.socket(socket.AF_UNIX))
            reservation.bind(b"\0" + name)
        except OSError as e:
            log.debug("no temporary name is reserved for %r: %s", place, e)
            name = b""
        yield name or None


@functools.cache
def _machine() -> bytes:
    """Identify the processes that see the same abstract sockets: one network namespace."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text()
    return f"{boot} {Path('/proc/self/ns/net').readlink()} {socket.gethostname()}".encode()
