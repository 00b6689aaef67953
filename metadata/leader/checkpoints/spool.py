"""Passes journal entries to a worker process through a memfd.

As call arguments, the entries would be in memory four times: packed, in the packer's buffer, and
packed and unpacked in the worker. The worker can instead read them repeatedly, one at a time.
"""

import contextlib
import os
import struct
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path

import trio

from dfs.errors import Corrupt
from dfs.system import linux

STEP = 256 << 10  # bytes that are written without yielding to other tasks
_LENGTH = struct.Struct("<I")


@contextlib.asynccontextmanager
async def spool(entries: Iterable[bytes]) -> AsyncIterator[str]:
    """Write the entries, and yield a path at which this user's processes can read them."""
    fd = linux.memfd_create("dfs-entries")
    try:
        with os.fdopen(fd, "wb", closefd=False) as file:
            written = 0
            for entry in entries:
                file.write(_LENGTH.pack(len(entry)))
                written += file.write(entry)
                if written >= STEP:
                    written = 0
                    await trio.lowlevel.checkpoint()
        yield f"/proc/{os.getpid()}/fd/{fd}"
    finally:
        os.close(fd)


class Spooled:
    """The entries of a `spool`. Each iteration starts at the first one."""

    def __init__(self, path: str) -> None:
        self._path = Path(path)

    def __iter__(self) -> Iterator[bytes]:
        """Entry by entry; raises `Corrupt` when the last one is cut off."""
        with self._path.open("rb") as file:
            while head := file.read(_LENGTH.size):
                size = _LENGTH.unpack(head)[0] if len(head) == _LENGTH.size else -1
                entry = file.read(max(size, 0))
                if len(entry) != size:
                    raise Corrupt(f"{self._path}: the last journal entry is truncated")
                yield entry
