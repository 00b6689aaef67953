"""A pure table of advisory file locks, with the semantics of Linux `flock` and `fcntl`.

The volume's leader keeps a `LockTable` for all sessions, and a client keeps one for its local
programs. The rules are:

- Different owners conflict, but an owner never conflicts with itself. Locking a range again changes
  its kind, and unlocking part of a range keeps the rest.
- Waiters are served in order of arrival, as soon as no *held* lock conflicts. As in Linux, a new
  request does not queue behind a waiter; otherwise a program that reads through two descriptors
  could wait for itself.
- An owner that waits for a range keeps its locks. An owner that converts a `flock` releases it
  first.
- A wait for a range is refused if it would deadlock, or if a later grant makes it deadlock. `flock`
  has no deadlock detection.

One rule is not from Linux. A session that has a byte locked *confines* it by also locking exactly
the byte `CONFINING_OFFSET` further on. Other sessions can then neither get nor await a shared lock
on exactly the confined byte. `dfs.fuse.locking.shared_memory` needs that against older mounts.
"""

from bisect import insort
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from dfs.base.ids import Ino, SessionId

SHARED, EXCLUSIVE = 0, 1  # F_RDLCK and F_WRLCK of Linux
END = (1 << 63) - 1  # the last byte of a lock that reaches to the end of the file, however it grows
MAX_LOCKS = 4096  # locks and waiters on one target; 16 times as many targets may have locks
APPEND_LOCK_BIT = 1 << 63  # turns an inode number into the target of the file's append lock
CONFINING_OFFSET = 0x6466_7300_0000_0000  # "dfs", far beyond the bytes that programs lock

Owner = tuple[SessionId, int]  # the number is the session's own: a process, or an open file
Ticket = tuple[SessionId, int]  # identifies one waiting request of a session


class LockTarget(NamedTuple):
    """A file and a lock family; `flock` locks and `fcntl` locks never conflict with each other."""

    ino: Ino
    flock: bool


def program_target(ino: Ino) -> LockTarget:
    """The target on which mounts claim a file that they run or write. No program can lock it."""
    return LockTarget(ino | APPEND_LOCK_BIT, flock=True)


class RangeLock(NamedTuple):
    """A lock on the bytes from `start` to `end` inclusive; a target's locks sort as tuples."""

    start: int
    end: int
    kind: int
    owner: Owner


class TooManyLocks(Exception):
    """The lock table is full (ENOLCK)."""


class LockDeadlock(Exception):
    """Waiting for this lock would deadlock (EDEADLK)."""


class LockTable:
    """The held locks and the wait queues of one volume.

    `decided` receives each ticket that leaves its queue: True if the lock was granted, and False
    after a deadlock or for a confined byte. The table's user removes these entries.
    """

    def __init__(self, on_grant: Callable[[LockTarget, RangeLock], None] | None = None) -> None:
        """`on_grant` is called for each lock that this table grants."""
        self._on_grant = on_grant
        self.decided: dict[Ticket, bool] = {}
        self._held: dict[LockTarget, list[RangeLock]] = {}
        self._queues: dict[LockTarget, dict[Ticket, RangeLock]] = {}
        self._targets: dict[Ticket, LockTarget] = {}  # of all waiting tickets
        self._waits: dict[Owner, dict[Ticket, LockTarget]] = {}  # range waits by owner

    def __bool__(self) -> bool:
        """Whether any lock is held or awaited."""
        return bool(self._held or self._queues)

    # ------------------------------------------------------------------ what there is

    def held(self) -> Iterator[tuple[LockTarget, RangeLock]]:
        """All held locks."""
        return ((target, lock) for target, locks in self._held.items() for lock in locks)

    def waiting(self) -> Iterator[tuple[Ticket, LockTarget, RangeLock]]:
        """All waiters, in queue order for each target."""
        return (
            (ticket, target, want)
            for target, queue in self._queues.items()
            for ticket, want in queue.items()
        )

    def at(self, target: LockTarget) -> tuple[RangeLock, ...]:
        """The locks on one target, in order."""
        return tuple(self._held.get(target, ()))

    def conflicts(self, target: LockTarget, want: RangeLock) -> Iterator[RangeLock]:
        """The locks of other owners that conflict with `want`."""
        for lock in self._held.get(target, ()):
            if lock.start > want.end:
                return
            if (
                lock.end >= want.start
                and EXCLUSIVE in (lock.kind, want.kind)
                and lock.owner != want.owner
            ):
                yield lock

    def is_confined_elsewhere(self, target: LockTarget, want: RangeLock) -> bool:
        """Whether `want` is a shared lock on one byte that another session has confined."""
        byte = want.start
        if want.kind != SHARED or want.end != byte:
            return False
        held = self._held.get(target, ())
        if not held or held[-1].start < CONFINING_OFFSET:
            return False
        holders = {lock.owner[0] for lock in held if lock.start <= byte <= lock.end}
        mark = CONFINING_OFFSET + byte
        confining = holders & {lock.owner[0] for lock in held if lock.start == lock.end == mark}
        return bool(confining) and want.owner[0] not in confining

    # ------------------------------------------------------------------ changes

    def take(self, target: LockTarget, want: RangeLock) -> RangeLock | None:
        """Try to lock; return None on success, or the first conflict. Raises `TooManyLocks`."""
        found = next(self.conflicts(target, want), None)
        if found is None:
            self._check_capacity(target)
            self._grant(target, want)
            self._serve(target)
        elif target.flock:  # A failed conversion loses the old lock, as in Linux.
            self.free(target, want)
        return found

    def wait(self, ticket: Ticket, target: LockTarget, want: RangeLock) -> bool:
        """Lock and return True, or queue the ticket. Raises `LockDeadlock` or `TooManyLocks`."""
        if self.take(target, want) is None:
            return True
        if not target.flock and self._would_deadlock(target, want):
            raise LockDeadlock
        self._check_capacity(target)
        self._queues.setdefault(target, {})[ticket] = want
        self._targets[ticket] = target
        if not target.flock:
            self._waits.setdefault(want.owner, {})[ticket] = target
        return False

    def put(self, target: LockTarget, lock: RangeLock) -> None:
        """Record a lock that another table granted, without checking for conflicts."""
        self._put(target, lock)

    def free(self, target: LockTarget, what: RangeLock) -> None:
        """Release an owner's locks of any kind in a range, and serve the waiters."""
        self._cut(target, what)
        self._serve(target)

    def drop(self, target: LockTarget, what: RangeLock) -> None:
        """Release a range without serving the waiters; the next `free` serves them."""
        self._cut(target, what)

    def withdraw(self, ticket: Ticket) -> bool:
        """Cancel a wait; return False if the ticket was not queued."""
        target = self._targets.get(ticket)
        if target is None:
            return False
        self._dequeue(ticket, target)
        return True

    def withdraw_all(self, sid: SessionId) -> None:
        """Cancel all waits of a session."""
        for ticket in [ticket for ticket in self._targets if ticket[0] == sid]:
            self._dequeue(ticket, self._targets[ticket])

    def replace(self, sid: SessionId, held: Iterable[tuple[LockTarget, RangeLock]]) -> None:
        """Atomically replace all locks of a session, and cancel its waits.

        The locks were granted earlier, so conflicts are not checked. One owner's locks must not
        overlap.
        """
        changed = {target: None for target, lock in self.held() if lock.owner[0] == sid}
        self.withdraw_all(sid)
        self.decided = {t: ok for t, ok in self.decided.items() if t[0] != sid}
        for target in changed:
            self._keep(target, [lock for lock in self._held[target] if lock.owner[0] != sid])
        found: dict[LockTarget, list[RangeLock]] = {}
        for target, lock in held:
            found.setdefault(target, []).append(lock)
        for target, locks in found.items():
            self._held[target] = sorted([*self._held.get(target, ()), *locks])
        for target in changed:
            self._serve(target)

    def end(self, sid: SessionId) -> None:
        """Release all locks of a closed session, and cancel its waits."""
        self.replace(sid, ())

    # ------------------------------------------------------------------ inside

    def _check_capacity(self, target: LockTarget) -> None:
        count = len(self._held.get(target, ())) + len(self._queues.get(target, ()))
        if count >= MAX_LOCKS or len(self._held) >= 16 * MAX_LOCKS:
            raise TooManyLocks

    def _keep(self, target: LockTarget, locks: list[RangeLock]) -> None:
        if locks:
            self._held[target] = locks
        else:
            self._held.pop(target, None)

    def _cut(self, target: LockTarget, what: RangeLock) -> None:
        """Remove a range from its owner's locks."""
        start, end, _, owner = what
        before = self._held.get(target)
        if before is None:
            return
        remaining: list[RangeLock] = []
        for lock in before:
            if lock.owner != owner or lock.end < start or lock.start > end:
                remaining.append(lock)
                continue
            if lock.start < start:
                remaining.append(lock._replace(end=start - 1))
            if lock.end > end:
                insort(remaining, lock._replace(start=end + 1))
        remaining.sort()
        self._keep(target, remaining)

    def _grant(self, target: LockTarget, lock: RangeLock) -> None:
        self._put(target, lock)
        if self._on_grant is not None:
            self._on_grant(target, lock)

    def _put(self, target: LockTarget, lock: RangeLock) -> None:
        """Add a lock, and merge it with the owner's adjacent locks of the same kind."""
        self._cut(target, lock)
        start, end, kind, owner = lock
        remaining = []
        for other in self._held.get(target, ()):
            adjacent = other.end == start - 1 or other.start == end + 1
            if adjacent and (other.kind, other.owner) == (kind, owner):
                lock = lock._replace(
                    start=min(lock.start, other.start), end=max(lock.end, other.end)
                )
            else:
                remaining.append(other)
        insort(remaining, lock)
        self._held[target] = remaining

    def _dequeue(self, ticket: Ticket, target: LockTarget) -> None:
        queue = self._queues[target]
        owner = queue.pop(ticket).owner
        if not queue:
            del self._queues[target]
        del self._targets[ticket]
        if not target.flock:
            waits = self._waits[owner]
            del waits[ticket]
            if not waits:
                del self._waits[owner]

    def _serve(self, target: LockTarget) -> None:
        """Grant all waits that no longer conflict, and refuse those that now deadlock."""
        if target not in self._queues:
            return
        granted = True
        while granted:  # a grant can downgrade a lock, and so unblock an earlier waiter
            granted = False
            for ticket, want in [*self._queues.get(target, {}).items()]:
                if self.is_confined_elsewhere(target, want):
                    self._dequeue(ticket, target)
                    self.decided[ticket] = False
                elif next(self.conflicts(target, want), None) is None:
                    self._dequeue(ticket, target)
                    self._grant(target, want)
                    self.decided[ticket] = granted = True
        if not target.flock:
            for ticket, want in [*self._queues.get(target, {}).items()]:
                if self._would_deadlock(target, want):
                    self._dequeue(ticket, target)
                    self.decided[ticket] = False

    def _would_deadlock(self, target: LockTarget, want: RangeLock) -> bool:
        """Whether the owners of the conflicting locks wait, directly or not, for `want`'s owner."""
        seen: set[Owner] = set()
        todo = [(target, want)]
        while todo:
            for lock in self.conflicts(*todo.pop()):
                if lock.owner not in seen:
                    seen.add(lock.owner)
                    waits = self._waits.get(lock.owner, {})
                    todo += [(p, self._queues[p][ticket]) for ticket, p in waits.items()]
        return want.owner in seen
