"""Splits salvaged files at lost ranges that are too long to mark as lost.

A mark covers 4 MiB, and a sparse file may have exabytes. An unmarked range would read as zeros, so
the file ends there. The data after it gets a new inode, which the repair names in `lost+found`.
"""

from bisect import bisect_right, insort
from collections.abc import Callable, Iterable
from contextlib import suppress

from dfs.errors import Corrupt
from dfs.volume import holes, items
from dfs.volume.overlay import Item, Overlay


class FileSplits:
    """Call `add` for each place, `read` the items of the files in `cuts`, and then `apply`."""

    def __init__(self) -> None:
        self.cuts: dict[int, list[int]] = {}  # inode -> ascending offsets
        self._parts: dict[tuple[int, int], list[tuple[int, bytes]]] = {}  # by inode and number

    def add(self, ino: int, offset: int) -> None:
        """Plan a cut at an offset that no extent crosses."""
        insort(self.cuts.setdefault(ino, []), offset)

    def read(self, page: Iterable[Item]) -> None:
        """Keep the extents after the cuts. The items must come in key order."""
        for key, value in page:
            if (ino := int.from_bytes(key[:8])) in self.cuts and key[8] == items.EXTENT:
                offset = items.suffix_u64(key)
                if number := bisect_right(self.cuts[ino], offset):
                    self._parts.setdefault((ino, number), []).append((offset, value))

    def apply(self, state: Overlay, mint: Callable[[], int]) -> list[tuple[str, str]]:
        """Split the files, and return messages. `mint` allocates inode numbers."""
        done = []
        for ino, (size, *_) in self.cuts.items():
            end = items.group_end(items.group(ino, items.EXTENT))
            state.delete_range(items.extent_key(ino, size), end)
            if value := state.get(key := items.inode_key(ino)):
                with suppress(Corrupt):  # The repair recreates such an inode from its extents.
                    inode = items.Inode.decode(value)
                    inode.size, inode.flags = size, holes.plain(inode.flags)
                    state.put(key, inode.encode())
            done.append(f"inode {ino}: cut it at byte {size}, in a lost range too long to mark")
        for (ino, _), part in self._parts.items():
            new, start = mint(), part[0][0]
            for offset, extent in part:
                state.put(items.extent_key(new, offset - start), extent)
            done.append(f"inode {ino}: moved data from byte {start} on to the start of inode {new}")
        return [("V3", text) for text in done]
