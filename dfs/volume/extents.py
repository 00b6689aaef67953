"""Extents, which map file ranges to data, and pure planners for reading and writing them.

A file's EXTENT items never overlap and are at most `MAX_EXTENT` long. Uncovered ranges read as
zeros. A planner takes the extents that overlap a range, and returns effects or the pieces to read
or upload. `bounds` gives the key range that contains all overlapping extents.

The key of an extent contains its start offset, so a part that starts elsewhere is another item. A
*window* is an aligned range of a file, by default `MAX_EXTENT` long. *Compaction* rewrites the many
small extents of a window as a few large ones.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from dfs.base.codec import Buffer
from dfs.volume.effects import DELETE, DELETE_RANGE, PUT, Effect, PutEffect
from dfs.volume.items import (
    EXTENT,
    IN_CHUNK,
    MAX_EXTENT,
    MAX_OFFSET,
    decode_extent,
    encode_chunk,
    encode_inline,
    extent_key,
    group,
    group_end,
    suffix_u64,
)

HOLE, INLINE, CHUNK = range(3)
BLOCK = 64 << 10  # bytes of a chunk that are verified and compressed together
MANY = 256  # extents that are removed one by one rather than as a range
FRAGMENTED = 16  # extents in one window that are still fine
MAX_PATCHED = 384  # the same for a window that consists mostly of old data around overwrites
OLD_SHARE = 2 / 3  # "mostly"; a rewrite then costs at most three bytes for each new one
SMALL_GAP = 4 << 10  # bytes of hole that compaction may fill with zeros
_START, _END = 0, 1  # positions in a range of bytes


class Extent(NamedTuple):
    """A file range whose content is inline (`data`) or part of a chunk (`data` is None)."""

    offset: int
    length: int
    data: bytes | None
    chunk_id: bytes = b""
    chunk_offset: int = 0
    chunk_length: int = 0

    @property
    def end(self) -> int:
        """File offset after the last byte."""
        return self.offset + self.length

    def part(self, start: int, end: int) -> Extent:
        """The part of the extent in [start, end), which must lie within it."""
        skip = start - self.offset
        if self.data is not None:
            return inline(start, self.data[skip : end - self.offset])
        where = self.chunk_offset + skip
        return Extent(start, end - start, None, self.chunk_id, where, self.chunk_length)

    def put(self, ino: int) -> PutEffect:
        """Effect that stores the extent."""
        if self.data is not None:
            value = encode_inline(self.data)
        else:
            value = encode_chunk(self.length, self.chunk_id, self.chunk_offset, self.chunk_length)
        return PUT, extent_key(ino, self.offset), value


class Piece(NamedTuple):
    """One part of a planned read: a HOLE of zeros, INLINE bytes or part of a CHUNK."""

    kind: int
    offset: int  # in the file
    length: int
    data: bytes = b""
    chunk_id: bytes = b""
    chunk_offset: int = 0
    chunk_length: int = 0


Placed = tuple[int, int, int]  # file offset, length, offset in the chunk


def inline(offset: int, data: Buffer) -> Extent:
    """Return an extent that stores its bytes inline."""
    return Extent(offset, len(data), bytes(data))


def in_chunk(
    offset: int, length: int, chunk_id: bytes, chunk_offset: int, chunk_length: int
) -> Extent:
    """Extent that is `length` bytes at `chunk_offset` of a chunk of `chunk_length` bytes."""
    return Extent(offset, length, None, chunk_id, chunk_offset, chunk_length)


def decode(items: Iterable[tuple[bytes, bytes]]) -> list[Extent]:
    """Decode EXTENT items into extents, in the same order. Raises `Corrupt`."""
    found = []
    for key, value in items:
        fields = decode_extent(value)
        offset = suffix_u64(key)
        if fields[IN_CHUNK] == 0:
            length, _, data = fields
            found.append(Extent(offset, length, data))
        else:
            length, _, chunk_id, chunk_offset, chunk_length = fields
            found.append(Extent(offset, length, None, chunk_id, chunk_offset, chunk_length))
    return found


def shared(some: Sequence[Extent], others: Sequence[Extent]) -> int:
    """The number of bytes that two sorted lists of non-overlapping extents both cover."""
    total = at = 0
    for extent in some:
        start = extent.offset
        end = extent.end
        while at < len(others) and others[at].end <= start:
            at += 1
        for index in range(at, len(others)):
            other = others[index]
            if other.offset >= end:
                break
            total += min(end, other.end) - max(start, other.offset)
    return total


def beyond(extents: Sequence[Extent], size: int) -> int:
    """Count the bytes that sorted extents cover at or after offset `size`."""
    total = 0
    for extent in reversed(extents):
        if extent.end <= size:
            break
        total += extent.end - max(extent.offset, size)
    return total


def bounds(ino: int, start: int, end: int) -> tuple[bytes, bytes]:
    """Return the key range that contains all extents overlapping [start, end) of a file."""
    return extent_key(ino, max(0, start - MAX_EXTENT + 1)), extent_key(ino, end)


# ------------------------------------------------------------------------------------- planners


def plan_read(
    extents: Sequence[Extent], offset: int, length: int, size: int | None = None
) -> list[Piece]:
    """Return the consecutive pieces that make up [offset, offset + length) of a file.

    `extents` is sorted and includes all that overlap the range. The result ends at `size`, if set.
    """
    end = offset + length if size is None else min(offset + length, size)
    pieces: list[Piece] = []
    at = offset
    for extent in extents:
        stop = extent.offset + extent.length
        if stop <= at:
            continue
        if extent.offset >= end:
            break
        if extent.offset > at:
            pieces.append(Piece(HOLE, at, extent.offset - at))
            at = extent.offset
        take = min(stop, end) - at
        skip = at - extent.offset
        if extent.data is not None:
            pieces.append(Piece(INLINE, at, take, extent.data[skip : skip + take]))
        else:
            where = extent.chunk_offset + skip
            pieces.append(Piece(CHUNK, at, take, b"", extent.chunk_id, where, extent.chunk_length))
        at += take
    if at < end:
        pieces.append(Piece(HOLE, at, end - at))
    return pieces


def plan_write(ino: int, extents: Sequence[Extent], new: Iterable[Extent]) -> list[Effect]:
    """Return the effects that overwrite old extents with `new` ones, which must be disjoint.

    `extents` must include every old extent that overlaps a new one.
    """
    new = sorted(new)
    puts: list[Effect] = [extent.put(ino) for extent in new]
    if not extents:
        return puts
    taken = [(extent.offset, extent.end) for extent in new]
    replaced = {extent.offset for extent in new}
    ranges: list[Effect] = []
    if len(extents) > MANY:  # one new extent may cover more old ones than a commit can name
        starts = sorted([extent.offset for extent in extents])
        for start, end in taken:
            covered = starts[bisect_left(starts, start) : bisect_left(starts, end)]
            if len(covered) > MANY:
                ranges.append((DELETE_RANGE, extent_key(ino, start), extent_key(ino, end)))
                replaced.update(covered)
    return [*ranges, *_cut_out(ino, extents, taken, replaced), *puts]


def plan_truncate(ino: int, extents: Sequence[Extent], size: int) -> list[Effect]:
    """Return the effects that remove a file's content from `size` on. The caller patches the inode.

    `extents` must include the extent that crosses `size`, if any. Later ones may be omitted.
    """
    across = [e for e in extents if e.offset < size < e.end]
    last = group_end(group(ino, EXTENT))
    return [
        *_cut_out(ino, across, [(size, MAX_OFFSET + 1)], set()),
        (DELETE_RANGE, extent_key(ino, size), last),
    ]


def plan_punch(ino: int, extents: Sequence[Extent], start: int, end: int) -> list[Effect]:
    """Return the effects that punch a hole in [start, end), given all `extents` that overlap it."""
    if start >= end:
        return []
    inside = sum(start <= e.offset < end for e in extents)
    if inside <= MANY:
        return _cut_out(ino, extents, [(start, end)], set())
    across = [e for e in extents if e.offset < start < e.end or e.offset < end < e.end]
    cut = _cut_out(ino, across, [(start, end)], set())
    return [(DELETE_RANGE, extent_key(ino, start), extent_key(ino, end)), *cut]


def _cut_out(
    ino: int, extents: Sequence[Extent], holes: Sequence[tuple[int, int]], replaced: set[int]
) -> list[Effect]:
    """Return the effects that cut sorted `holes` out. The caller rewrites the keys `replaced`."""
    effects: list[Effect] = []
    hole_index = 0
    count = len(holes)
    for extent in sorted(extents):
        begin = at = extent.offset
        stop = begin + extent.length
        while hole_index < count and holes[hole_index][_END] <= at:
            hole_index += 1
        key_reused = begin in replaced  # its key needs no DELETE
        overlaps = False
        while hole_index < count and holes[hole_index][_START] < stop:
            start, end = holes[hole_index]
            overlaps = True
            if start > at:
                key_reused = key_reused or at == begin
                effects.append(extent.part(at, start).put(ino))
            at = max(at, end)
            if at >= stop:
                break  # The hole may reach into the next extent too.
            hole_index += 1
        if not overlaps:
            continue
        if at < stop:
            effects.append(extent.part(at, stop).put(ino))
        if not key_reused:
            effects.append((DELETE, extent_key(ino, begin)))
    return effects


# ------------------------------------------------------------------------------ chunks to upload


def plan_pack(
    ranges: Iterable[tuple[int, int]], chunk_size: int = MAX_EXTENT
) -> list[list[Placed]]:
    """Pack a file's dirty (offset, length) ranges into chunks, and return each chunk's pieces.

    Ranges are split at file offsets that are multiples of `chunk_size`, so rewriting a file yields
    the same chunks. A full window gets its own chunk, and partial ones share chunks. A piece
    smaller than `BLOCK` never crosses a block boundary, so it is read from one block. The padding
    between pieces is zeros.
    """
    chunks: list[list[Placed]] = []
    shared: list[Placed] = []
    used = 0
    for offset, length in ranges:
        end = offset + length
        while offset < end:
            take = min(end, (offset // chunk_size + 1) * chunk_size) - offset
            if take == chunk_size:
                chunks.append([(offset, take, 0)])
            else:
                if take <= BLOCK and used // BLOCK != (used + take - 1) // BLOCK:
                    used = -(-used // BLOCK) * BLOCK  # rounded up to the next block
                if used + take > chunk_size:
                    chunks.append(shared)
                    shared = []
                    used = 0
                shared.append((offset, take, used))
                used += take
            offset += take
    if shared:
        chunks.append(shared)
    return chunks


def plan_compact(
    extents: Sequence[Extent],
    window: int = MAX_EXTENT,
    limit: int = FRAGMENTED,
    gap: int = SMALL_GAP,
) -> list[tuple[int, int]]:
    """Return the (offset, length) ranges to rewrite as one extent each, to defragment a file.

    Only aligned windows with more than `limit` extents are considered. Adjacent extents are joined
    and holes up to `gap` are filled, but larger holes remain. One rewrite is enough, unless
    the holes alone exceed the limit.
    """
    runs: list[tuple[int, int]] = []
    parts: dict[int, list[tuple[int, int]]] = {}
    for extent in sorted(extents):
        at = extent.offset
        while at < extent.end:
            number = at // window
            stop = min(extent.end, (number + 1) * window)
            parts.setdefault(number, []).append((at, stop))
            at = stop
    for pieces in parts.values():
        if len(pieces) <= limit:
            continue
        start, end = pieces[0]
        count = 1
        for low, high in pieces[1:]:
            if low - end > gap:
                if count > 1:
                    runs.append((start, end - start))
                start = low
                count = 0
            end = high
            count += 1
        if count > 1:
            runs.append((start, end - start))
    return runs


def is_lightly_patched(extents: Sequence[Extent]) -> bool:
    """Whether it is too early to rewrite the extents of a window, because most data is old.

    An overwrite splits an extent, and the remnants lie as far apart in their chunk as in the file.
    Appends leave no remnants.
    """
    if len(extents) > MAX_PATCHED:
        return False
    origins = [((e.chunk_id, e.offset - e.chunk_offset), e.length) for e in extents if e.chunk_id]
    parts = Counter(origin for origin, _ in origins)
    old = sum(length for origin, length in origins if parts[origin] > 1)
    return old > OLD_SHARE * sum(e.length for e in extents)


def still_valid(
    copies: Sequence[Extent], seen: Sequence[Extent], current: Sequence[Extent]
) -> list[Extent]:
    """Return the parts of `copies` whose range of the file has not changed since it was `seen`.

    All three lists are sorted, and each extent of `seen` lies within one of `copies`.
    """
    valid: list[Extent] = []
    for extent in current:
        original = _around(seen, extent)
        copy = _around(copies, extent)
        if original and copy and original.part(extent.offset, extent.end) == extent:
            continues = valid and copy.offset < valid[-1].end == extent.offset
            start = valid.pop().offset if continues else extent.offset
            valid.append(copy.part(start, extent.end))
    return valid


def _around(extents: Sequence[Extent], inner: Extent) -> Extent | None:
    """Return the one of the sorted extents whose range contains that of `inner`."""
    after = bisect_right(extents, inner.offset, key=lambda e: e.offset)
    return extents[after - 1] if after and inner.end <= extents[after - 1].end else None
