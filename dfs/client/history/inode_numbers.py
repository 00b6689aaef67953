"""The inode numbers under which a mount shows the inodes of restore points.

A restore point has the same 63-bit inode numbers as its volume, and the kernel must not confuse
them. Each inode therefore gets a number from `HISTORY_INO` upwards: a hash, or the next free
number. The mapping lasts while the kernel references the inode, and is pruned some time later.
"""

from typing import TYPE_CHECKING, NamedTuple

from dfs.base.hashing import hash64
from dfs.base.ids import HISTORY_INO
from dfs.client.posix.attributes import fs_error
from dfs.client.states import State

if TYPE_CHECKING:
    from collections.abc import Callable

PRUNE_THRESHOLD = 10_000  # mappings that are kept without pruning


class HistoryInode(NamedTuple):
    """An inode of a restore point. `name` is the restore point's entry in `.snapshots`."""

    name: bytes
    state: State
    ino: int


class HistoryInodeNumbers:
    """Maps the inode numbers that a mount has handed out to inodes of restore points."""

    def __init__(self, salt: bytes, errno: int) -> None:
        """Start empty. An unknown number raises `FsError` with `errno`."""
        # Whether the kernel references an inode. The mount sets it; without it nothing is pruned.
        self.held: Callable[[int], bool] | None = None
        self._salt = salt
        self._errno = errno
        self._places: dict[int, HistoryInode] = {}
        self._look_at = PRUNE_THRESHOLD

    def __len__(self) -> int:
        return len(self._places)

    def of(self, place: HistoryInode) -> int:
        """Return an inode's number on this mount, which is stable until it is pruned."""
        text = place.name + b"/" + place.state.root + place.ino.to_bytes(8, "big")
        number = hash64(self._salt, text) | HISTORY_INO
        while number == HISTORY_INO or self._places.get(number, place) != place:
            number = number + 1 | HISTORY_INO
        self._places[number] = place
        return number

    def resume(self, number: int, place: HistoryInode) -> None:
        """Take over a number that an earlier process of the same mount gave out."""
        self._places[number] = place

    def prune(self) -> None:
        """Forget the numbers that the kernel does not reference, if there are many.

        Call it before handing out numbers, because the kernel does not reference those yet.
        """
        if self.held is not None and len(self._places) > self._look_at:
            self._places = {n: place for n, place in self._places.items() if self.held(n)}
            self._look_at = 2 * len(self._places) + PRUNE_THRESHOLD

    def resolve(self, number: int) -> HistoryInode:
        """Return the inode that a number stands for."""
        place = self._places.get(number)
        if place is None:
            raise fs_error(self._errno, f"inode {number:x}")
        return place
