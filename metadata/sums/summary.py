"""What one leaf of a tree adds to the sums of its volume.

The attributes of an inode can continue in the next leaf, so the parts at the borders of leaves are
added up separately. `dfs.volume.held` defines held bytes and extra bytes.
"""

from collections import defaultdict
from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

from dfs.base.ids import ROOT_INO
from dfs.volume import held, holes, items
from dfs.volume.ageing import SHORT_EXTENT, SMALL_FILE
from dfs.volume.dead_space import ID_PREFIX
from dfs.volume.items import IN_CHUNK
from dfs.volume.trees.node import TreeNode

# A client can write any number into an item, so sizes are capped at these limits.
LARGEST = (1 << 63) - 1  # the largest integer in SQLite
MAX_CHUNK = 1 << 26  # bytes of a chunk
_LAST_WINDOW = items.MAX_OFFSET // items.MAX_EXTENT
_POSITIONS = (1 << 31) - 1  # a prime modulus, with which the sums of all leaves fit into 64 bits
_INO_SIZE = 8  # A key begins with the inode number. The next byte is the kind of the item.
NO_DIRECTORY = LARGEST  # stands for the directory of orphans

Sums = tuple[int, int, int, int]  # file sizes, files, directories and held bytes below a directory
_SIZE, _FILES, _DIRECTORIES, _HELD = range(4)
NOTHING = 0, 0, 0, 0


def plus(a: Sums, b: Sequence[int], sign: int = 1) -> Sums:
    """Return the sum, or with `sign` -1 the difference."""
    size, files, directories, held_bytes = a
    return (
        size + sign * b[_SIZE],
        files + sign * b[_FILES],
        directories + sign * b[_DIRECTORIES],
        held_bytes + sign * b[_HELD],
    )


def _position(start: int, end: int) -> int:
    """Add up the offsets of the bytes in a range.

    No other n bytes of a file reach the sum of its last n bytes. The sum thus identifies a tail,
    however its extents are spread over leaves.
    """
    return (start + end - 1) * (end - start) // 2 % _POSITIONS


class InodePart(NamedTuple):
    """What some items say about an inode. The parts of all leaves add up."""

    home: int = 0  # the directory in which they count; 0 without the INODE item
    size: int = 0
    attributes: int = 0
    reserved_end: int = 0
    head: int = 0  # inline bytes at offsets that a small file has too
    inline: int = 0  # bytes, including `head`
    position: int = 0  # the sum of `_position` over the inline extents

    def stray_correction(self, ino: int) -> WindowPart:
        """Correct the windows' stray bytes, which were counted without knowing the file's size."""
        if self.size <= SMALL_FILE:
            return WindowPart(ino, number=0, stray=0)
        start = self.size - self.inline
        is_at_end = self.position % _POSITIONS == _position(start, self.size)
        if is_at_end and self.inline <= SMALL_FILE:
            return WindowPart(ino, start // items.MAX_EXTENT, stray=self.head - self.inline)
        return WindowPart(ino, number=0, stray=self.head)

    @property
    def extra(self) -> int:
        """See `held.extra_bytes`."""
        return held.extra_bytes(self.size, self.attributes, self.reserved_end)


class WindowPart(NamedTuple):
    """The extents of one window in one leaf; see `dfs.volume.ageing`.

    A seam between two leaves is not counted.
    """

    ino: int
    number: int
    stray: int  # bytes
    seams: int = 0
    joinable: int = 0  # bytes of the extents at those seams
    # (prefix of the ID, length, bytes that the extents use, number of extents)
    chunks: Sequence[tuple[bytes, int, int, int]] = ()


class LeafSummary(NamedTuple):
    """The stored form of a summary."""

    contents: Sequence[Sequence[int]]  # (directory, *Sums) of what is directly in a directory
    directories: Sequence[tuple[int, int]]  # (directory, parent)
    borders: Sequence[Sequence[int]]  # (inode, *InodePart) if its items may be in other leaves too
    windows: Sequence[WindowPart]  # plain tuples after decoding
    inline: int  # bytes


class _Summarizer:
    def __init__(self) -> None:
        self.contents: dict[int, Sums] = defaultdict(lambda: NOTHING)
        self.directories: list[tuple[int, int]] = []
        self.windows: list[WindowPart] = []
        self.inline = 0

    def add(self, directory: int, sums: Sums) -> None:
        self.contents[directory] = plus(self.contents[directory], sums)

    def add_inode(self, ino: int, value: bytes) -> tuple[int, int]:
        """Count an INODE item, and return the `home` and the `size` of its `InodePart`."""
        inode = items.decode(value, items.INODE_FIELDS)
        kind = inode[items.F_KIND]
        parent = inode[items.F_PARENT]
        is_directory = kind == items.DIR
        size = min(max(0, inode[items.F_SIZE]), LARGEST) if kind == items.REG else 0
        data = max(0, size - holes.known(inode[items.F_FLAGS], inode[items.F_DATAVER]))
        if inode[items.F_NLINK] <= 0 or not 0 < parent < NO_DIRECTORY:
            parent = NO_DIRECTORY
        if ino != ROOT_INO:
            self.add(parent, (size, not is_directory, is_directory, data))
            if is_directory and parent != NO_DIRECTORY:
                self.directories.append((ino, parent))
        home = ino if is_directory else parent
        return home, size

    def add_window(self, ino: int, number: int, found: Sequence[tuple[int, bytes]]) -> InodePart:
        """Count the (offset, value) of a window's extents, and return what is inline."""
        chunks: dict[tuple[bytes, int], tuple[int, int]] = {}
        head = stray = position = seams = joinable = 0
        window_end = (number + 1) * items.MAX_EXTENT
        run_end = counted_end = -1
        for offset, value in found:
            extent = items.decode_extent(value)
            if extent[IN_CHUNK] == 1:
                length, _, chunk_id, _, chunk_length = extent
                chunk = chunk_id[:ID_PREFIX], min(chunk_length, MAX_CHUNK)
                used, count = chunks.get(chunk, (0, 0))
                chunks[chunk] = used + length, count + 1
            else:
                length, _, _ = extent
                position += _position(offset, offset + length)
                if offset + length <= SMALL_FILE:
                    head += length
                else:
                    stray += length
            end = offset + length
            if length < SHORT_EXTENT and end <= window_end:
                if offset == run_end:
                    seams += 1
                    joinable += end - counted_end
                    counted_end = end
                else:
                    counted_end = offset
                run_end = end
        self.inline += head + stray
        if (chunks or stray) and number <= _LAST_WINDOW:
            uses = [(*chunk, *use) for chunk, use in chunks.items()]
            self.windows.append(WindowPart(ino, number, stray, seams, joinable, uses))
        return InodePart(head=head, inline=head + stray, position=position % _POSITIONS)


def summarize(leaf: TreeNode) -> LeafSummary:
    """Return the summary of a leaf. Raises `Corrupt`."""
    found = _Summarizer()
    borders = []
    last = leaf.keys[-1][:_INO_SIZE] if leaf.keys else b""
    pairs = zip(leaf.keys, leaf.values, strict=True)
    for prefix, group in groupby(pairs, lambda pair: pair[0][:_INO_SIZE]):
        ino = int.from_bytes(prefix)
        if not ROOT_INO <= ino < NO_DIRECTORY:
            continue
        home = size = attributes = reserved_end = head = inline = position = 0
        windows: dict[int, list[tuple[int, bytes]]] = defaultdict(list)
        for key, value in group:
            kind = key[_INO_SIZE]
            if kind == items.INODE:
                home, size = found.add_inode(ino, value)
            elif kind == items.EXTENT:
                offset = int.from_bytes(key[items.GROUP_SIZE :])
                windows[offset // items.MAX_EXTENT].append((offset, value))
            elif kind == items.XATTR and key[items.GROUP_SIZE :] == held.RESERVED:
                reserved_end = held.decode_reserved(value)
            elif kind == items.XATTR:
                attributes += held.attribute_bytes(key, value)
        for number, in_window in windows.items():
            added = found.add_window(ino, number, in_window)
            head += added.head
            inline += added.inline
            position += added.position
        part = InodePart(home, size, attributes, reserved_end, head, inline, position)
        # All items of an inode are in this leaf if its INODE item is, and another inode follows.
        if home and prefix != last:
            if attributes or reserved_end:
                found.add(home, (0, 0, 0, held.extra_bytes(size, attributes, reserved_end)))
            if inline and (correction := part.stray_correction(ino)).stray:
                found.windows.append(correction)
        elif any(part):
            borders.append((ino, *part))
    contents = [(ino, *(min(n, LARGEST) for n in sums)) for ino, sums in found.contents.items()]
    return LeafSummary(contents, found.directories, borders, found.windows, found.inline)
