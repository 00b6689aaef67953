"""The wire form of lock requests to a volume's leader, and their execution on a `LockTable`.

A request is `(what, ticket, ino, flock, owner, kind, start, end)`. The session numbers its owners
and, in increasing order, its tickets. The result is `DONE`, a Linux errno, `QUEUED` for a WAIT
(`vol.granted` reports the grant), or the conflicting `(start, end, kind, owner)` for a TEST.
"""

import errno
from collections.abc import Sequence
from itertools import pairwise

from dfs.base.ids import SessionId
from dfs.errors import InvalidArgument
from dfs.volume.grants.locks import (
    END,
    EXCLUSIVE,
    LockDeadlock,
    LockTable,
    LockTarget,
    RangeLock,
    TooManyLocks,
)

# HAVE reclaims a granted lock, and appears only in a session's complete list of locks. LEAVE
# cancels a wait, and returns ENOENT if the ticket has already left the queue.
HAVE, TAKE, WAIT, FREE, TEST, LEAVE = range(6)
GRANTING = frozenset((TAKE, WAIT, TEST))  # their results need a confirmed leader
MAX_REQUESTS = 256  # per RPC, except for a session's complete list of locks

DONE, QUEUED = 0, -1
OTHER_SESSION = -1  # the reported owner of another session's lock

LockRequestTuple = tuple[int, int, int, bool, int, int, int, int]
_FIELD_TYPES = [int, int, int, bool, int, int, int, int]
LockResult = int | tuple[int, int, int, int]

SURVEY_WAIT = 3.0  # seconds that the leader waits for the sessions to describe their locks
MAX_SURVEYED = 10_000  # locks in one session's answer
SurveyedLock = tuple[int, ...]  # (ino, flock, kind, start, end, waiting, process ID or 0)


def surveyed(place: LockTarget, lock: RangeLock, *, waiting: bool, pid: int = 0) -> SurveyedLock:
    """Describe a lock for `dfs locks`."""
    return place.ino, int(place.flock), lock.kind, lock.start, lock.end, int(waiting), pid


def make_request(what: int, ticket: int, place: LockTarget, lock: RangeLock) -> LockRequestTuple:
    """Build a request; the sending session is the session of the lock's owner."""
    _, owner = lock.owner
    return (what, ticket, *place, owner, lock.kind, lock.start, lock.end)


def parts(sid: SessionId, request: LockRequestTuple) -> tuple[LockTarget, RangeLock]:
    """Extract the target and the lock from a request of session `sid`."""
    _, _, ino, flock, owner, kind, start, end = request
    return LockTarget(ino, flock), RangeLock(start, end, kind, (sid, owner))


def check(requests: Sequence[LockRequestTuple], *, whole: bool) -> None:
    """Raise `InvalidArgument` for malformed requests; `whole` means a session's complete list."""
    if not whole and len(requests) > MAX_REQUESTS:
        raise InvalidArgument(
            f"{len(requests)} lock requests exceed the limit of {MAX_REQUESTS}: send them in parts"
        )
    for request in requests:
        valid = type(request) is tuple and list(map(type, request)) == _FIELD_TYPES
        if valid:
            what, _, _, _, _, kind, start, end = request
            allowed = what == HAVE if whole else HAVE < what <= LEAVE
            valid = allowed and 0 <= kind <= EXCLUSIVE and 0 <= start <= end <= END
        if not valid:
            raise InvalidArgument(f"malformed lock request: {request!r:.100}")
    if whole:
        locks = sorted(
            (ino, flock, owner, start, end) for _, _, ino, flock, owner, _, start, end in requests
        )
        for one, two in pairwise(locks):
            same_target_and_owner = one[:3] == two[:3]
            _, _, _, _, first_end = one
            _, _, _, second_start, _ = two
            if same_target_and_owner and first_end >= second_start:
                raise InvalidArgument(f"an owner has a lock twice: {one} and {two}")


def apply_request(table: LockTable, sid: SessionId, request: LockRequestTuple) -> LockResult:
    """Execute a session's request on the table and return the result."""
    what, ticket = request[:2]
    place, lock = parts(sid, request)
    if what in (TAKE, WAIT) and table.is_confined_elsewhere(place, lock):
        return errno.EAGAIN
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
        session, owner = found.owner
        if session != sid:
            owner = OTHER_SESSION
        return found.start, found.end, found.kind, owner
    table.free(place, lock)
    return DONE
