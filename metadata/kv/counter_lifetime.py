"""When a counter expires, although its siblings can disagree about that.

The newest *setting*, a caller's choice of the expiry, decides for all siblings. The keyspace's
default is no such choice, so a node that creates the counter a second time does not prolong it.

Each replica expires what it has, and may not know the newest setting. So it only sets the totals
aside, and the lifetimes say what becomes of them when the replicas meet.
"""

from collections.abc import Iterable
from struct import Struct
from typing import NamedTuple

_LATEST = (1 << 64) - 1
UNSET = _LATEST  # `since`, if no caller has chosen an expiry
_ENCODING = Struct(">5Q")
SIZE = _ENCODING.size


class CounterLifetime(NamedTuple):
    """The expiry of a sibling and how it came about, in microseconds since 1970.

    - `setting`: when a caller last chose the expiry, or 0.
    - `cut`: the last setting that made the expiry earlier, or 0.
    - `since`: the first setting after the last expiry that the writer knew.
    - `written`: the time of the increment.
    """

    setting: int
    expires: int
    cut: int
    since: int
    written: int

    @property
    def rank(self) -> tuple[int, int]:
        """The newest setting decides, and among equal ones the earliest expiry."""
        return self.setting, -self.expires

    def encode(self) -> bytes:
        """The fields as u64s. The expiry is inverted, so that merges keep the higher rank."""
        return _ENCODING.pack(*self._replace(expires=_LATEST - self.expires))

    @classmethod
    def decode(cls, data: bytes) -> "CounterLifetime":
        """The lifetime at the start of `data`."""
        stored = cls(*_ENCODING.unpack_from(data))
        return stored._replace(expires=_LATEST - stored.expires)

    def renews(self, other: "CounterLifetime") -> bool:
        """Whether this lifetime replaced the other one before that ran out."""
        return self.setting > other.setting and self.since < other.expires

    def ends(self, other: "CounterLifetime") -> bool:
        """Whether the end of this lifetime also ends a sibling with the other one."""
        return self.rank > other.rank and other.written < self.expires


def deciding(lifetimes: Iterable[CounterLifetime]) -> CounterLifetime:
    """The lifetime that applies to the whole counter."""
    return max(lifetimes, key=lambda lifetime: lifetime.rank)


def ended(
    lapsed: Iterable[CounterLifetime], live: Iterable[CounterLifetime]
) -> set[CounterLifetime]:
    """The lapsed lifetimes from which no chain of renewals leads to a live one."""
    going_on, over = list(live), set()
    for lifetime in sorted(lapsed, reverse=True):
        if any(other.renews(lifetime) for other in going_on):
            going_on.append(lifetime)
        else:
            over.add(lifetime)
    return over
