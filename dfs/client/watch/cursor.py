"""A position in the events of a watch."""

import re
from math import inf
from typing import NamedTuple

from dfs.errors import InvalidArgument

_TEXT = re.compile(r"([0-9]{1,18})-([0-9]{1,19})-([0-9]{1,18})")


class WatchCursor(NamedTuple):
    """A journal entry, and how many of its events were delivered; 0 means all.

    Timestamps increase strictly along a journal, so `stamp` tells an entry from one with the same
    number in another volume, or in the history that a forced recovery discarded. Entry 0 does not
    exist: such a cursor belongs to an unfinished rescan, and starts another one.
    """

    seq: int
    stamp: int
    delivered: int = 0

    def __str__(self) -> str:
        return f"{self.seq}-{self.stamp}-{self.delivered}"

    @property
    def order(self) -> tuple[int, float]:
        """Sorts the cursors of one journal."""
        return self.seq, self.delivered or inf

    @classmethod
    def parse(cls, text: str) -> WatchCursor:
        """Parse the text of a cursor. Raises `InvalidArgument`."""
        if (match := _TEXT.fullmatch(text)) is None:
            raise InvalidArgument(
                f"{text[:80]!r} is not a cursor: use the field `cursor` of an earlier event"
            )
        return cls(*map(int, match.groups()))
