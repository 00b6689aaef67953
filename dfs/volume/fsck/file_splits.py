"""Splits salvaged files at lost ranges that are too long to mark as lost.

A mark covers 4 MiB, and a sparse file may have exabytes. An unmarked range would read as zeros, so
the file ends there. The data after it gets a new inode, which the repair names in `lost+found`.

A file with two cuts thus has three parts. Part 0 keeps the inode. Parts 1 and 2 each become a file
that begins with the part's first extent.
"""

from bisect import bisect_right, insort
from collections.abc import Callable, Iterable
from contextlib import suppress

from dfs.errors import Corrupt
from dfs.volume import holes, items
from dfs.volume.overlay import Item, Overlay

_INVARIANT = "V3"  # under which fsck reports lost tree nodes
_Part = list[tuple[int, bytes]]  # (offset in the old file, encoded extent), in ascending order


class FileSplits:
    """Call `add` for each place, `read` the items of the files in `cuts`, and then `apply`."""

    def __init__(self) -> None:
        self.cuts: dict[int, list[int]] = {}  # inode -> ascending offsets
        self._parts: dict[tuple[int, int], _Part] = {}  # by (inode, number of the part)

    def add(self, ino: int, offset: int) -> None:
        """Plan a cut at an offset that no extent crosses."""
        insort(self.cuts.setdefault(ino, []), offset)

    def read(self, page: Iterable[Item]) -> None:
        """Keep the extents after the cuts. The items must come in key order."""
        for key, value in page:
            ino = int.from_bytes(key[:8])
            if ino not in self.cuts or key[8] != items.EXTENT:
                continue
            offset = items.suffix_u64(key)
            part_number = bisect_right(self.cuts[ino], offset)
            if part_number > 0:
                part = self._parts.setdefault((ino, part_number), [])
                part.append((offset, value))

    def apply(self, state: Overlay, mint: Callable[[], int]) -> list[tuple[str, str]]:
        """Split the files, and return (invariant, message) pairs. `mint` allocates inodes."""
        messages = []
        for ino, offsets in self.cuts.items():
            messages.append(_truncate(state, ino, size=offsets[0]))
        for (ino, _), part in self._parts.items():
            messages.append(_store_part(state, ino, part, new_ino=mint()))
        return [(_INVARIANT, message) for message in messages]


def _truncate(state: Overlay, ino: int, size: int) -> str:
    """End a file at its first cut, and return a message."""
    end = items.group_end(items.group(ino, items.EXTENT))
    state.delete_range(items.extent_key(ino, size), end)
    key = items.inode_key(ino)
    value = state.get(key)
    if value:
        with suppress(Corrupt):  # The repair recreates such an inode from its extents.
            inode = items.Inode.decode(value)
            inode.size = size
            inode.flags = holes.plain(inode.flags)
            state.put(key, inode.encode())
    return f"inode {ino}: cut it at byte {size}, in a lost range too long to mark"


def _store_part(state: Overlay, ino: int, part: _Part, new_ino: int) -> str:
    """Store the extents of a part under a new inode number, and return a message."""
    start, _ = part[0]
    for offset, extent in part:
        state.put(items.extent_key(new_ino, offset - start), extent)
    return f"inode {ino}: moved data from byte {start} on to the start of inode {new_ino}"
