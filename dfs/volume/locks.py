"""Advisory locks on files, as `flock` and `fcntl` have them: who holds what, and who waits for it.

A `LockTable` is kept by the volume's home for all sessions (`dfs.metadata.leader.lock_service`), and by a
client for the programs on its own machine (`dfs.client.session.lock_client`).  What holds:

- Owners exclude each other; one owner never excludes itself.  To lock what he has already changes
  its kind, to unlock a part leaves the rest.
- Who waits is served in the order of arrival, as soon as nothing that is *held* is in the way.  So
  is judged who does not wait: nobody queues behind somebody who waits, or a program that reads
  through two descriptors could wait for itself.  That is how Linux does it.
- An owner who waits for a range keeps what he has.  A `flock` of another kind is given up first.
- Nobody waits in a circle for ranges: who would close it, or is in one that others closed by what
  they got, is refused.  `flock` knows no such thing.

Nothing here waits, reads a clock or does I/O.
"""

from bisect import insort
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from dfs.base.ids import Ino, SessionId

SHARED, EXCLUSIVE = 0, 1  # F_RDLCK and F_WRLCK of Linux
END = (1 << 63) - 1  # the last byte of a lock that reaches to the end of the file, however it grows
MAX_LOCKS = 4096  # locks on one file, and files with locks times 16

Owner = tuple[SessionId, int]  # the number is the session's own: a process, or an open file
Ticket = tuple[SessionId, int]


class LockTarget(NamedTuple):
    """What owners contend for: the two families of locks know nothing of each other."""

    ino: Ino
    flock: bool


class RangeLock(NamedTuple):
    """A range that is held, its last byte included; locks of one place are kept in this order."""

    start: int
    end: int
    kind: int
    owner: Owner


class TooManyLocks(Exception):
    """There are too many locks: ENOLCK."""


class LockDeadlock(Exception):
    """Whoever waited for this would wait for himself: EDEADLK."""


class LockTable:
    """See the module's docstring.

    `decided` has the outcome of each ticket that left its queue by itself: whether the lock is held
    now, or its owner was refused.  Whoever uses the table takes them out.
    """

    def __init__(self) -> None:
        """Nothing is locked."""
        self.decided: dict[Ticket, bool] = {}
        self._held: dict[LockTarget, list[RangeLock]] = {}
        self._queues: dict[LockTarget, dict[Ticket, RangeLock]] = {}
        self._places: dict[Ticket, LockTarget] = {}  # of those who wait
        self._waits: dict[Owner, dict[Ticket, LockTarget]] = {}  # likewise, for ranges

    def __bool__(self) -> bool:
        """Whether somebody holds a lock or waits for one."""
        return bool(self._held or self._queues)

    # ------------------------------------------------------------------ what there is

    def held(self) -> Iterator[tuple[LockTarget, RangeLock]]:
        """All locks."""
        return ((place, lock) for place, locks in self._held.items() for lock in locks)

    def waiting(self) -> Iterator[tuple[Ticket, LockTarget, RangeLock]]:
        """All who wait; those of one place in their order."""
        return (
            (ticket, place, want)
            for place, queue in self._queues.items()
            for ticket, want in queue.items()
        )

    def at(self, place: LockTarget) -> tuple[RangeLock, ...]:
        """The locks of a place, in order."""
        return tuple(self._held.get(place, ()))

    def conflicts(self, place: LockTarget, want: RangeLock) -> Iterator[RangeLock]:
        """Locks of others that exclude this one."""
        for lock in self._held.get(place, ()):
            if lock.start > want.end:
                return
            if (
                lock.end >= want.start
                and EXCLUSIVE in (lock.kind, want.kind)
                and lock.owner != want.owner
            ):
                yield lock

    # ------------------------------------------------------------------ changes

    def take(self, place: LockTarget, want: RangeLock) -> RangeLock | None:
        """Lock without waiting: None if it is held now, else the first that is in the way.

        Raises `TooManyLocks`.
        """
        found = next(self.conflicts(place, want), None)
        if found is None:
            self._check(place)
            self._put(place, want)
            self._serve(place)
        elif place.flock:
            self.free(place, want)
        return found

    def wait(self, ticket: Ticket, place: LockTarget, want: RangeLock) -> bool:
        """Lock now, or queue the ticket; whether it is held now.  Raises `LockDeadlock`, `TooManyLocks`."""
        if self.take(place, want) is None:
            return True
        if not place.flock and self._circular(place, want):
            raise LockDeadlock
        self._check(place)
        self._queues.setdefault(place, {})[ticket] = want
        self._places[ticket] = place
        if not place.flock:
            self._waits.setdefault(want.owner, {})[ticket] = place
        return False

    def put(self, place: LockTarget, lock: RangeLock) -> None:
        """Note what is held, whatever is in the way: it was granted elsewhere."""
        self._put(place, lock)

    def free(self, place: LockTarget, what: RangeLock) -> None:
        """Unlock a range of an owner, whatever of it he has; the kind does not matter."""
        self._cut(place, what)
        self._serve(place)

    def drop(self, place: LockTarget, what: RangeLock) -> None:
        """Note what is not held any more; who waits for it is served by the next `free`."""
        self._cut(place, what)

    def withdraw(self, ticket: Ticket) -> bool:
        """Nobody waits for this ticket any more; False if it was not waiting either."""
        place = self._places.get(ticket)
        if place is None:
            return False
        self._leave(ticket, place)
        return True

    def replace(self, sid: SessionId, held: Iterable[tuple[LockTarget, RangeLock]]) -> None:
        """All that a session has: what it had before and waited for is over, in the same step.

        It was granted, so it is not asked what is in the way.  No two of one owner overlap.
        """
        changed = {place: None for place, lock in self.held() if lock.owner[0] == sid}
        for ticket in [ticket for ticket in self._places if ticket[0] == sid]:
            self._leave(ticket, self._places[ticket])
        self.decided = {t: ok for t, ok in self.decided.items() if t[0] != sid}
        for place in changed:
            self._keep(place, [lock for lock in self._held[place] if lock.owner[0] != sid])
        found: dict[LockTarget, list[RangeLock]] = {}
        for place, lock in held:
            found.setdefault(place, []).append(lock)
        for place, locks in found.items():
            self._held[place] = sorted([*self._held.get(place, ()), *locks])
        for place in changed:
            self._serve(place)

    def end(self, sid: SessionId) -> None:
        """A session is over, and with it what it held and waited for."""
        self.replace(sid, ())

    # ------------------------------------------------------------------ inside

    def _check(self, place: LockTarget) -> None:
        count = len(self._held.get(place, ())) + len(self._queues.get(place, ()))
        if count >= MAX_LOCKS or len(self._held) >= 16 * MAX_LOCKS:
            raise TooManyLocks

    def _keep(self, place: LockTarget, locks: list[RangeLock]) -> None:
        if locks:
            self._held[place] = locks
        else:
            self._held.pop(place, None)

    def _cut(self, place: LockTarget, what: RangeLock) -> None:
        """Take a range from its owner."""
        start, end, _, owner = what
        before = self._held.get(place)
        if before is None:
            return
        left: list[RangeLock] = []
        for lock in before:
            if lock.owner != owner or lock.end < start or lock.start > end:
                left.append(lock)
                continue
            if lock.start < start:
                left.append(lock._replace(end=start - 1))
            if lock.end > end:
                insort(left, lock._replace(start=end + 1))
        left.sort()
        self._keep(place, left)

    def _put(self, place: LockTarget, lock: RangeLock) -> None:
        """Lock a range, joined with what its owner has beside it."""
        self._cut(place, lock)
        start, end, kind, owner = lock
        left = []
        for other in self._held.get(place, ()):
            beside = other.end == start - 1 or other.start == end + 1
            if beside and (other.kind, other.owner) == (kind, owner):
                lock = lock._replace(
                    start=min(lock.start, other.start), end=max(lock.end, other.end)
                )
            else:
                left.append(other)
        insort(left, lock)
        self._held[place] = left

    def _leave(self, ticket: Ticket, place: LockTarget) -> None:
        """Out of the queue."""
        queue = self._queues[place]
        owner = queue.pop(ticket).owner
        if not queue:
            del self._queues[place]
        del self._places[ticket]
        if not place.flock:
            waits = self._waits[owner]
            del waits[ticket]
            if not waits:
                del self._waits[owner]

    def _serve(self, place: LockTarget) -> None:
        """Grant what nothing is in the way of any more, and end circles that this closed."""
        if place not in self._queues:
            return
        granted = True
        while granted:  # who gets a lock may give up a stronger one by that
            granted = False
            for ticket, want in [*self._queues.get(place, {}).items()]:
                if next(self.conflicts(place, want), None) is None:
                    self._leave(ticket, place)
                    self._put(place, want)
                    self.decided[ticket] = granted = True
        if not place.flock:
            for ticket, want in [*self._queues.get(place, {}).items()]:
                if self._circular(place, want):
                    self._leave(ticket, place)
                    self.decided[ticket] = False

    def _circular(self, place: LockTarget, want: RangeLock) -> bool:
        """Whether those in the way wait, through whomever, for the owner."""
        seen: set[Owner] = set()
        todo = [(place, want)]
        while todo:
            for lock in self.conflicts(*todo.pop()):
                if lock.owner not in seen:
                    seen.add(lock.owner)
                    waits = self._waits.get(lock.owner, {})
                    todo += [(p, self._queues[p][ticket]) for ticket, p in waits.items()]
        return want.owner in seen
