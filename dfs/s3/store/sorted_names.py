"""A sorted set of names, most of which are in a temporary file."""

from bisect import bisect_left, bisect_right
from itertools import count

from dfs.system.scratch import Scratch

LEAF = 512  # names in a leaf after a split
RESIDENT = 32  # leaves that stay in memory


class SortedNames:
    """A tree with two levels. The leaves are sealed on disk, so SQLite cannot order the names.

    The methods raise the errors of `Scratch`, after which the set is invalid.
    """

    def __init__(self) -> None:
        self._scratch = Scratch("CREATE TABLE leaves (number INTEGER PRIMARY KEY, names)")
        self._bounds = [b""]  # the smallest possible name of each leaf
        self._numbers = [0]  # of the leaves, in the same order
        self._resident: dict[int, list[bytes]] = {0: []}  # by number, least recently used first
        self._serials = count(1)

    def page(self, first: bytes, limit: int) -> list[bytes]:
        """Return up to `limit` names from `first` on."""
        found: list[bytes] = []
        at = self._position(first)
        while len(found) < limit and at < len(self._bounds):
            start = bisect_left(leaf := self._leaf(at), first)
            found += leaf[start : start + limit - len(found)]
            at += 1
        return found

    def add(self, name: bytes) -> bool:
        """Insert a name, and return whether it is new."""
        leaf = self._leaf(at := self._position(name))
        place = bisect_left(leaf, name)
        if leaf[place : place + 1] == [name]:
            return False
        leaf.insert(place, name)
        if len(leaf) >= 2 * LEAF:
            self._bounds.insert(at + 1, leaf[LEAF])
            self._numbers.insert(at + 1, number := next(self._serials))
            self._resident[number], leaf[LEAF:] = leaf[LEAF:], []
        return True

    def discard(self, name: bytes) -> None:
        """Remove a name if it is present."""
        leaf = self._leaf(at := self._position(name))
        del leaf[bisect_left(leaf, name) : bisect_right(leaf, name)]
        if at and not leaf:
            del self._bounds[at], self._resident[self._numbers.pop(at)]

    def _position(self, name: bytes) -> int:
        return bisect_right(self._bounds, name) - 1

    def _leaf(self, at: int) -> list[bytes]:
        """Return a leaf, which the caller may change. A leaf is either in memory or on disk."""
        scratch = self._scratch
        resident = self._resident
        number = self._numbers[at]
        if (leaf := resident.pop(number, None)) is None:
            (sealed,) = scratch.row("SELECT names FROM leaves WHERE number = ?", number)
            scratch.execute("DELETE FROM leaves WHERE number = ?", number)
            leaf = scratch.unseal(sealed)
        resident[number] = leaf
        while len(resident) > RESIDENT:
            sealed = scratch.seal(resident.pop(oldest := next(iter(resident))))
            scratch.execute("INSERT INTO leaves VALUES (?, ?)", oldest, sealed)
        return resident[number]
