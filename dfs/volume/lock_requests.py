"""What is asked of a lock table, as it travels to a volume's home, and the answers.

An ask is `(what, ticket, ino, flock, owner, kind, start, end)`: see `dfs.volume.locks`.  Tickets
and owners are numbers that the session has given; a later ticket has a higher one.  The answer to
each is `DONE`, `QUEUED` (to a WAIT: `vol.granted` tells when it is its turn), an errno of Linux,
or, to a TEST that finds something in the way, `(start, end, kind, owner)` of that.
"""

import errno
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from dfs.base.ids import SessionId
from dfs.errors import InvalidArgument
from dfs.volume.locks import (
    END,
    EXCLUSIVE,
    LockDeadlock,
    LockTable,
    LockTarget,
    RangeLock,
    TooManyLocks,
)

# HAVE: it was granted before; among all that a session has, and nowhere else.
# LEAVE: nobody waits for the ticket any more; ENOENT if it had left the queue.
HAVE, TAKE, WAIT, FREE, TEST, LEAVE = range(6)
GRANTING = frozenset((TAKE, WAIT, TEST))  # who asks this is told about now
MAX_REQUESTS = 256  # asks in one request, besides those that say what a session has

DONE, QUEUED = 0, -1
OTHER_SESSION = -1  # owner of what is held by another session

LockRequestTuple = tuple[int, int, int, bool, int, int, int, int]
LockResult = int | tuple[int, int, int, int]


def make_request(what: int, ticket: int, place: LockTarget, lock: RangeLock) -> LockRequestTuple:
    """Put together; the owner's session is the one that asks."""
    return (what, ticket, *place, lock.owner[1], lock.kind, lock.start, lock.end)


def parts(sid: SessionId, asked: LockRequestTuple) -> tuple[LockTarget, RangeLock]:
    """Where, and which lock, of an ask by a session."""
    _, _, ino, flock, owner, kind, start, end = asked
    return LockTarget(ino, flock), RangeLock(start, end, kind, (sid, owner))


def check(asks: Sequence[Any], *, whole: bool) -> None:
    """Raise `InvalidArgument` unless these are asks; `whole`: all that a session has."""
    if not whole and len(asks) > MAX_REQUESTS:
        raise InvalidArgument(
            f"{len(asks)} lock requests exceed the limit of {MAX_REQUESTS}: send them in parts"
        )
    for asked in asks:
        if (
            type(asked) is not tuple
            or list(map(type, asked)) != [int, int, int, bool, int, int, int, int]
            or not (asked[0] == HAVE if whole else HAVE < asked[0] <= LEAVE)
            or not 0 <= asked[5] <= EXCLUSIVE
            or not 0 <= asked[6] <= asked[7] <= END
        ):
            raise InvalidArgument(f"malformed lock request: {asked!r:.100}")
    if whole:
        for one, two in pairwise(sorted((*asked[2:5], *asked[6:]) for asked in asks)):
            if one[:3] == two[:3] and one[4] >= two[3]:
                raise InvalidArgument(f"an owner has a lock twice: {one} and {two}")


def apply_request(table: LockTable, sid: SessionId, asked: LockRequestTuple) -> LockResult:
    """Do what a session asks."""
    what, ticket = asked[:2]
    place, lock = parts(sid, asked)
    try:
        if what == TAKE:
            return DONE if table.take(place, lock) is None else errno.EAGAIN
        if what == WAIT:
            return DONE if table.wait((sid, ticket), place, lock) else QUEUED
    except LockDeadlock:
        return errno.EDEADLK
    except TooManyLocks:
        return errno.ENOLCK
    if what == LEAVE:
        return DONE if table.withdraw((sid, ticket)) else errno.ENOENT
    if what == TEST:
        found = next(table.conflicts(place, lock), None)
        if found is None:
            return DONE
        mine, owner = found.owner[0] == sid, found.owner[1]
        return found.start, found.end, found.kind, owner if mine else OTHER_SESSION
    table.free(place, lock)
    return DONE
