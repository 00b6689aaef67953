"""The rules for two things that small writes leave behind: stray bytes and seams.

*Stray* bytes are the inline data of files that are not small. They belong into chunks. A *tail* is
not stray: that is up to `SMALL_FILE` bytes at the end of a file that has no other inline data.
Without tails, each line that is appended to one of many logs would become a chunk.

A *seam* is the border between two short, adjacent extents of one window. A window is *aged* if
joining its extents writes at most `SEAM_COST` bytes for each seam. A write makes at most two seams,
and joining makes none. Defragmentation therefore ends, and costs at most 64 KiB for each write of a
program, although nothing records those writes.
"""

from collections.abc import Iterable
from typing import NamedTuple

from dfs.volume.items import MAX_EXTENT, extent_key

SMALL_FILE = 16 << 10  # bytes up to which a file may stay inline
MAX_STRAY = 4 << 20  # bytes in a volume, above which cleaning moves all of them
SHORT_EXTENT = 512 << 10  # bytes; an extent of this length is not worth joining
SEAM_COST = 32 << 10  # bytes
MIN_SEAMS = 16  # in an aged window
MAX_PLACES = 50_000  # in one reply

KeyRange = tuple[bytes, bytes]  # the first key, and the key after the last


class FilePlace(NamedTuple):
    """Consecutive windows of a file. An extent belongs to the window in which it begins."""

    ino: int
    first: int
    last: int

    @property
    def key_range(self) -> KeyRange:
        """The keys of its extents."""
        start = self.first * MAX_EXTENT
        end = (self.last + 1) * MAX_EXTENT
        return extent_key(self.ino, start), extent_key(self.ino, end)


def places_of(windows: Iterable[tuple[int, int]]) -> list[FilePlace]:
    """Join sorted (inode, window) pairs, and return the first `MAX_PLACES` places."""
    places: list[FilePlace] = []
    for ino, window in windows:
        if places and places[-1].ino == ino and window <= places[-1].last + 1:
            places[-1] = places[-1]._replace(last=window)
        elif len(places) < MAX_PLACES:
            places.append(FilePlace(ino, window, window))
        else:
            break
    return places


def is_aged(seams: int, size: int) -> bool:
    """Whether it pays to write `size` bytes of a window in order to remove its seams."""
    return seams >= MIN_SEAMS and size <= seams * SEAM_COST
