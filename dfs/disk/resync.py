"""Makes the data that a process finds at start-up durable before the process relies on it.

The data may exist only in the page cache. If an earlier sync *failed*, its pages are marked clean,
so no later sync writes them or reports an error, and a power loss reverts them (Rebello et al.,
"Can Applications Recover from fsync Failures?", ATC 2020). Data that is not known to be durable is
therefore rewritten in place and then synced.

Each log record states how far the log was synced, so only about the last batch needs this.
`metadata/store/README.md` discusses the alternatives.
"""

from collections.abc import Iterator

from dfs.base.buffers import PAGE
from dfs.env import Buffer, DiskFile

PIECE = 1 << 20  # bytes in memory at a time
_ZEROS = bytes(PAGE)


def resync(file: DiskFile, offset: int, data: Buffer) -> None:
    """Rewrite and sync `data`, which was read from the file at `offset`; this blocks.

    Raises `StoreFailed`, or `DiskFull` on a copy-on-write file system.
    """
    if data:
        file.write_again(data, offset)
    file.fdatasync()


def resync_range(file: DiskFile, start: int, end: int) -> None:
    """Rewrite and sync a range of an append-only file. Read the range only afterwards.

    All-zero pages are skipped, because a lost page reads as zeros too and holes should stay holes.
    The last page is always written, which preserves the file's length.
    """
    for at in range(start // PAGE * PAGE, end, PIECE):
        data = file.pread(min(PIECE, end - at), at)
        for first, last in _filled(data, whole=at + len(data) < end):
            file.write_again(memoryview(data)[first:last], at + first)
    file.fdatasync()


def _filled(data: bytes, *, whole: bool) -> Iterator[tuple[int, int]]:
    """Yield (start, end) of each run of non-zero pages; `whole` means that more data follows."""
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
