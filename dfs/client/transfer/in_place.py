"""Copying a local file over another one that no rename can replace."""

import errno
import os
from collections.abc import Iterator

_ZEROS = bytes(256 << 10)


def copy_over(source: int, target: int) -> None:
    """Give the target the content of the source. It stays unchanged if its disk lacks the room.

    The holes of the source need no room.
    """
    size = os.fstat(source).st_size
    _reserve(source, target, size)
    copied = 0
    for extent in _data_extents(source, 0, size):
        _clear(target, copied, extent.start)
        copied = os.lseek(target, extent.start, os.SEEK_SET)
        while copied < extent.stop:
            copied += os.sendfile(target, source, copied, extent.stop - copied)
    _clear(target, copied, size)
    os.ftruncate(target, size)


def _reserve(source: int, target: int, size: int) -> None:
    before = os.fstat(target).st_size
    try:
        for extent in _data_extents(source, before, size):
            os.posix_fallocate(target, extent.start, len(extent))
        for extent in _data_extents(source, 0, before):
            os.posix_fallocate(target, extent.start, len(extent))
    except OSError as e:
        # Without fallocate(2), the C library cannot reserve the holes of a write-only file.
        if e.errno != errno.EBADF:
            os.ftruncate(target, before)
            raise


def _clear(file: int, start: int, end: int) -> None:
    for extent in _data_extents(file, start, end):
        at = extent.start
        while at < extent.stop:
            at += os.pwrite(file, _ZEROS[: extent.stop - at], at)


def _data_extents(file: int, start: int, end: int) -> Iterator[range]:
    """Yield the parts of a range that are no holes. This moves the file's position."""
    while start < end:
        try:
            first = os.lseek(file, start, os.SEEK_DATA)
        except OSError as e:
            if e.errno != errno.ENXIO:
                raise
            return  # Only a hole follows.
        start = min(end, os.lseek(file, first, os.SEEK_HOLE))
        if first < start:
            yield range(first, start)
