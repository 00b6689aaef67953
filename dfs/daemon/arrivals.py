"""An in-memory log of the chunks or blobs that a daemon has received, by GC cycle.

The garbage collector checks new objects: most are soon referenced by a tree, and the rest are
garbage. After a restart, the collector is first given all stored objects in name order.

Blobs have no GC epoch on disk. A blob may be deleted only if it was not written in the last two
cycles, because a checkpoint in progress may rely on it before any tree does. `ArrivalLog.old`
answers that question. After a restart, every blob counts as written in the cycle that was current.
"""

from collections.abc import Callable

from dfs.base.codec import pack, unpack
from dfs.errors import DfsError, InvalidArgument

MAX_ARRIVALS = 1_000_000  # about 200 bytes each; on overflow the log resets, as after a restart


class ArrivalLog:
    """The arrivals since a daemon started; `stored(after, limit)` lists all objects in order."""

    def __init__(
        self, run: int, known: Callable[[], int], stored: Callable[[bytes, int], list[bytes]]
    ) -> None:
        """`run` is a random ID of this start, and `known` returns the current GC cycle."""
        self._run = run
        self._known = known
        self._stored = stored
        self._since = known()  # the cycle in which unlisted objects count as written
        self._last: dict[bytes, int] = {}  # name -> the last cycle in which it was written
        self._cycles: dict[int, list[bytes]] = {}  # cycle -> names, in order of arrival

    def note(self, name: bytes) -> None:
        """Record a write of the object, even if it was already stored."""
        number = self._known()
        if number and self._last.get(name) != number:
            self._last[name] = number
            self._cycles.setdefault(number, []).append(name)
            if len(self._last) > MAX_ARRIVALS:
                self._run = self._run + 1
                self._since = number
                self._last.clear()
                self._cycles.clear()

    def old(self, name: bytes, before: int) -> bool:
        """Whether the object was last written before the cycle `before`."""
        return self._last.get(name, self._since) < before

    def after(self, cursor: bytes, upto: int, limit: int) -> tuple[bytes, list[bytes]]:
        """Return the next cursor and the names that arrived up to cycle `upto`; none at the end.

        By passing a cursor, the collector confirms that it has checked everything before it.
        """
        # A cursor from another run starts a listing of all stored objects. `last` is the last name
        # of that listing so far, or None once it has ended. The arrivals then follow from index
        # `at` of the cycle `number`.
        run, last, number, at = _parse(cursor) if cursor else (None, b"", 0, 0)
        if run != self._run:
            last = b""
            number = self._known()
            at = len(self._cycles.get(number, ()))
        if last is not None:
            names = self._stored(last, limit)
            last = names[-1] if len(names) == limit else None
            if names:
                return pack((self._run, last, number, at)), names
        self._forget(min(number, upto))
        for found in sorted(self._cycles):
            if number <= found <= upto:
                start = at if found == number else 0
                names = self._cycles[found][start : start + limit]
                if names:
                    at = start + len(names)
                    return pack((self._run, None, found, at)), names
        return pack((self._run, None, number, at)), []

    def _forget(self, before: int) -> None:
        """Drop the cycles before this one, which the collector has checked.

        A deletion that was decided earlier is then refused, because the object may have been
        rewritten.
        """
        self._since = max(self._since, before - 1)
        for number in [n for n in self._cycles if n < before]:
            for name in self._cycles.pop(number):
                if self._last[name] == number:
                    del self._last[name]


def _parse(cursor: bytes) -> tuple[int, bytes | None, int, int]:
    try:
        run, last, number, at = unpack(cursor)
    except (DfsError, TypeError, ValueError) as e:
        raise InvalidArgument(f"invalid cursor: {cursor[:40]!r}") from e
    return run, last, number, at
