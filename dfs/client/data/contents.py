"""Operations on the contents of files, as pure functions on a transaction."""

import errno
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import NamedTuple

from dfs.client.data.stray_extents import StrayExtents
from dfs.client.data.writing.writebuffer import ChunkUpload, DirtySegment
from dfs.client.posix.attributes import (
    FLAG_XATTRS,
    fs_error,
    get_inode,
    patch_inode,
    without_privileges,
)
from dfs.client.posix.held_bytes import home_of, reserved_end
from dfs.client.posix.limits import LARGE_SIZE
from dfs.client.posix.namespace import Namespace
from dfs.client.posix.privileges import drop_capabilities
from dfs.errors import FsError
from dfs.volume import effects as fx
from dfs.volume import extents, held, holes, items
from dfs.volume.ageing import SMALL_FILE
from dfs.volume.items import DIR, REG, Inode
from dfs.volume.localtxn import CopiedRange, LocalTxn
from dfs.volume.trees import predecessor, tree
from dfs.volume.trees.predecessor import KeyRangeIndex, last_before
from dfs.volume.view import Txn, View

INLINE = 4 << 10  # bytes up to which a commit needs no chunk
FRAGMENTED = 32  # extents per 4 MiB of a file that trigger compaction
# So many inline extents count as one. They are read from memory and not from a chunk each, and
# merging many at once writes little more than their data, especially in a growing file.
INLINE_SHARE = 8
MAX_CHUNK_ITEM = 128  # bytes; a longer extent item must be inline
NEAR = 16 << 20  # extents up to so many bytes apart are looked up together
MAX_COUNTED = 1000  # extents that one transaction reads to count the data that it removes
STEP = 256  # extents (of up to 16 KiB each) that a copy, punch or seek handles per transaction
REACH = 512 << 20  # bytes around scattered writes whose extents are looked up in one step


class Uncounted(FsError):
    """A truncation removes too many extents of a sparse file to count them; see `DataCount`."""


class DataCount(NamedTuple):
    """The progress of counting the non-hole bytes of a file from some offset on."""

    offset: int  # up to which they are counted
    bytes: int = 0
    is_complete: bool = False


class ScatteredLookup:
    """Finds the extents that writes replace, even if their tree nodes do not fit into the cache.

    Splitting the transaction by offset would reorder the writes. Instead, each attempt continues
    where the last one raised `Missing`. Only items of the immutable tree are remembered, and the
    view's changes are read anew. Of the tree's extents before a write, only the last can reach it.
    """

    def __init__(self, ino: int) -> None:
        self._ino = ino
        self._valid_for: tuple[bytes, list[extents.Extent]] = b"", []  # the root, and the writes
        self._steps: list[list[extents.Extent]] = []  # that remain
        self._excerpt: dict[bytes, bytes] = {}
        self._fragmented = False

    def find(self, txn: Txn, new: list[extents.Extent]) -> tuple[list[extents.Extent], bool]:
        """Return the extents that may overlap `new`, and whether a written range is fragmented."""
        ino = self._ino
        view = txn.view
        if self._valid_for != (view.root, new):
            self._valid_for, self._steps, self._excerpt = (view.root, new), _lookup_steps(new), {}
        while self._steps:
            step = self._steps[-1]
            self._read_tree(view, step)
            self._fragmented = self._fragmented or _may_be_fragmented(txn, ino, step)
            self._steps.pop()
        txn.reads(items.group(ino, items.EXTENT))
        bounds = extents.bounds(ino, new[0].offset, new[-1].end + 1)
        index = KeyRangeIndex(view, *bounds, sorted(self._excerpt.items()))
        return extents.decode(index.near(self._key_ranges(new))), self._fragmented

    def _key_ranges(self, new: list[extents.Extent]) -> list[tuple[bytes, bytes]]:
        key = items.extent_key
        return [(key(self._ino, e.offset), key(self._ino, e.end + 1)) for e in new]

    def _read_tree(self, view: View, new: list[extents.Extent]) -> None:
        """Remember the tree's items at these writes, which mostly takes one leaf for each."""
        get_node = view.nodes.get
        ranges = self._key_ranges(new)
        if absent := tree.missing(get_node, view.root, sorted(chain.from_iterable(ranges))):
            raise tree.Missing(*absent)
        group = items.group(self._ino, items.EXTENT)
        neighbours: list[bytes] = []
        for low, high in ranges:
            try:
                if (last := predecessor.before(get_node, view.root, low)) is not None:
                    key, value = last
                    if key.startswith(group):
                        self._excerpt[key] = value
                self._excerpt.update(tree.scan(get_node, view.root, low, high))
            except tree.Missing as e:
                neighbours += e.hashes
        if neighbours:
            raise tree.Missing(*dict.fromkeys(neighbours))


def _may_be_fragmented(txn: Txn, ino: int, new: list[extents.Extent]) -> bool:
    """Whether compaction should look at the windows of these writes. This needs no fetch."""
    try:
        scans = (_scan_run(txn, ino, run) for run in nearby_runs(new))
        return any(is_fragmented for _, is_fragmented in scans)
    except tree.Missing:
        return True


def is_scattered(first: int, last: int) -> bool:
    """Whether the writes of a commit, from one offset to another, need a `ScatteredLookup`."""
    return last - first > REACH


def _lookup_steps(new: list[extents.Extent]) -> list[list[extents.Extent]]:
    """Split sorted extents into groups whose lookup covers about `REACH` bytes of the file."""
    steps: list[list[extents.Extent]] = []
    left = at = 0
    for extent in new:
        if left <= 0:
            steps.append([])
            left = REACH
        steps[-1].append(extent)
        left -= extent.end - at if extent.offset - at <= NEAR else items.MAX_EXTENT
        at = extent.end
    return steps


def _scan_run(txn: Txn, ino: int, run: list[extents.Extent]) -> tuple[list[extents.Extent], bool]:
    """Return the extents that may overlap nearby writes, and whether that range is fragmented."""
    old, seen = find_overwritten(txn, ino, [(e.offset, e.end + 1) for e in run])
    windows = 1 + (run[-1].end - run[0].offset) // items.MAX_EXTENT
    return old, seen > FRAGMENTED * (windows + 1)  # The scan also covers the preceding window.


class FileContents:
    """The operations that change a file's extents, and with them its inode and the volume's usage.

    `clear_privileges`: a change of contents also clears set-ID bits and file capabilities.
    `strays` gets the inline extents of files that are not small, from each attempt.
    """

    def __init__(
        self,
        namespace: Namespace,
        *,
        clear_privileges: bool,
        strays: StrayExtents | None = None,
    ) -> None:
        self._strays = strays
        self._namespace = namespace
        self._clear_privileges = clear_privileges

    def write(
        self,
        txn: Txn,
        ino: int,
        inode: Inode,
        new: list[extents.Extent],
        now: int,
        *,
        scan: bool,
        lookup: ScatteredLookup | None = None,
    ) -> tuple[int, bool]:
        """Write extents over the file's contents. Returns (new size, whether it is fragmented).

        `now` is the modification time; 0 leaves the times alone. The quota was checked when the
        writes were accepted. `scan=False` skips counting the existing extents. It also records no
        read for conflict detection, so it is only correct under the write lease. All attempts of
        a transaction pass the same `lookup`.
        """
        size = inode.size
        all_inline = True
        written = grown = 0
        for extent in new:
            written += extent.length
            all_inline = all_inline and extent.data is not None
            if (end := extent.offset + extent.length) > size:
                grown += end - size if extent.offset < size else extent.length
                size = end
        fragmented = False
        gaps = holes.known(inode.flags, inode.dataver) if inode.flags else 0
        data = 0 if gaps else grown
        if lookup is not None and not is_scattered(new[0].offset, new[-1].offset):
            lookup = None
        runs = list(nearby_runs(new)) if len(new) > 1 and lookup is None else [new]
        if scan and len(runs) > 1 and inode.dataver:
            _require_leaves(txn, ino, runs)
        for run in runs:
            start = run[0].offset
            end = run[-1].end
            if not inode.dataver:  # the file is empty, and a concurrent first write conflicts
                txn.reads(items.group(ino, items.EXTENT))
                old: list[extents.Extent] = []
            elif lookup is not None:
                old, fragmented = lookup.find(txn, run)
            elif scan:
                old, crowded = _scan_run(txn, ino, run)
                fragmented = fragmented or crowded
            elif start >= inode.size and (not all_inline or end - start >= INLINE):
                old = []  # an append that will not be merged needs no lookup
            elif _replace_pages(txn, ino, run):
                self._report_stray(ino, size, run)
                continue
            elif len(run) == 1:
                old = _find_touched(txn, ino, start, end + 1)
            else:
                old = _find_touched_by_each(txn, ino, run)
            if gaps and inode.dataver:
                data += sum([e.length for e in run]) - extents.shared(run, old)
            joined = merge_inline(old, run) if old and all_inline else run
            self._report_stray(ino, size, joined, is_append=start == inode.size)
            if old:
                _note_cut(txn, ino, old)
                txn.extend(extents.plan_write(ino, old, joined))
            else:
                _put_extents(txn, ino, run)
        self._changed(txn, ino, inode, size, now, data, admitted=True)
        if inode.dataver:  # An append counts too, so that its mount cleans after earlier writers.
            self._namespace.discarded(written - data or 1)
        return size, fragmented

    def _report_stray(
        self, ino: int, size: int, new: Sequence[extents.Extent], *, is_append: bool = False
    ) -> None:
        if size > SMALL_FILE and self._strays is not None:
            add = self._strays.add_appended if is_append and len(new) == 1 else self._strays.add
            for extent in new:
                if extent.data is not None:
                    add(ino, extent.offset, extent.length)

    def truncate(
        self, txn: Txn, ino: int, size: int, now: int, counted: DataCount | None = None
    ) -> None:
        """Shrink the file, or extend it with a hole. Raises `Uncounted`, unless it is `counted`.

        As on ext4, space that is reserved beyond the end stays only if the file grows.
        """
        inode = _regular(txn, ino)
        data = 0
        if size < inode.size:
            data = -_data_removed(txn, ino, inode, size, counted)
            old = scan_extents(txn, ino, size, size)
            _note_cut(txn, ino, old[-1:])
            txn.extend(extents.plan_truncate(ino, old, size))
        self._changed(txn, ino, inode, size, now, data, reserved=0 if size <= inode.size else None)

    def allocate(
        self,
        txn: Txn,
        ino: int,
        zeros: extents.Extent,
        end: int,
        now: int,
        *,
        replace: bool,
        keep_size: bool = False,
    ) -> tuple[int, int]:
        """Fill the holes from `zeros.offset` towards `end` with references to that chunk of zeros.

        `replace` also replaces the data. The file grows if it is shorter, or with `keep_size`
        reserves the space beyond its end. Returns its size and the offset reached, which is before
        `end` if the range needs or has more than `STEP` extents.
        """
        inode = _regular(txn, ino)
        start = zeros.offset
        if keep_size and start >= inode.size:
            self.reserve(txn, ino, end, now)
            return inode.size, end
        end = min(end, inode.size) if keep_size else end
        old, end = _first_extents(txn, ino, start, min(end, start + STEP * zeros.length))
        whole = extents.Extent(start, end - start, None)
        if replace:
            _punch(txn, ino, old, start, end)
        for gap in extents.plan_read([] if replace else old, start, end - start):
            if gap.kind == extents.HOLE:
                txn.extend([part.put(ino) for part in _tiled(zeros, gap.offset, gap.length)])
        size = max(inode.size, end)
        existing = extents.shared([whole], old)
        data = whole.length - existing
        if replace or size != inode.size:
            self._changed(txn, ino, inode, size, now, data)
        elif data:  # No byte changes, so other sites must not take this for a new version.
            self._fill_holes(txn, ino, inode, data, admitted=False)
            # Only the new time tells a reintegration that this is no compaction.
            ctime = now + 1 if now == inode.ctime else now
            patch_inode(txn, ino, (items.F_CTIME, fx.LAST, ctime))
        if replace:
            self._namespace.discarded(existing)
        return size, end

    def reserve(self, txn: Txn, ino: int, end: int, now: int) -> None:
        """Reserve space from the end of a file up to `end`, without changing its size."""
        inode = _regular(txn, ino)
        before = max(inode.size, reserved_end(txn, ino, inode))
        if end > before:
            self._namespace.charge(txn, 0, 0, held=end - before, directory=home_of(ino, inode))
            txn.put(items.xattr_key(ino, held.RESERVED), held.encode_reserved(end))
            flags = items.F_FLAGS, fx.SET, inode.flags | FLAG_XATTRS
            patch_inode(txn, ino, flags, (items.F_CTIME, fx.LAST, now))

    def replace(
        self, txn: Txn, ino: int, seen: Sequence[extents.Extent], new: Sequence[extents.Extent]
    ) -> bool:
        """Replace `seen` by extents with the same bytes. Returns False if `seen` is outdated."""
        start = seen[0].offset
        end = seen[-1].end
        old = overlapping(scan_extents(txn, ino, start, end), start, end)
        if old != list(seen):
            return False
        txn.extend(extents.plan_write(ino, old, new))
        filled = sum([e.length for e in new]) - sum([e.length for e in old])
        self._fill_holes(txn, ino, get_inode(txn, ino), filled, admitted=True)
        return True

    def _fill_holes(self, txn: Txn, ino: int, inode: Inode, size: int, *, admitted: bool) -> None:
        """Count `size` bytes of holes that have become stored zeros."""
        gaps = holes.known(inode.flags, inode.dataver)
        if gaps and size:
            filled = min(gaps, size)
            flags = holes.noted(inode.flags, inode.dataver, gaps - filled)
            patch_inode(txn, ino, (items.F_FLAGS, fx.SET, flags))
            home = home_of(ino, inode)
            self._namespace.charge(txn, 0, 0, held=filled, admitted=admitted, directory=home)

    def replace_unchanged(
        self, txn: Txn, ino: int, seen: Sequence[extents.Extent], new: Sequence[extents.Extent]
    ) -> int:
        """Like `replace`, but skip the ranges that have changed, and fill no holes.

        Returns the number of extents that this saves.
        """
        current = scan_extents(txn, ino, seen[0].offset, seen[-1].end)
        effects = extents.plan_write(ino, current, extents.still_valid(new, seen, current))
        txn.extend(effects)
        return len(current) - len(scan_extents(txn, ino, seen[0].offset, seen[-1].end))

    def clear(
        self, txn: Txn, ino: int, start: int, end: int, now: int, *, min_size: int = 0
    ) -> tuple[int, int]:
        """Punch a hole from `start` towards `end`, and extend the file to `min_size`.

        Returns the file's size and the end of the hole, which is before `end` if the range has more
        than `STEP` extents.
        """
        inode = _regular(txn, ino)
        data = 0
        if start < end:
            old, end = _first_extents(txn, ino, start, end)
            data = -extents.shared([extents.Extent(start, end - start, None)], old)
            _punch(txn, ino, old, start, end)
        size = max(inode.size, min_size)
        reserved = reserved_end(txn, ino, inode)
        if start < reserved <= end:  # Only the end of a reservation can be given back.
            reserved = start
        if start < end or size != inode.size:
            self._changed(txn, ino, inode, size, now, data, reserved=reserved)
        return size, end

    def clone(
        self, txn: Txn, source: int, start: int, ino: int, at: int, length: int, now: int
    ) -> tuple[int, int]:
        """Make a range of a file share the extents of another range, which must not overlap it.

        Returns the file's size and the number of bytes copied. That is less than `length` if the
        source ends or a range has more than `STEP` extents. It is 0 only at the end of the source.
        """
        original = _regular(txn, source)
        length = max(0, min(length, original.size - start))
        inode = _regular(txn, ino)
        if not length:
            return inode.size, 0
        found, end = _first_extents(txn, source, start, start + length)
        old, stop = _first_extents(txn, ino, at, at + end - start)
        length = stop - at
        end = start + length
        parts = [e.part(max(e.offset, start), min(e.end, end)) for e in found if e.offset < end]
        _punch(txn, ino, old, at, at + length)
        parts = [e._replace(offset=e.offset - start + at) for e in parts]
        txn.extend([e.put(ino) for e in parts])
        if isinstance(txn, LocalTxn):
            txn.copied = CopiedRange(source, original.dataver, start, at, at + length)
        size = max(inode.size, at + length)
        self._report_stray(ino, size, parts)
        copied = sum([e.length for e in parts])
        replaced = extents.shared([extents.Extent(at, length, None)], old)
        self._changed(txn, ino, inode, size, now, copied - replaced)
        self._namespace.discarded(min(copied, replaced))  # `_changed` reports a net loss.
        return size, length

    @property
    def may_fill_holes(self) -> bool:
        """Whether compaction may fill small holes, which would then count towards a quota."""
        return not self._namespace.quota.limited

    def mode_after(self, mode: int) -> int:
        """Return the permission bits after a write. They apply as soon as write(2) returns."""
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
        reserved: int | None = None,
    ) -> None:
        """Update the inode and the volume's usage.

        `data` is the change in non-hole bytes, and `reserved` a lower `reserved_end`.
        """
        if not admitted and size > max(inode.size, LARGE_SIZE):
            self._namespace.quota.admit_size(txn.get, size, size - inode.size)
        changes: list[fx.Change] = [(items.F_DATAVER, fx.ADD, 1)]
        if now:
            # The attributes or names may have changed after the data was written.
            changes.append((items.F_CTIME, fx.LAST, max(now, inode.ctime)))
            changes.append((items.F_MTIME, fx.LAST, now))
        if size != inode.size:
            changes.append((items.F_SIZE, fx.SET, size))
            if self._strays is not None:
                self._strays.resize(ino, size)
                if 0 < inode.size <= SMALL_FILE < size:
                    self._strays.add(ino, 0, inode.size)
        growth = size - inode.size
        if inode.flags or growth != data:  # Otherwise the file has no holes, before or after.
            gaps = holes.known(inode.flags, inode.dataver) + growth - data
            flags = holes.noted(inode.flags, inode.dataver + 1, min(gaps, size))
            if flags != inode.flags:
                changes.append((items.F_FLAGS, fx.SET, flags))
            growth = size - holes.known(flags, inode.dataver + 1) - held.data_bytes(inode)
        if self._clear_privileges:
            if (mode := without_privileges(inode.mode)) != inode.mode:
                changes.append((items.F_MODE, fx.SET, mode))
            drop_capabilities(txn, ino, inode)
        txn.patch(items.inode_key(ino), changes)
        if inode.flags & FLAG_XATTRS and (size != inode.size or reserved is not None):
            growth += _shorten_reservation(txn, ino, inode, size, reserved)
        if growth or size != inode.size:
            home = home_of(ino, inode) if self._namespace.quota.by_directory else 0
            self._namespace.charge(
                txn, size - inode.size, 0, held=growth, admitted=admitted, directory=home
            )


def _shorten_reservation(txn: Txn, ino: int, inode: Inode, size: int, end: int | None) -> int:
    """Follow a new size or `reserved_end`, and return the change in the bytes beyond the end."""
    before = reserved_end(txn, ino, inode)
    after = before if end is None else end
    key = items.xattr_key(ino, held.RESERVED)
    if before and after <= size:
        txn.delete(key)
    elif after != before:
        txn.put(key, held.encode_reserved(after))
    return max(0, after - size) - max(0, before - inode.size)


def _tiled(zeros: extents.Extent, start: int, length: int) -> Iterator[extents.Extent]:
    """Cover a range with parts of one extent, which begin at multiples of its length."""
    end = start + length
    while start < end:
        stop = min(end, (start // zeros.length + 1) * zeros.length)
        yield zeros._replace(offset=start, length=stop - start, chunk_offset=start % zeros.length)
        start = stop


def _replace_pages(txn: Txn, ino: int, run: Sequence[extents.Extent]) -> bool:
    """Write the extents if each has the exact range of an old one, as a database's pages do."""
    for extent in run:
        old = txn.view.get(items.extent_key(ino, extent.offset))
        if old is None or items.decode_extent(old)[0] != extent.length:
            return False
    _put_extents(txn, ino, run)
    return True


def _put_extents(txn: Txn, ino: int, run: Sequence[extents.Extent]) -> None:
    for extent in run:
        _, key, value = extent.put(ino)
        txn.put(key, value)


def _find_touched(txn: Txn, ino: int, start: int, end: int) -> list[extents.Extent]:
    """`find_extents` for a short range. If no extent begins in it, one search is enough."""
    last = last_before(txn.view, *extents.bounds(ino, start, end))
    if last is None:
        return []
    if last[0] < items.extent_key(ino, start):
        return extents.decode((last,))
    return find_extents(txn, ino, start, end)


def _find_touched_by_each(
    txn: Txn, ino: int, run: Sequence[extents.Extent]
) -> list[extents.Extent]:
    """`_find_touched` for several writes, between which thousands of extents can lie."""
    found: dict[int, extents.Extent] = {}
    for close in nearby_runs(run, INLINE):
        for extent in _find_touched(txn, ino, close[0].offset, close[-1].end + 1):
            found[extent.offset] = extent
    return list(found.values())


def _punch(txn: Txn, ino: int, old: Sequence[extents.Extent], start: int, end: int) -> None:
    # Reintegration recognises a new hole by its range, and scans and checkpoints jump over it.
    if old:
        across = [e for e in old if e.offset < start or e.end > end]
        _note_cut(txn, ino, across)
        txn.delete_range(items.extent_key(ino, start), items.extent_key(ino, end))
        txn.extend(extents.plan_punch(ino, across, start, end))


def _note_cut(txn: Txn, ino: int, old: Sequence[extents.Extent]) -> None:
    """Add extents to `LocalTxn.seen`, so that reintegration can tell their rest from new data."""
    if isinstance(txn, LocalTxn):
        for extent in old:
            if extent.data is None:
                # `get` would need the leaves of all scattered writes in the cache at once.
                _, key, value = extent.put(ino)
                txn.note_scanned(key, value)


def _require_leaves(txn: Txn, ino: int, runs: Sequence[Sequence[extents.Extent]]) -> None:
    """Raise one `Missing` for all runs, so that the operation does not start again for each."""
    keys = [key for run in runs for key in extents.bounds(ino, run[0].offset, run[-1].end + 1)]
    if absent := tree.missing(txn.view.nodes.get, txn.view.root, keys):
        raise tree.Missing(*absent)


def _regular(txn: Txn, ino: int) -> Inode:
    inode = get_inode(txn, ino)
    if inode.kind != REG:
        raise fs_error(errno.EISDIR if inode.kind == DIR else errno.EINVAL)
    return inode


def _first_extents(txn: Txn, ino: int, start: int, end: int) -> tuple[list[extents.Extent], int]:
    """Return about `STEP` extents of a range at most, and the offset that they cover up to."""
    found = overlapping(find_extents(txn, ino, start, end, STEP + 1), start, end)
    return (found[:-1], found[-1].offset) if len(found) > STEP else (found, end)


def _data_removed(txn: Txn, ino: int, inode: Inode, size: int, counted: DataCount | None) -> int:
    """The non-hole bytes that a truncation removes. Raises `Uncounted`."""
    if not holes.known(inode.flags, inode.dataver):
        return inode.size - size
    if not size:
        return held.data_bytes(inode)
    # If another client has written since, only the number of holes is off, and only by that write.
    count = counted or count_data_page(txn, ino, DataCount(size))
    if not count.is_complete:
        raise Uncounted("the data of a sparse file must be counted first", errno.EAGAIN)
    return min(count.bytes, held.data_bytes(inode))


def count_data_page(txn: Txn, ino: int, count: DataCount) -> DataCount:
    """Continue a count with up to `MAX_COUNTED` extents."""
    found = find_extents(txn, ino, count.offset, items.MAX_OFFSET, MAX_COUNTED)
    total = count.bytes + extents.beyond(found, count.offset)
    if len(found) < MAX_COUNTED:
        return DataCount(items.MAX_OFFSET, total, is_complete=True)
    return DataCount(found[-1].end, total)


def find_data(txn: Txn, ino: int, start: int) -> int:
    """Return the first offset from `start` on that has data. Raises ENXIO if there is none."""
    size = get_inode(txn, ino).size
    if start < size:
        if overlapping(find_extents(txn, ino, start, start + 1), start, start + 1):
            return start
        behind = items.group_end(items.group(ino, items.EXTENT))
        for key, _ in txn.scan_range(items.extent_key(ino, start), behind, 1):
            if (found := items.suffix_u64(key)) < size:
                return found
    raise fs_error(errno.ENXIO)


def find_hole(txn: Txn, ino: int, start: int, limit: int | None = None) -> int:
    """Return the first offset from `start` on that is in a hole, or the end of the file.

    The search also stops after `limit` extents. Only a result of `start` then proves a hole.
    """
    size = get_inode(txn, ino).size
    if start >= size:
        raise fs_error(errno.ENXIO)
    at = start
    end = size if limit is None else min(size, start + limit * items.MAX_EXTENT)
    for extent in find_extents(txn, ino, start, end, limit):
        if extent.offset > at:
            break
        at = max(at, extent.end)
    return min(at, size)


def scan_extents(txn: Txn, ino: int, start: int, end: int) -> list[extents.Extent]:
    """Return the committed extents that may overlap a range, in order."""
    return extents.decode(txn.scan_range(*extents.bounds(ino, start, end)))


def chunks_of(txn: Txn, ino: int) -> list[bytes]:
    """COMPAT(0.3): the IDs of a small file's chunks, in the order of their first use."""
    found = (items.decode_extent(value) for _, value in txn.scan(items.group(ino, items.EXTENT)))
    return list(dict.fromkeys(extent[2] for extent in found if extent[1]))


def find_overwritten(
    txn: Txn, ino: int, ranges: Sequence[tuple[int, int]]
) -> tuple[list[extents.Extent], int]:
    """Return the extents that may overlap sorted ranges, and an estimate of the fragmentation.

    The estimate counts all extents from the first to the last range, with a discount for inline
    ones. Of the extents that begin before a range, only the last can reach into it. The others are
    not read, which keeps appends and scattered writes cheap. The transaction must not have changed
    extents in these ranges.
    """
    txn.reads(items.group(ino, items.EXTENT))
    stretch = KeyRangeIndex(txn.view, *extents.bounds(ino, ranges[0][0], ranges[-1][1]))
    found = stretch.near(
        [(items.extent_key(ino, start), items.extent_key(ino, end)) for start, end in ranges]
    )
    sample, each = stretch.sample()
    inline = sum([len(value) > MAX_CHUNK_ITEM for _, value in sample])
    return extents.decode(found), each * (len(sample) - inline + -(-inline // INLINE_SHARE))


def crowded_windows(txn: Txn, ino: int, start: int, end: int, many: int) -> list[int]:
    """Return the numbers of the 4 MiB windows of a range in which at least `many` extents begin.

    The result may include windows whose extents were recently replaced or removed.
    """
    size = items.MAX_EXTENT

    def edge(key: bytes) -> bytes:
        return items.extent_key(ino, (items.suffix_u64(key) // size + 1) * size)

    keys = items.extent_key(ino, start - start % size), items.extent_key(ino, end)
    parts = KeyRangeIndex(txn.view, *keys).parts(edge)
    numbers = [items.suffix_u64(key) // size - 1 for key, count in parts.items() if count >= many]
    return sorted(numbers)


def find_extents(
    txn: Txn, ino: int, start: int, end: int, limit: int | None = None
) -> list[extents.Extent]:
    """Like `scan_extents`, but read only one extent before the range and up to `limit` in it.

    The transaction must not have changed extents in the range. The read is not recorded for
    conflict detection.
    """
    low, _ = extents.bounds(ino, start, start)
    key = items.extent_key(ino, start)
    before = last_before(txn.view, low, key)
    found = txn.scan_range(key, items.extent_key(ino, end), limit)
    return extents.decode(found if before is None else [before, *found])


def next_extents(txn: Txn, ino: int, start: int, end: int, limit: int) -> list[extents.Extent]:
    """Return about `limit` extents of a range, the first of them cut at `start`.

    This is the way to read a live file in pages. Background rewriting moves the borders of extents
    and leaves the inode alone. The next bytes may by now be in an extent with an earlier key, so a
    scan from the last key would skip them.
    """
    if start >= end:
        return []
    found = find_extents(txn, ino, start, end, limit)
    return [e.part(max(e.offset, start), e.end) for e in found if e.end > start]


def overlapping(found: Sequence[extents.Extent], start: int, end: int) -> list[extents.Extent]:
    """Select the extents that overlap a range."""
    return [e for e in found if e.offset < end and e.end > start]


def extents_of(segments: Sequence[DirtySegment]) -> list[extents.Extent]:
    """Convert uploaded or inline segments to extents. Adjacent inline segments are merged."""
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
    """Convert an uploaded or inline segment to an extent."""
    if isinstance(s.source, ChunkUpload):
        return extents.in_chunk(s.start, s.length, s.source.chunk_id, s.at, s.source.length)
    return extents.Extent(s.start, s.length, bytes(s.source[s.at : s.at + s.length]))


def split_inline(new: Sequence[extents.Extent], limit: int) -> list[extents.Extent]:
    """Split inline extents into parts of at most `limit` bytes."""
    return [e.part(at, min(at + limit, e.end)) for e in new for at in range(e.offset, e.end, limit)]


def shift_extents(new: Sequence[extents.Extent], start: int, by: int) -> list[extents.Extent]:
    """Move the extents from `start` on by `by` bytes. An extent across `start` is split."""
    if not by:
        return list(new)
    found: list[extents.Extent] = []
    for e in new:
        if e.offset < start < e.end:
            found += (e.part(e.offset, start), e.part(start, e.end)._replace(offset=start + by))
        else:
            found.append(e if e.offset < start else e._replace(offset=e.offset + by))
    return found


def nearby_runs(new: Sequence[extents.Extent], gap: int = NEAR) -> Iterator[list[extents.Extent]]:
    """Group extents that are close enough for one lookup of the extents that they replace."""
    run: list[extents.Extent] = []
    for extent in new:
        if run and extent.offset - run[-1].end > gap:
            yield run
            run = []
        run.append(extent)
    if run:
        yield run


def merge_inline(old: Sequence[extents.Extent], new: list[extents.Extent]) -> list[extents.Extent]:
    """Merge a new inline extent with the inline extents that it touches, up to `INLINE` bytes.

    A file that grows by small appends then has one item per `INLINE` bytes, not one per append.
    """
    if len(new) != 1 or not old:
        return new
    joined = new[0]
    for e in reversed(old):
        if e.data is None or e.end < joined.offset or e.offset > joined.end:
            continue
        start = min(e.offset, joined.offset)
        end = max(e.end, joined.end)
        if end - start <= INLINE:
            content = bytearray(end - start)
            content[e.offset - start : e.end - start] = e.data
            content[joined.offset - start : joined.end - start] = joined.data or b""
            joined = extents.inline(start, content)
    return [joined]
