"""Building a file from ranges of other files, without moving their data."""

import contextlib
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from dfs.client.chunks.renewal import renew_chunks
from dfs.client.data.contents import STEP, find_extents, overlapping
from dfs.client.filesystem import FileSystem
from dfs.client.posix.attributes import Attr, get_inode
from dfs.errors import DfsError, Outdated
from dfs.s3.store.reading import require_unchanged
from dfs.volume import items
from dfs.volume.extents import Extent
from dfs.volume.view import Txn


class SourceRange(NamedTuple):
    """The bytes [start, end) of one version of a file. `key` names the file in errors."""

    key: bytes
    attr: Attr
    start: int
    end: int


class _Progress(NamedTuple):
    """The position of a copy."""

    ranges: int = 0  # that are complete
    within: int = 0  # bytes of the next range that are copied
    size: int = 0  # bytes that are copied in total


def can_share(source: FileSystem, target: FileSystem) -> bool:
    """Whether the volumes are the same or related by cloning, and so have the same chunk IDs."""
    return bool(source.session.params["salt"] == target.session.params["salt"])


async def share(
    source: FileSystem, ranges: Sequence[SourceRange], fs: FileSystem, ino: int
) -> None:
    """Make the empty file `ino` the concatenation of the ranges. The caller checks the quota."""

    def write(found: list[Extent], reached: _Progress, txn: Txn) -> _Progress:
        if found:
            fs.files.contents.write(txn, ino, get_inode(txn, ino), found, 0, scan=True)
        if reached.ranges == len(ranges) and get_inode(txn, ino).size < reached.size:
            fs.files.contents.truncate(txn, ino, reached.size, 0)  # the source ends in a hole
        return reached

    def copy(done: _Progress, txn: Txn) -> _Progress:
        return write(*_next_extents(ranges, done, txn), txn)

    done = _Progress()
    while done.ranges < len(ranges):
        if source is fs:  # the transaction itself proves that the chunks are still referenced
            done = await fs.session.transact(partial(copy, done))
            continue
        found, reached = await source.session.read(partial(_next_extents, ranges, done))
        oldest = await _renew(fs, found)
        with contextlib.suppress(Outdated):  # a GC cycle has begun, so repeat the step
            done = await fs.session.transact(partial(write, found, reached), oldest=oldest)


def _next_extents(
    ranges: Sequence[SourceRange], done: _Progress, txn: Txn
) -> tuple[list[Extent], _Progress]:
    """Return the extents of one transaction, at their offsets in the new file."""
    found: list[Extent] = []
    for key, attr, first, last in ranges[done.ranges : done.ranges + STEP]:
        require_unchanged(txn, attr, key)
        txn.reads(items.group(attr.ino, items.EXTENT))
        start = first + done.within
        page = overlapping(find_extents(txn, attr.ino, start, last, STEP + 1), start, last)
        end = page.pop().offset if len(page) > STEP else last
        for extent in page:
            part = extent.part(max(extent.offset, start), min(extent.end, end))
            found.append(part._replace(offset=part.offset - start + done.size))
        size = done.size + end - start
        if end < last:
            return found, _Progress(done.ranges, end - first, size)
        done = _Progress(done.ranges + 1, 0, size)
        if len(found) >= STEP // 2:
            break
    return found, done


async def _renew(fs: FileSystem, found: Sequence[Extent]) -> int:
    chunks = {e.chunk_id: e.chunk_length for e in found if e.data is None}
    session = fs.session
    try:
        return await renew_chunks(
            fs.chunk_store, session.cluster.clock, chunks, least=session.min_gc_epoch
        )
    except DfsError as e:
        raise session.unreadable("the source of the copy", e) from e
