"""Content of files as operations on a transaction: pure, as `dfs.client.posix` is for names."""

import errno
from collections.abc import Iterator, Sequence

from dfs.client.data.writebuffer import ChunkUpload, DirtySegment
from dfs.client.posix.attributes import fs_error, get_inode, patch_inode, without_privileges
from dfs.client.posix.namespace import Namespace
from dfs.client.posix.privileges import drop_capabilities
from dfs.volume import effects as fx
from dfs.volume import extents, holes, items
from dfs.volume.items import DIR, REG, Inode
from dfs.volume.predecessor import KeyRangeIndex, last_before
from dfs.volume.view import Txn

INLINE = 4 << 10  # bytes up to which a commit needs no chunk
CROWDED = 32  # extents in 4 MiB of a file that call for compaction
# Inline extents that count as one: they are read from memory, not from a chunk each, and joining
# many of them at once writes little more than they hold, above all where a file grows by them.
INLINE_SHARE = 8
SHORT = 128  # bytes of an item beyond which it is an inline extent
NEAR = 16 << 20  # bytes between extents that are still looked up together
COUNTED = 1000  # extents beyond a new end that are looked at to know what is cut off
STEP = 256  # extents that a copy or a new hole handles in one transaction; each is 16 KiB at most


class FileContents:
    """The operations, bound to the volume's namespace (for its usage and quota).

    `clear_privileges`: whether changing content clears set-ID bits and file capabilities here.
    """

    def __init__(self, namespace: Namespace, *, clear_privileges: bool) -> None:
        """Keep both."""
        self._namespace = namespace
        self._clear_privileges = clear_privileges

    def publish(
        self,
        txn: Txn,
        ino: int,
        new: Sequence[extents.Extent],
        now: int,
        *,
        look: bool = True,
        inode: Inode | None = None,
    ) -> tuple[int, bool]:
        """Put extents over what the file held; returns (its size, whether to compact it).

        `now`: the time at which this changes the file; 0 leaves its times alone.  The volume's
        quota was asked when the writes were accepted.  `look`: whether to find out how many extents
        there are; without, no more of them are looked up than matter, which nobody may have to
        judge: only under the delegation.  `inode`: if the caller has just read it.
        """
        inode = inode or get_inode(txn, ino)
        size = max(inode.size, new[-1].end)
        few = None not in [e.data for e in new]
        crowded, gaps = False, holes.known(inode.flags, inode.dataver)
        data = 0 if gaps else extents.beyond(new, inode.size)
        for run in nearby_runs(new) if len(new) > 1 else [list(new)]:
            start, end = run[0].offset, run[-1].end
            if not inode.dataver:  # nothing was ever written, and whoever does so now conflicts
                txn.reads(items.group(ino, items.EXTENT))
                for extent in run:
                    _, key, value = extent.put(ino)
                    txn.put(key, value)
                continue
            if look:
                old, seen = find_overwritten(txn, ino, [(e.offset, e.end + 1) for e in run])
                windows = 1 + (end - start) // items.MAX_EXTENT
                # The look at what is there reaches a window back: hence the one more.
                crowded = crowded or seen > CROWDED * (windows + 1)
            elif start >= inode.size and (not few or end - start >= INLINE):
                old = []  # nothing is beyond the end, and nothing will be joined with what is
            else:
                old = find_extents(txn, ino, start, end + 1)
            if gaps:
                data += sum([e.length for e in run]) - extents.shared(run, old)
            joined = merge_inline(old, run) if few and old else run
            txn.extend(extents.plan_write(ino, old, joined))
        self._changed(txn, ino, inode, size, now, data, admitted=True)
        return size, crowded

    def truncate(self, txn: Txn, ino: int, size: int, now: int) -> None:
        """Cut or extend (with zeros) the file."""
        inode, data = _regular(txn, ino), 0
        if size < inode.size:
            if holes.known(inode.flags, inode.dataver):
                data = -_data_beyond(txn, ino, size)
            txn.extend(extents.plan_truncate(ino, scan_extents(txn, ino, size, size), size))
        self._changed(txn, ino, inode, size, now, data)

    def replace(
        self, txn: Txn, ino: int, seen: Sequence[extents.Extent], new: Sequence[extents.Extent]
    ) -> bool:
        """Put other extents with the same bytes in place; False if they are not `seen` any more."""
        start, end = seen[0].offset, seen[-1].end
        old = overlapping(scan_extents(txn, ino, start, end), start, end)
        if old != list(seen):
            return False
        txn.extend(extents.plan_write(ino, old, new))
        inode = get_inode(txn, ino)
        if gaps := holes.known(inode.flags, inode.dataver):  # zeros may be where there were some
            gaps += sum([e.length for e in old]) - sum([e.length for e in new])
            flags = holes.noted(inode.flags, inode.dataver, gaps)
            if flags != inode.flags:
                patch_inode(txn, ino, (items.F_FLAGS, fx.SET, flags))
        return True

    def clear(
        self, txn: Txn, ino: int, start: int, end: int, now: int, *, reach: int = 0
    ) -> tuple[int, int]:
        """Make a hole from `start` towards `end`, and the file at least `reach` long.

        Returns the file's size and the end of the hole, which is before `end` if the range holds
        more than `STEP` extents.
        """
        inode, data = _regular(txn, ino), 0
        if start < end:
            old, end = _first_extents(txn, ino, start, end)
            data = -extents.shared([extents.Extent(start, end - start, None)], old)
            txn.extend(extents.plan_punch(ino, old, start, end))
        size = max(inode.size, reach)
        if start < end or size != inode.size:
            self._changed(txn, ino, inode, size, now, data)
        return size, end

    def clone(
        self, txn: Txn, source: int, start: int, ino: int, at: int, length: int, now: int
    ) -> tuple[int, int]:
        """Have a part of a file refer to what a part of another one, or of itself, consists of.

        Returns the file's size and the number of bytes copied.  That is less than `length` where
        the source ends or one of the parts holds more than `STEP` extents, and 0 only at the end of
        the source.  The two parts must not overlap.
        """
        length = max(0, min(length, _regular(txn, source).size - start))
        inode = _regular(txn, ino)
        if not length:
            return inode.size, 0
        found, end = _first_extents(txn, source, start, start + length)
        old, stop = _first_extents(txn, ino, at, at + end - start)
        length = stop - at
        end = start + length
        parts = [e.part(max(e.offset, start), min(e.end, end)) for e in found if e.offset < end]
        txn.extend(extents.plan_punch(ino, old, at, at + length))
        txn.extend([e._replace(offset=e.offset - start + at).put(ino) for e in parts])
        size = max(inode.size, at + length)
        data = sum([e.length for e in parts])
        data -= extents.shared([extents.Extent(at, length, None)], old)
        self._changed(txn, ino, inode, size, now, data)
        return size, length

    def mode_after(self, mode: int) -> int:
        """Permission bits after a change of content; in force when write(2) returns."""
        return without_privileges(mode) if self._clear_privileges else mode

    def _changed(
        self,
        txn: Txn,
        ino: int,
        inode: Inode,
        size: int,
        now: int,
        data: int,
        *,
        admitted: bool = False,
    ) -> None:
        """What every change of content does to the inode and to the volume's usage.

        `data`: how many bytes more of the file are in extents now.
        """
        changes: list[fx.Change] = [(items.F_DATAVER, fx.ADD, 1)]
        if now:
            # The data may be older than a change of attributes or names since it was written.
            changes.append((items.F_CTIME, fx.LAST, max(now, inode.ctime)))
            changes.append((items.F_MTIME, fx.LAST, now))
        if size != inode.size:
            changes.append((items.F_SIZE, fx.SET, size))
        gaps = holes.known(inode.flags, inode.dataver) + size - inode.size - data
        flags = holes.noted(inode.flags, inode.dataver + 1, min(gaps, size))
        if flags != inode.flags:
            changes.append((items.F_FLAGS, fx.SET, flags))
        mode = self.mode_after(inode.mode)
        if mode != inode.mode:
            changes.append((items.F_MODE, fx.SET, mode))
        if self._clear_privileges:
            drop_capabilities(txn, ino, inode)
        patch_inode(txn, ino, *changes)
        self._namespace.charge(txn, size - inode.size, 0, admitted=admitted)


def _regular(txn: Txn, ino: int) -> Inode:
    inode = get_inode(txn, ino)
    if inode.kind != REG:
        raise fs_error(errno.EISDIR if inode.kind == DIR else errno.EINVAL)
    return inode


def _first_extents(txn: Txn, ino: int, start: int, end: int) -> tuple[list[extents.Extent], int]:
    """About `STEP` extents at most that overlap a range, and the offset up to which that is all."""
    found = overlapping(find_extents(txn, ino, start, end, STEP + 1), start, end)
    return (found[:-1], found[-1].offset) if len(found) > STEP else (found, end)


def _data_beyond(txn: Txn, ino: int, start: int) -> int:
    """Bytes of data of a file from `start` on; 0 if that is much, so that it passes for fuller."""
    if not start:
        return 0
    found = find_extents(txn, ino, start, items.MAX_OFFSET, COUNTED + 1)
    return extents.beyond(found, start) if len(found) <= COUNTED else 0


def find_data(txn: Txn, ino: int, start: int) -> int:
    """The first offset from `start` on at which a file has data; raises ENXIO if there is none."""
    size = get_inode(txn, ino).size
    if start < size:
        if overlapping(find_extents(txn, ino, start, start + 1), start, start + 1):
            return start
        behind = items.group_end(items.group(ino, items.EXTENT))
        for key, _ in txn.scan_range(items.extent_key(ino, start), behind, 1):
            if (found := items.suffix_u64(key)) < size:
                return found
    raise fs_error(errno.ENXIO)


def find_hole(txn: Txn, ino: int, start: int) -> int:
    """The first offset from `start` on at which it has none: at its end, if nowhere else."""
    size = get_inode(txn, ino).size
    if start >= size:
        raise fs_error(errno.ENXIO)
    at = start
    while at < size:
        for extent in overlapping(scan_extents(txn, ino, at, at + NEAR), at, at + NEAR):
            if extent.offset > at:
                return at
            at = extent.end
        if not overlapping(find_extents(txn, ino, at, at + 1), at, at + 1):
            break
    return min(at, size)


def scan_extents(txn: Txn, ino: int, start: int, end: int) -> list[extents.Extent]:
    """Committed extents that may overlap a range of a file, in order."""
    return extents.decode(txn.scan_range(*extents.bounds(ino, start, end)))


def chunks_of(txn: Txn, ino: int) -> list[bytes]:
    """Chunks that hold a file, in the order of their first use."""
    found = (items.decode_extent(value) for _, value in txn.scan(items.group(ino, items.EXTENT)))
    return list(dict.fromkeys(extent[2] for extent in found if extent[1]))


def find_overwritten(
    txn: Txn, ino: int, ranges: Sequence[tuple[int, int]]
) -> tuple[list[extents.Extent], int]:
    """Committed extents that may overlap ranges (start, end) of a file, and how many there are.

    Both in order; the number is of all around the first to the last range, roughly if they are
    many, and of inline extents a few count as one.  Extents do not overlap each other, so of those
    that begin before a range only the last one may reach into it.  The others are not even read: an
    append looks at a window full of small ones, who writes here and there at all that a file has.
    The transaction must have changed none that reach there.
    """
    txn.reads(items.group(ino, items.EXTENT))
    stretch = KeyRangeIndex(txn.view, *extents.bounds(ino, ranges[0][0], ranges[-1][1]))
    found = stretch.near(
        [(items.extent_key(ino, start), items.extent_key(ino, end)) for start, end in ranges]
    )
    sample, each = stretch.sample()
    inline = sum([len(value) > SHORT for _, value in sample])
    return extents.decode(found), each * (len(sample) - inline + -(-inline // INLINE_SHARE))


def crowded_windows(txn: Txn, ino: int, start: int, end: int, many: int) -> list[int]:
    """Numbers of the aligned windows of 4 MiB of a range in which `many` extents or more begin.

    Some more are named where extents were replaced or removed lately.
    """
    size = items.MAX_EXTENT

    def edge(key: bytes) -> bytes:
        return items.extent_key(ino, (items.suffix_u64(key) // size + 1) * size)

    parts = KeyRangeIndex(txn.view, *extents.bounds(ino, start, end)).parts(edge)
    numbers = [items.suffix_u64(key) // size - 1 for key, count in parts.items() if count >= many]
    return sorted(number for number in numbers if number >= start // size)


def find_extents(
    txn: Txn, ino: int, start: int, end: int, most: int | None = None
) -> list[extents.Extent]:
    """Committed extents that may overlap a range of a file, in order, and no others; the first.

    The transaction must have changed none that reach there, and does not record that it looked.
    """
    low, _ = extents.bounds(ino, start, start)
    key = items.extent_key(ino, start)
    before = last_before(txn.view, low, key)
    found = txn.scan_range(key, items.extent_key(ino, end), most)
    return extents.decode(found if before is None else [before, *found])


def overlapping(found: Sequence[extents.Extent], start: int, end: int) -> list[extents.Extent]:
    """Those of the extents that overlap a range."""
    return [e for e in found if e.offset < end and e.end > start]


def extents_of(segments: Sequence[DirtySegment]) -> list[extents.Extent]:
    """The extents that stored or short segments become; short neighbours become one."""
    if len(segments) == 1:
        return [extent_of(segments[0])]
    if any(isinstance(s.source, ChunkUpload) for s in segments):
        return [extent_of(s) for s in segments]
    found: list[extents.Extent] = []
    parts: list[memoryview] = []
    start = end = 0
    for s in segments:
        if parts and s.start != end:
            found.append(extents.inline(start, b"".join(parts)))
            parts.clear()
        if not parts:
            start = s.start
        parts += s.read(s.start, s.length)
        end = s.end
    found.append(extents.inline(start, b"".join(parts)))
    return found


def extent_of(s: DirtySegment) -> extents.Extent:
    """The extent that a stored or short segment becomes."""
    if isinstance(s.source, ChunkUpload):
        return extents.in_chunk(s.start, s.length, s.source.chunk_id, s.at, s.source.length)
    return extents.Extent(s.start, s.length, bytes(s.source[s.at : s.at + s.length]))


def shift_extents(new: Sequence[extents.Extent], start: int, by: int) -> list[extents.Extent]:
    """Extents with those from `start` on in another place; one across it becomes two."""
    if not by:
        return list(new)
    found: list[extents.Extent] = []
    for e in new:
        if e.offset < start < e.end:
            found += (e.part(e.offset, start), e.part(start, e.end)._replace(offset=start + by))
        else:
            found.append(e if e.offset < start else e._replace(offset=e.offset + by))
    return found


def nearby_runs(new: Sequence[extents.Extent]) -> Iterator[list[extents.Extent]]:
    """Runs of extents that lie close enough for one look at what they replace."""
    run: list[extents.Extent] = []
    for extent in new:
        if run and extent.offset - run[-1].end > NEAR:
            yield run
            run = []
        run.append(extent)
    if run:
        yield run


def merge_inline(old: Sequence[extents.Extent], new: list[extents.Extent]) -> list[extents.Extent]:
    """A new inline extent joined with the old ones that it touches, as long as that stays short.

    So a file that grows by small appends has one item per `INLINE` bytes, not one per append.
    """
    if len(new) != 1 or not old:
        return new
    joined = new[0]
    for e in reversed(old):
        if e.data is None or e.end < joined.offset or e.offset > joined.end:
            continue
        start, end = min(e.offset, joined.offset), max(e.end, joined.end)
        if end - start <= INLINE:
            content = bytearray(end - start)
            content[e.offset - start : e.end - start] = e.data
            content[joined.offset - start : joined.end - start] = joined.data or b""
            joined = extents.inline(start, content)
    return [joined]
