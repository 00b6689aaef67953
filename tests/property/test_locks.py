"""The lock table against a model that keeps a kind for each byte, and against the kernel's own.

A `place` is a `LockTarget`: a file, and either its `fcntl` ranges or its `flock`. A `want` is a
requested `RangeLock`. A ticket identifies a request that waits.
"""

import fcntl
import struct
from collections import namedtuple
from itertools import pairwise
from random import Random

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dfs.volume.grants import locks
from dfs.volume.grants.locks import (
    END,
    EXCLUSIVE,
    SHARED,
    LockDeadlock,
    LockTable,
    LockTarget,
    RangeLock,
    TooManyLocks,
)
from tests.support.plugins.pinned import expect_violation

BYTES = 8  # of a file; the last one stands for all that follow
KINDS = (SHARED, EXCLUSIVE)
RANGES = LockTarget(ino=1, flock=False)
OTHER_RANGES = LockTarget(ino=2, flock=False)
FLOCK = LockTarget(ino=1, flock=True)

Owner = namedtuple("Owner", "sid process")  # `sid` is a session ID.
Ticket = namedtuple("Ticket", "sid number")
LockedByte = namedtuple("LockedByte", "place owner byte")
QueuedLock = namedtuple("QueuedLock", "ticket place want")
# `what` names a method of `LockTable`, and `who` is one of four processes.
TableCall = namedtuple("TableCall", "what place who kind start length")

HOLDER = Owner(sid=1, process=1)


def reach(start, length):
    """(start, end) of a lock on byte `start` and `length` more. The last byte extends to `END`."""
    end = min(start + length, BYTES - 1)
    return start, END if end == BYTES - 1 else end


class Model:
    """A lock table that stores each locked byte separately."""

    def __init__(self):
        self.kinds = {}  # LockedByte -> SHARED or EXCLUSIVE
        self.queue = []  # of QueuedLock, in order of arrival
        self.decided = {}  # Ticket -> True if granted, or False after a deadlock

    @staticmethod
    def bytes_of(want):
        return range(want.start, min(want.end, BYTES - 1) + 1)

    def rivals(self, place, want):
        """The other owners whose locks conflict with `want`."""
        return {
            owner
            for (where, owner, byte), kind in self.kinds.items()
            if where == place
            and owner != want.owner
            and byte in self.bytes_of(want)
            and EXCLUSIVE in (kind, want.kind)
        }

    def set(self, place, want, kind):
        """Lock the bytes of `want`, or unlock them if `kind` is None."""
        for byte in self.bytes_of(want):
            locked = LockedByte(place, want.owner, byte)
            self.kinds.pop(locked, None)
            if kind is not None:
                self.kinds[locked] = kind

    def circular(self, place, want):
        """Detect a deadlock from the transitive closure of the waits-for relation."""
        edges = {(want.owner, rival) for rival in self.rivals(place, want)}
        for _, where, other in self.queue:
            if not where.flock:
                edges |= {(other.owner, rival) for rival in self.rivals(where, other)}
        while True:
            # If a waits for b, and b waits for d, then a waits for d.
            indirect = {(a, d) for a, b in edges for c, d in edges if b == c}
            if indirect <= edges:
                return (want.owner, want.owner) in edges
            edges |= indirect

    def drop_session(self, sid, *, keep_flocks=False):
        """Forget the locks, waiters and decisions of a session."""
        for locked in list(self.kinds):
            is_kept = keep_flocks and locked.place.flock
            if locked.owner.sid == sid and not is_kept:
                del self.kinds[locked]
        self.queue = [waiter for waiter in self.queue if waiter.ticket.sid != sid]
        self.decided = {
            ticket: granted for ticket, granted in self.decided.items() if ticket.sid != sid
        }

    def first_unblocked(self):
        for waiter in self.queue:
            if not self.rivals(waiter.place, waiter.want):
                return waiter
        return None

    def serve(self):
        """Grant the locks that have no rivals, and then refuse the waiters that are deadlocked."""
        while waiter := self.first_unblocked():
            self.queue.remove(waiter)
            self.set(waiter.place, waiter.want, waiter.want.kind)
            self.decided[waiter.ticket] = True
        for item in list(self.queue):
            ticket, place, want = item
            if not place.flock and self.circular(place, want):
                self.queue.remove(item)
                self.decided[ticket] = False


def seen(table):
    """The table's locks in the form of `Model.kinds`."""
    return {
        LockedByte(place, lock.owner, byte): lock.kind
        for place, lock in table.held()
        for byte in Model.bytes_of(lock)
    }


def pieces_are_joined(table):
    """The locks are merged and sorted, and those of one owner do not overlap."""
    for place in {place for place, _ in table.held()}:
        found = table.at(place)
        assert list(found) == sorted(found)
        for owner in {lock.owner for lock in found}:
            mine = [lock for lock in found if lock.owner == owner]
            for one, two in pairwise(mine):
                assert one.end < two.start
                assert one.end + 1 < two.start or one.kind != two.kind


# The fields of a `TableCall`. Repeated values are drawn more often.
calls = st.tuples(
    st.sampled_from(("take", "take", "wait", "wait", "free", "free", "withdraw", "replace", "end")),
    st.sampled_from((RANGES, RANGES, OTHER_RANGES, FLOCK)),
    st.integers(0, 3),
    st.sampled_from(KINDS),
    st.integers(0, BYTES - 1),
    st.integers(0, BYTES - 1),
)


def compare(table, calls):
    """Make each call on the table and on a model, and check that they agree after it."""
    model = Model()
    for number, (what, place, who, kind, start, length) in enumerate(calls):
        sid = who % 2  # Each of two sessions has two processes.
        owner = Owner(sid, who)
        ticket = Ticket(sid, number)
        if place.flock:
            start, length = 0, BYTES
        want = RangeLock(*reach(start, length), kind, owner)
        if what in ("take", "wait"):
            rivals = model.rivals(place, want)
            waits = what == "wait"
            if rivals and place.flock:
                # An owner that converts a `flock` releases it first.
                model.set(place, want, None)
                model.serve()
            circular = bool(rivals) and waits and not place.flock and model.circular(place, want)
            try:
                if waits:
                    assert table.wait(ticket, place, want) == (not rivals)
                else:
                    found = table.take(place, want)
                    if found:
                        assert found.owner in rivals
                    else:
                        assert not rivals
            except LockDeadlock:
                assert circular
            else:
                assert not circular
                if not rivals:
                    model.set(place, want, kind)
                elif waits:
                    model.queue.append(QueuedLock(ticket, place, want))
        elif what == "free":
            table.free(place, want)
            model.set(place, want, None)
        elif what == "end":
            table.end(sid)
            model.drop_session(sid)
        elif what == "withdraw" and model.queue:
            gone = model.queue.pop(start % len(model.queue))
            assert table.withdraw(gone.ticket)
            assert not table.withdraw(gone.ticket)
        elif what == "replace":
            kept = [(p, lock) for p, lock in table.held() if lock.owner.sid == sid and p.flock]
            table.replace(sid, kept)
            model.drop_session(sid, keep_flocks=True)
        model.serve()
        assert seen(table) == model.kinds
        assert sorted(table.waiting()) == sorted(model.queue)
        assert table.decided == model.decided
        pieces_are_joined(table)
        assert bool(table) == bool(model.kinds or model.queue)


# A deadlock: each of four processes locks one byte, and then waits for the byte of the next one.
RING = [TableCall("take", RANGES, who, EXCLUSIVE, start=who, length=0) for who in range(4)]
RING += [
    TableCall("wait", RANGES, who, EXCLUSIVE, start=(who + 1) % 4, length=0) for who in range(4)
]


@settings(max_examples=150)
@given(st.lists(calls, max_size=40))
@example(RING)
def test_lock_table_matches_the_model(calls):
    compare(LockTable(), calls)


class Deaf(LockTable):
    """An unlock wakes no waiter."""

    def _serve(self, place):
        pass


class Greedy(LockTable):
    """A mutant in which unlocking a part of a lock releases all of it."""

    def free(self, place, what):
        super().free(place, what._replace(start=0, end=END))


class Patient(LockTable):
    """Deadlocks are not detected."""

    def _would_deadlock(self, place, want):
        return False


class Hasty(LockTable):
    """The waiters are scanned only once."""

    def _serve(self, place):
        for ticket, want in [*self._queues.get(place, {}).items()]:
            if next(self.conflicts(place, want), None) is None:
                self._dequeue(ticket, place)
                self._put(place, want)
                self.decided[ticket] = True


# For each mutant, a piece of the assertion in `compare` that must fail.
VIOLATIONS = {
    Deaf: "== sorted(model.queue)",
    Greedy: "assert seen(table) == model.kinds",
    Patient: "assert not circular",
    Hasty: "== sorted(model.queue)",
}


@pytest.mark.mutant
@pytest.mark.parametrize("mutant", VIOLATIONS)
def test_lock_table_mutants_are_caught(mutant):
    def trial(seed):
        random = Random(seed)
        many = [
            TableCall(
                what=random.choice(("take", "wait", "wait", "free")),
                place=RANGES,
                who=random.randrange(4),
                kind=random.choice(KINDS),
                start=random.randrange(BYTES),
                length=random.randrange(BYTES),
            )
            for _ in range(60)
        ]
        compare(mutant(), many)

    expect_violation(trial, 0, VIOLATIONS[mutant])


def test_the_locks_of_a_session_are_replaced_atomically():
    """No waiter gets a lock during the replacement."""
    table, place = LockTable(), RANGES
    for start in (0, 10):
        table.take(place, RangeLock(start, start + 5, EXCLUSIVE, HOLDER))
        waiter = Owner(sid=2, process=start)
        table.wait(Ticket(sid=2, number=start), place, RangeLock(start, start, SHARED, waiter))
    table.replace(HOLDER.sid, [(place, RangeLock(0, 5, EXCLUSIVE, HOLDER))])
    assert table.decided == {Ticket(sid=2, number=10): True}
    assert [lock.owner for lock in table.at(place)] == [HOLDER, Owner(sid=2, process=10)]


def test_waiters_are_served_in_order():
    table, place = LockTable(), FLOCK
    table.take(place, RangeLock(0, END, EXCLUSIVE, HOLDER))
    kinds = (SHARED, EXCLUSIVE, SHARED)
    for i, kind in enumerate(kinds):
        waiter = Owner(sid=2, process=i)
        assert not table.wait(Ticket(sid=2, number=i), place, RangeLock(0, END, kind, waiter))
    table.free(place, RangeLock(0, END, SHARED, HOLDER))
    assert table.decided == {Ticket(sid=2, number=0): True, Ticket(sid=2, number=2): True}
    table.end(sid=2)
    assert not table


def test_the_number_of_locks_per_file_is_limited(monkeypatch):
    monkeypatch.setattr(locks, "MAX_LOCKS", 3)
    table, place = LockTable(), RANGES
    for i in range(3):
        table.take(place, RangeLock(2 * i, 2 * i, SHARED, HOLDER))
    with pytest.raises(TooManyLocks):
        table.take(place, RangeLock(9, 9, SHARED, HOLDER))
    assert len(table.at(place)) == 3


# ------------------------------------------------------------------ the kernel

FLOCK_FORMAT = "hhqqi4x"  # struct flock: type, whence, start, length, pid


def flock_struct(kind, start, end):
    length = 0 if end == END else end - start + 1
    return struct.pack(FLOCK_FORMAT, kind, 0, start, length, 0)


def kernel_kinds(probe):
    """For each (byte, kind), whether the kernel would refuse that lock to the open file `probe`."""
    found = {}
    for byte in range(BYTES):
        for kind in (fcntl.F_RDLCK, fcntl.F_WRLCK):
            answer = fcntl.fcntl(probe, fcntl.F_OFD_GETLK, flock_struct(kind, byte, byte))
            conflicting_kind, *_ = struct.unpack(FLOCK_FORMAT, answer)
            found[byte, kind] = conflicting_kind != fcntl.F_UNLCK
    return found


@settings(max_examples=150)
@given(
    st.lists(
        st.tuples(
            st.integers(0, 2),
            st.sampled_from((SHARED, EXCLUSIVE, None)),
            st.integers(0, BYTES - 1),
            st.integers(0, BYTES - 1),
        ),
        max_size=25,
    )
)
def test_lock_ranges_match_the_kernel(tmp_path_factory, calls):
    """Locks of open files: the kernel has the same ranges for them as for processes."""
    path = tmp_path_factory.getbasetemp() / "locked"
    path.write_bytes(bytes(BYTES))
    # Three open files take locks. The fourth only looks for conflicts.
    files = [open(path, "r+b") for _ in range(4)]
    table, place = LockTable(), LockTarget(1, False)
    try:
        for who, kind, start, length in calls:
            start, end = reach(start, length)
            # A kind of None unlocks. The owner is process `who` of session 0.
            want = RangeLock(start, end, kind or SHARED, (0, who))
            asked = fcntl.F_UNLCK if kind is None else (fcntl.F_RDLCK, fcntl.F_WRLCK)[kind]
            try:
                fcntl.fcntl(files[who], fcntl.F_OFD_SETLK, flock_struct(asked, start, end))
                granted = True
            except BlockingIOError:
                granted = False
            if kind is None:
                table.free(place, want)
            else:
                assert (table.take(place, want) is None) == granted
            # The table's form of `kernel_kinds`, as seen by an owner that holds no locks.
            probe = {
                (byte, (fcntl.F_RDLCK, fcntl.F_WRLCK)[kind]): any(
                    table.conflicts(place, RangeLock(byte, byte, kind, (1, 9)))
                )
                for byte in range(BYTES)
                for kind in KINDS
            }
            assert kernel_kinds(files[3]) == probe
    finally:
        for file in files:
            file.close()
