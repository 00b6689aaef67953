"""A session's list of the inline extents that it has written into files that are not small.

The list is only a hint. It may name extents that are gone or were never committed, and it ends with
the process. `dfs.client.data.rewriting.draining` works it off.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable

from dfs.client.data.openfile import OpenFile
from dfs.volume.ageing import SMALL_FILE

LIMIT = 1 << 20  # bytes from which extents are moved into chunks
# Bytes from which only small files get further inline extents. The batches that wait for a spill
# (`write_lease.READY_BYTES`) must fit.
CEILING = 8 << 20
PER_EXTENT = 128  # bytes that each extent counts besides its data, which bounds their number

Lengths = dict[int, int]  # of one file's extents, by offset


def weight(lengths: Lengths) -> int:
    """The bytes that these extents count."""
    return sum(lengths.values()) + PER_EXTENT * len(lengths)


class StrayExtents:
    """An extent is *young* until `settle` is called, and again after it is overwritten."""

    def __init__(self, on_excess: Callable[[], None]) -> None:
        """`add` calls `on_excess` whenever it leaves more than `LIMIT` bytes."""
        self.size = 0  # bytes
        self._on_excess = on_excess
        self._young: dict[tuple[int, int], int] = {}  # (inode, offset) -> length
        self._settled: dict[tuple[int, int], int] = {}

    def add(self, ino: int, offset: int, length: int) -> None:
        """List an extent. A transaction that runs again may repeat the call."""
        key = ino, offset
        before = self._young.get(key) or self._settled.pop(key, 0)
        if not before:
            self.size += PER_EXTENT
        length = max(length, before)  # The rest of a longer extent is still inline.
        self.size += length - before
        self._young[key] = length
        if self.size > LIMIT:
            self._on_excess()

    def admits(self, file: OpenFile) -> bool:
        """Whether the buffered writes of a file may become inline extents."""
        if self.size <= CEILING:
            return True
        return 0 <= file.size <= SMALL_FILE and file.buffer.end <= SMALL_FILE

    def remove_spilled(self, ino: int, offsets: Iterable[int], end: int) -> None:
        """Forget the adjacent extents at these offsets, which are in a chunk up to `end`."""
        for offset in offsets:
            key = ino, offset
            listed = self._young if key in self._young else self._settled
            if key in listed and offset + listed[key] <= end:
                self.size -= listed.pop(key) + PER_EXTENT

    def remove_settled(self, ino: int, offsets: Iterable[int]) -> None:
        """Forget the extents at these offsets, unless they have become young again."""
        for offset in offsets:
            if length := self._settled.pop((ino, offset), 0):
                self.size -= length + PER_EXTENT

    def settle(self) -> None:
        """Declare all extents settled."""
        self._settled.update(self._young)
        self._young.clear()

    def settled(self) -> dict[int, Lengths]:
        """Return the settled extents by inode."""
        files: dict[int, Lengths] = defaultdict(dict)
        for (ino, offset), length in self._settled.items():
            files[ino][offset] = length
        return files
