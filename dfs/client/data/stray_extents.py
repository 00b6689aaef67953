"""A session's list of the inline extents that it has written into files that are not small.

The list is only a hint. It may name extents that are gone or were never committed, and it ends with
the process. `dfs.client.data.rewriting.draining` works it off.

Appended extents are set aside for as long as they are a tail (`dfs.volume.ageing`).
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable

from dfs.client.data.openfile import OpenFile
from dfs.volume.ageing import SMALL_FILE

LIMIT = 1 << 20  # bytes from which extents are moved into chunks
# Bytes from which only small files get further inline extents. The batches that wait for a spill
# (`write_lease.READY_BYTES`) must fit.
CEILING = 8 << 20
PER_EXTENT = 128  # bytes that each extent counts besides its data, which bounds their number
MAX_TAILS = 32768  # files; the oldest tail beyond them counts as stray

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
        self._tails = OrderedDict[int, Lengths]()  # by inode; none is empty

    def add_appended(self, ino: int, offset: int, length: int) -> None:
        """Note an extent at the end of a file. The caller then reports the size to `resize`."""
        self._tails.setdefault(ino, {})[offset] = length
        if len(self._tails) > MAX_TAILS:
            self._list_tail(next(iter(self._tails)))

    def resize(self, ino: int, size: int) -> None:
        """Follow a file's new size, which may cut its tail off or make it stray."""
        if tail := self._tails.get(ino):
            start = min(tail)
            if size <= start:
                del self._tails[ino]
            elif size > start + SMALL_FILE:
                self._list_tail(ino)

    def _list_tail(self, ino: int) -> None:
        for offset, length in self._tails.pop(ino).items():
            self.add(ino, offset, length)

    def add(self, ino: int, offset: int, length: int) -> None:
        """List an extent. A transaction that runs again may repeat the call."""
        if ino in self._tails:
            self._list_tail(ino)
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
        if file.buffer and (tail := self._tails.get(file.ino)):
            return file.buffer.start >= file.size >= 0 and file.buffer.end <= min(tail) + SMALL_FILE
        return 0 <= file.size <= SMALL_FILE and file.buffer.end <= SMALL_FILE

    def remove_spilled(self, ino: int, offsets: Iterable[int], end: int) -> None:
        """Forget the adjacent extents at these offsets, which are in a chunk up to `end`."""
        tail = self._tails.get(ino, {})
        for offset in offsets:
            if offset in tail and offset + tail[offset] <= end:
                del tail[offset]
            key = ino, offset
            listed = self._young if key in self._young else self._settled
            if key in listed and offset + listed[key] <= end:
                self.size -= listed.pop(key) + PER_EXTENT
        if not tail:
            self._tails.pop(ino, None)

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
