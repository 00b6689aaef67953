"""Arrivals: which chunks or blobs came to a daemon lately, in the collector's rounds.

The collector judges what arrives: most of it is named by a tree soon, what is not is garbage.  The
list is in memory.  After a restart the collector is shown all that is stored, in order of names.

Blobs have no stamps on the disk, and may be deleted only if nobody has put them in the last two
rounds: a fold that found one relies on it, though no tree names it yet.  That is answered from here
as well (`old`); after a restart every blob counts as put in the round that was known then.
"""

from collections.abc import Callable
from typing import Any

from dfs.base.codec import pack, unpack
from dfs.errors import DfsError, InvalidArgument

MAX_ARRIVALS = (
    1_000_000  # arrivals remembered, of some 200 bytes; beyond that it is as after a restart
)


class ArrivalLog:
    """Of one run of a daemon; `stored(after, limit)` names what is stored, in order."""

    def __init__(
        self, run: int, known: Callable[[], int], stored: Callable[[bytes, int], list[bytes]]
    ) -> None:
        """`run`: a random number of it; `known`: the round that is known now."""
        self._run = run
        self._known = known
        self._stored = stored
        self._since = known()  # the round in which what is not listed here counts as put
        self._last: dict[bytes, int] = {}  # name -> the last round in which it was put
        self._rounds: dict[int, list[bytes]] = {}  # round -> what was put in it, in order

    def note(self, name: bytes) -> None:
        """It was put, here already or not."""
        number = self._known()
        if number and self._last.get(name) != number:
            self._last[name] = number
            self._rounds.setdefault(number, []).append(name)
            if len(self._last) > MAX_ARRIVALS:
                self._run, self._since = self._run + 1, number
                self._last.clear()
                self._rounds.clear()

    def old(self, name: bytes, before: int) -> bool:
        """Whether nobody has put it in round `before` or later."""
        return self._last.get(name, self._since) < before

    def after(self, cursor: bytes, upto: int, limit: int) -> tuple[bytes, list[bytes]]:
        """(next cursor, names) of what came up to round `upto`; no names: that was all.

        A cursor also says that the collector has judged everything before it.
        """
        run, last, number, at = _parse(cursor) if cursor else (None, b"", 0, 0)
        if run != self._run:
            last, number = b"", self._known()
            at = len(self._rounds.get(number, ()))
        if last is not None:
            names = self._stored(last, limit)
            last = names[-1] if len(names) == limit else None
            if names:
                return pack((self._run, last, number, at)), names
        self._forget(min(number, upto))
        for found in sorted(self._rounds):
            if number <= found <= upto:
                names = self._rounds[found][at if found == number else 0 :][:limit]
                if names:
                    at = len(names) + (at if found == number else 0)
                    return pack((self._run, None, found, at)), names
        return pack((self._run, None, number, at)), []

    def _forget(self, before: int) -> None:
        """Rounds before this one are judged, and over for good.

        Whoever decided before that to delete something comes too late: it may have been put since.
        """
        self._since = max(self._since, before - 1)
        for number in [n for n in self._rounds if n < before]:
            for name in self._rounds.pop(number):
                if self._last[name] == number:
                    del self._last[name]


def _parse(cursor: bytes) -> tuple[Any, ...]:
    try:
        run, last, number, at = unpack(cursor)
    except (DfsError, TypeError, ValueError) as e:
        raise InvalidArgument(f"invalid cursor: {cursor[:40]!r}") from e
    return run, last, number, at
