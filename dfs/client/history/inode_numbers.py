"""Numbers of a mount's own for inodes of past states.

A past state has the inode numbers of its volume, which use 63 bits, and a kernel must not take the
one for the other.  So each is shown under a number from `HISTORY_INO` on: a hash, or the next one that
is free.  What a number stands for is remembered as long as the kernel holds the inode; names that
were listed and not looked at are forgotten when there are many.
"""

from typing import TYPE_CHECKING, NamedTuple

from dfs.base.hashing import hash64
from dfs.base.ids import HISTORY_INO
from dfs.client.posix.attributes import fs_error
from dfs.client.states import State

if TYPE_CHECKING:
    from collections.abc import Callable

FEW = 10_000  # that are remembered without a look at whether the kernel holds them


class HistoryInode(NamedTuple):
    """An inode of a past state, which is listed by a name."""

    name: bytes
    state: State
    ino: int


class HistoryInodeNumbers:
    """What the numbers that were given out stand for."""

    def __init__(self, salt: bytes, errno: int) -> None:
        """None yet; `errno` is raised for one that is not known."""
        self.held: Callable[[int], bool] = lambda _: True  # whether the kernel holds an inode
        self._salt = salt
        self._errno = errno
        self._places: dict[int, HistoryInode] = {}
        self._look_at = FEW

    def __len__(self) -> int:
        """How many are remembered."""
        return len(self._places)

    def of(self, place: HistoryInode) -> int:
        """The number of an inode, the same as long as it is remembered."""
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
        """Forget what the kernel does not hold, if it is time for that.

        To be called before numbers are given out, which the kernel is told in the same step.
        """
        if len(self._places) > self._look_at:
            self._places = {n: place for n, place in self._places.items() if self.held(n)}
            self._look_at = 2 * len(self._places) + FEW

    def resolve(self, number: int) -> HistoryInode:
        """What a number stands for."""
        place = self._places.get(number)
        if place is None:
            raise fs_error(self._errno, f"inode {number:x}")
        return place
