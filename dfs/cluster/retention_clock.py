"""The clock by which history expires: the wall clock of the metadata nodes without its jumps.

Retention policies use wall-clock time, so clocks that are a month ahead would expire all history at
once. The *retention clock* follows the nodes' median by at most `STEP` per GC cycle. After a larger
jump it continues from its old value. It catches up once the median has stayed there for the length
of the jump, or for a day. A cluster that was switched off also looks like a jump, and merely keeps
its history longer.

The state is the KV entry `gc/clock` in the cluster's own space, so it survives a change of
collector. It is the codec tuple (format, *`Reading`). Release 0.4 omits the last field.
"""

import logging
from collections.abc import Iterable
from typing import NamedTuple

from dfs.base import codec
from dfs.errors import RemoteProtocolError

log = logging.getLogger(__name__)

KEY = b"gc/clock"
FORMAT = 1
STEP = 600 * 10**9  # ns by which the retention clock advances in one round at most
DOUBT = 24 * 3600 * 10**9  # ns for which a jump is not believed at most


class Reading(NamedTuple):
    """The retention clock in one GC cycle, in nanoseconds."""

    retention: int
    wall: int  # of the metadata nodes in that round
    doubted: int = 0  # for how long the two have differed
    reached: int = 0  # the highest value before the retention clock was set back

    def advanced(self, wall: int) -> Reading:
        """Return the reading for the next GC cycle, at the wall-clock time `wall`."""
        step = min(max(wall - self.wall, 0), STEP)
        # The doubted jump has itself advanced the retention clock by one step.
        returned = self.retention < self.wall and 0 < self.retention - wall <= STEP
        if returned or 0 <= wall - self.retention <= STEP:
            return Reading(wall, wall, 0, self.reached)
        jumped = abs(wall - self.wall) > DOUBT  # the doubt about an earlier jump does not count
        doubted = 0 if jumped else self.doubted + step
        return Reading(self.retention + step, wall, doubted, self.reached)

    def caught_up(self) -> Reading:
        """Return the reading that believes the wall clock."""
        return Reading(self.wall, self.wall, 0, max(self.reached, self.retention))

    @property
    def now(self) -> int:
        """The time by which history expires."""
        return min(self.retention, self.wall)

    @property
    def may_catch_up(self) -> bool:
        """Whether the wall clock has differed for long enough to be believed."""
        return 0 < min(abs(self.wall - self.retention), DOUBT) <= self.doubted

    def encode(self) -> bytes:
        """The value of the KV entry."""
        return codec.pack((FORMAT, *self))


def stored_reading(values: Iterable[bytes]) -> Reading | None:
    """The earliest readable sibling of the KV entry."""
    return min(filter(None, map(_decode, values)), default=None)


def _decode(value: bytes) -> Reading | None:
    try:
        match codec.unpack(value):
            case (version, int(retention), int(wall), int(doubted), *more) if version == FORMAT:
                reached = more[0] if more and isinstance(more[0], int) else 0
                return Reading(retention, wall, doubted, reached)
        why = "its format is unknown"
    except RemoteProtocolError as e:
        why = str(e)
    log.warning("the retention clock is set again from the nodes' clocks, because %s", why)
    return None
