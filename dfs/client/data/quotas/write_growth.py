"""How many bytes uncommitted writes add to what a file holds."""

from collections.abc import Iterable

from dfs.client.data.contents import find_extents
from dfs.client.data.openfile import OpenFile
from dfs.client.posix.held_bytes import reserved_end
from dfs.volume import holes, items
from dfs.volume.view import Txn

Span = tuple[int, int]  # start and end


def growth_of_write(txn: Txn, file: OpenFile, start: int, end: int, *, appends: bool) -> int:
    """The bytes of a new write that are neither held nor buffered yet. Raises `Missing`."""
    if appends:
        return _unheld(txn, file, [(start, end)], appends=True)
    gaps = []
    for segment in file.buffer.overlapping(start, end):
        if start < segment.start:
            gaps.append((start, segment.start))
        start = segment.end
    if start < end:
        gaps.append((start, end))
    return _unheld(txn, file, gaps)


def growth_of_buffer(txn: Txn, file: OpenFile) -> int:
    """The bytes of a file's buffer that it does not hold yet. Raises `Missing`."""
    spans: list[Span] = []
    for segment in file.buffer:
        continues = bool(spans) and spans[-1][1] == segment.start
        spans.append((spans.pop()[0] if continues else segment.start, segment.end))
    return _unheld(txn, file, spans)


def held_end(txn: Txn, ino: int) -> int | None:
    """The offset from which a file holds nothing, or None if it is deleted. Raises `Missing`."""
    value = txn.get(items.inode_key(ino))
    if value is None:
        return None
    inode = items.Inode.decode(value)
    return max(inode.size, reserved_end(txn, ino, inode))


def _unheld(txn: Txn, file: OpenFile, spans: Iterable[Span], *, appends: bool = False) -> int:
    value = txn.get(items.inode_key(file.ino))
    if value is None:
        return 0  # The commit will drop the writes.
    inode = items.Inode.decode(value)
    size = inode.size
    reserved = reserved_end(txn, file.ino, inode)
    if 0 <= file.truncating_to <= size:
        size = file.truncating_to
        reserved = 0
    is_sparse = holes.known(inode.flags, inode.dataver) > 0
    total = 0
    for start, end in spans:
        shift = max(0, size - start) if appends else 0  # Another client has appended first.
        total += max(0, end + shift - max(start + shift, size, reserved))
        if is_sparse and start + shift < size:
            total += _hole_bytes(txn, file.ino, start, min(end, size))
    return total


def _hole_bytes(txn: Txn, ino: int, start: int, end: int) -> int:
    found = find_extents(txn, ino, start, end)
    return end - start - sum([max(0, min(e.end, end) - max(e.offset, start)) for e in found])
