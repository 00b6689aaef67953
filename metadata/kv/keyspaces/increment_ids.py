"""The request IDs of increments, which make the repeats of one increment count once.

Each actor logs the IDs that it has counted, in its mark `REQUESTS`. An entry is the ID's tag, the
signed amount and the hlc of the increment, as 8 big-endian bytes each. A coordinator that finds the
tag in any log does not count again.

Coordinators that cannot see each other both count. Their entries are *twins*, and every read
subtracts the *surplus* ones. The oldest twin counts until it expires, whatever becomes of the later
ones. Only a delete of any twin removes them all, because its caller has seen the increment.

A surplus amount stays in its actor's total, because a concurrent reset may subtract that total, and
would then take the amount away a second time. Twins therefore stay in the logs for as long as one
of them is surplus. Only an actor with more than `MAX_SURPLUS` corrects its total, for the oldest.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from struct import Struct
from typing import NamedTuple

from dfs.cluster.keyspaces import REQUEST_ID_AGE, REQUEST_IDS

MAX_SURPLUS = 1024  # entries of one actor that are kept beyond its limits
_ENTRY = Struct(">8sqQ")
_FIELDS = 3  # of an entry

RequestLogs = Mapping[bytes, bytes]  # by actor


class LoggedIncrement(NamedTuple):
    """An entry of an actor's log."""

    tag: bytes
    amount: int
    hlc: int


def amounts_of(logs: RequestLogs, tag: bytes) -> set[int]:
    """The amounts that were counted for a tag. Only a partition can lead to several."""
    return {entry.amount for log in logs.values() for entry in _find(log, tag)}


def _find(log: bytes, start: bytes) -> Iterator[LoggedIncrement]:
    at = log.find(start)
    while at >= 0:
        if at % _ENTRY.size == 0:
            yield LoggedIncrement(*_ENTRY.unpack_from(log, at))
        at = log.find(start, at + 1)


def surplus(
    logs: RequestLogs,
    counts: Callable[[bytes, int], bool],
    is_deleted: Callable[[bytes, int], bool],
) -> list[tuple[bytes, LoggedIncrement]]:
    """The actors and entries to subtract. The two functions take an actor and an hlc."""
    if len(logs) < 2:
        return []
    # Every read compares thousands of tags, which is fastest if they are integers.
    tags = {actor: memoryview(log).cast("Q")[::_FIELDS].tolist() for actor, log in logs.items()}
    seen = set[int]()
    repeated = set[int]()
    for own in tags.values():
        repeated |= seen.intersection(own)
        seen.update(own)
    twins = defaultdict[tuple[bytes, int], list[tuple[int, bytes]]](list)
    for actor, log in logs.items() if repeated else ():
        for position in [at for at, number in enumerate(tags[actor]) if number in repeated]:
            tag, amount, hlc = _ENTRY.unpack_from(log, position * _ENTRY.size)
            twins[tag, amount].append((hlc, actor))
    found = []
    for (tag, amount), dots in twins.items():
        left = sorted((hlc, actor) for hlc, actor in dots if not is_deleted(actor, hlc))
        for hlc, actor in left[1:] if len(left) == len(dots) else left:
            if counts(actor, hlc):
                found.append((actor, LoggedIncrement(tag, amount, hlc)))
    return found


def record(
    log: bytes, actor: bytes, new: LoggedIncrement, extra: list[tuple[bytes, LoggedIncrement]]
) -> tuple[bytes, int]:
    """Add an entry to an actor's log, and forget old ones. `extra` is the `surplus` of all logs.

    Also return the sum of the forgotten surplus entries, which must leave the actor's total.
    """
    log += _ENTRY.pack(*new)
    needed = {entry.tag for _, entry in extra}
    own = sorted((entry.hlc for owner, entry in extra if owner == actor), reverse=True)
    given_up = set(own[MAX_SURPLUS:])
    oldest = new.hlc - REQUEST_ID_AGE * 1e6
    excess = len(log) - REQUEST_IDS * _ENTRY.size
    kept = []
    at = 0
    correction = 0
    for tag, amount, hlc in _ENTRY.iter_unpack(log):
        if at >= excess and hlc >= oldest:
            break
        if hlc in given_up:
            correction += amount
        elif tag in needed:
            kept.append(log[at : at + _ENTRY.size])
        at += _ENTRY.size
    return b"".join(kept) + log[at:], correction
