"""Copying a local file over another one that no rename can replace."""

import errno
import os
from collections.abc import Iterator

from dfs.system import linux

_ZEROS = bytes(256 << 10)


def reserve(source: int, target: int) -> None:
    """Allocate what `copy_over` needs, or raise `OSError` and leave the disk as it was.

    The holes of the source need no room. The target may grow, but it keeps its bytes.
    """
    size = os.fstat(source).st_size
    before = os.fstat(target).st_size
    try:
        for extent in _data_extents(source, before, size):
            os.posix_fallocate(target, extent.start, len(extent))
        for hole in _holes_to_fill(source, target, before):
            os.posix_fallocate(target, hole.start, len(hole))
    except OSError as e:
        # Without fallocate(2), the C library cannot reserve the holes of a write-only file.
        if e.errno != errno.EBADF:
            _release(source, target, before)
            raise


def copy_over(source: int, target: int) -> None:
    """Give the target the content of the source."""
    size = os.fstat(source).st_size
    copied = 0
    for extent in _data_extents(source, 0, size):
        _clear(target, copied, extent.start)
        copied = os.lseek(target, extent.start, os.SEEK_SET)
        while copied < extent.stop:
            copied += os.sendfile(target, source, copied, extent.stop - copied)
    _clear(target, copied, size)
    os.ftruncate(target, size)


def _release(source: int, target: int, size: int) -> None:
    """Undo a reservation. Space that is allocated but unwritten still counts as a hole."""
    os.ftruncate(target, size)
    try:
        for hole in _holes_to_fill(source, target, size):
            linux.punch_hole(target, hole.start, len(hole))
    except OSError as e:
        if e.errno != errno.EOPNOTSUPP:  # Such a file system had no holes to fill.
            raise


def _holes_to_fill(source: int, target: int, end: int) -> Iterator[range]:
    for wanted in _data_extents(source, 0, end):
        start = wanted.start
        for present in _data_extents(target, wanted.start, wanted.stop):
            if start < present.start:
                yield range(start, present.start)
            start = present.stop
        if start < wanted.stop:
            yield range(start, wanted.stop)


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
