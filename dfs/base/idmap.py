"""Translation of user or group IDs between a machine and a volume: `--map-uid FROM:TO[:COUNT]`.

FROM is the ID on the machine, and TO is the ID that the volume stores. Other IDs are unchanged.
"""

from collections.abc import Sequence
from itertools import pairwise

from dfs.base.sizes import is_number
from dfs.errors import ConfigError

LAST = 2**32 - 2  # 2**32 - 1 is (uid_t) -1, which means "no ID"
ANONYMOUS = "65534:65534"  # the UID and GID to which `--root-squash` maps root

Range = tuple[int, int, int]  # (first on the machine, first in the volume, how many)


class IdMap:
    """A two-way mapping of ID ranges; an empty mapping is false."""

    __slots__ = ("_inward", "_outward")

    def __init__(self, ranges: Sequence[Range] = ()) -> None:
        """Raise `ConfigError` if an ID is mapped twice or is out of range."""
        for local, stored, count in ranges:
            if count < 1 or min(local, stored) < 0 or max(local, stored) + count - 1 > LAST:
                raise ConfigError(
                    f"{local}:{stored}:{count} is out of range: IDs go from 0 to {LAST}"
                )
        self._inward = _sorted([(local, stored - local, count) for local, stored, count in ranges])
        self._outward = _sorted(
            [(stored, local - stored, count) for local, stored, count in ranges]
        )

    @classmethod
    def parse(cls, texts: Sequence[str]) -> IdMap:
        """Parse `FROM:TO[:COUNT]` strings; raises `ConfigError`."""
        return cls([_parse(text) for text in texts])

    def __bool__(self) -> bool:
        return bool(self._inward)

    def inward(self, number: int) -> int:
        """Translate an ID of the machine to the ID in the volume."""
        return _moved(self._inward, number)

    def outward(self, number: int) -> int:
        """Translate an ID in the volume to the ID of the machine."""
        return _moved(self._outward, number)


def parse_anonymous(text: str) -> tuple[int, int]:
    """`--anon UID:GID`; raises `ConfigError`."""
    uid, colon, gid = text.partition(":")
    if not colon or not _is_number(uid) or not _is_number(gid):
        raise ConfigError(f"{text!r} is not a UID:GID pair such as {ANONYMOUS}")
    return int(uid), int(gid)


def _is_number(text: str) -> bool:
    return text.isascii() and is_number(text) and int(text) <= LAST


def _parse(text: str) -> Range:
    parts = text.split(":")
    if len(parts) not in (2, 3) or not all(part.isascii() and is_number(part) for part in parts):
        raise ConfigError(f"{text!r} is not a mapping FROM:TO[:COUNT] such as 1000:2000")
    return int(parts[0]), int(parts[1]), int(parts[2]) if parts[2:] else 1


def _sorted(moves: list[Range]) -> list[Range]:
    """Sort (first, offset, count) ranges; raises `ConfigError` if two overlap."""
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
