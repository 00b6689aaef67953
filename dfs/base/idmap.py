"""Numbers of users, or of groups, that a mount shows as others: `--map-uid FROM:TO[:COUNT]`.

FROM is a number on the machine, TO the one that the volume keeps for it.  What has no mapping is
the same on both sides.
"""

from collections.abc import Sequence
from itertools import pairwise

from dfs.errors import ConfigError

LAST = 2**32 - 2  # the number above stands for nobody at all
ANONYMOUS = "65534:65534"  # whom `--root-squash` takes root for

Range = tuple[int, int, int]  # (first on the machine, first in the volume, how many)


class IdMap:
    """Both ways of some mappings; false if there are none."""

    __slots__ = ("_inward", "_outward")

    def __init__(self, ranges: Sequence[Range] = ()) -> None:
        """Raises `ConfigError` when a number is mapped twice, or is none that there can be."""
        for here, there, count in ranges:
            if count < 1 or min(here, there) < 0 or max(here, there) + count - 1 > LAST:
                raise ConfigError(
                    f"{here}:{there}:{count} is out of range: IDs go from 0 to {LAST}"
                )
        self._inward = _sorted([(here, there - here, count) for here, there, count in ranges])
        self._outward = _sorted([(there, here - there, count) for here, there, count in ranges])

    @classmethod
    def parse(cls, texts: Sequence[str]) -> "IdMap":
        """From what a command line says; raises `ConfigError`."""
        return cls([_parse(text) for text in texts])

    def __bool__(self) -> bool:
        """Whether anything is mapped."""
        return bool(self._inward)

    def inward(self, number: int) -> int:
        """What the volume keeps for a number of the machine."""
        return _moved(self._inward, number)

    def outward(self, number: int) -> int:
        """What the machine is shown for a number of the volume."""
        return _moved(self._outward, number)


def parse_anonymous(text: str) -> tuple[int, int]:
    """`--anon UID:GID`; raises `ConfigError`."""
    uid, colon, gid = text.partition(":")
    if not colon or not _is_number(uid) or not _is_number(gid):
        raise ConfigError(f"{text!r} is not a UID:GID pair such as {ANONYMOUS}")
    return int(uid), int(gid)


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and int(text) <= LAST


def _parse(text: str) -> Range:
    parts = text.split(":")
    if len(parts) not in (2, 3) or not all(part.isascii() and part.isdigit() for part in parts):
        raise ConfigError(f"{text!r} is not a mapping FROM:TO[:COUNT] such as 1000:2000")
    return int(parts[0]), int(parts[1]), int(parts[2]) if parts[2:] else 1


def _sorted(moves: list[Range]) -> list[Range]:
    """(first, what to add, how many) in order; raises `ConfigError` if two have a number both."""
    moves.sort()
    for (first, _, count), (second, _, _) in pairwise(moves):
        if first + count > second:
            raise ConfigError(f"{second} is mapped twice")
    return moves


def _moved(moves: list[Range], number: int) -> int:
    for first, add, count in moves:
        if first <= number < first + count:
            return number + add
    return number


IDENTITY = IdMap()
