"""Making sure that what a start found is on the medium, before anybody relies on it.

What a process reads after a start may be in the kernel's cache only.  Usually the next sync writes
it; but where an earlier sync *failed*, the pages are clean, no sync of a later process writes them
or says so, and a power loss shows what was there before (Rebello et al., "Can Applications Recover
from fsync Failures?", ATC 2020).  So whatever nothing proves to be durable is written once more, to
where it stands, by the process that relies on it; then a sync that succeeds is a proof.

Logs say up to where they were synced when each record was written, by the process that had written
the rest, so little is left to write: the last batch or so.  `metadata/store/README.md` says why it
is done this way and not another.
"""

from collections.abc import Iterator

from dfs.base.buffers import PAGE
from dfs.env import Buffer, DiskFile

PIECE = 1 << 20  # bytes in memory at a time
_ZEROS = bytes(PAGE)


def resync(file: DiskFile, offset: int, data: Buffer) -> None:
    """Make durable what was read from a file at `offset`; blocking.

    Raises `StoreFailed` when it cannot be, `DiskFull` on file systems that write to new places.
    """
    if data:
        file.write_again(data, offset)
    file.fdatasync()


def resync_range(file: DiskFile, start: int, end: int) -> None:
    """The same for all between two offsets of a file that only grows; read it afterwards.

    Empty pages are left alone: where they are missing they read as zeros too, and holes stay holes.
    But the last one is written, so that the file is as long as it was.
    """
    for at in range(start // PAGE * PAGE, end, PIECE):
        data = file.pread(min(PIECE, end - at), at)
        for first, last in _filled(data, whole=at + len(data) < end):
            file.write_again(memoryview(data)[first:last], at + first)
    file.fdatasync()


def _filled(data: bytes, *, whole: bool) -> Iterator[tuple[int, int]]:
    """(start, end) of the stretches of pages that are not all zeros; `whole`: there is more."""
    start = -1
    for at in range(0, len(data), PAGE):
        last = at + PAGE >= len(data) and not whole
        empty = not last and data.startswith(_ZEROS, at)
        if empty and start >= 0:
            yield start, at
            start = -1
        elif not empty and start < 0:
            start = at
    if start >= 0:
        yield start, len(data)
