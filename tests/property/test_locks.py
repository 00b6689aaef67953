"""The lock table against a model that keeps a kind for each byte, and against the kernel's own."""

import fcntl
import struct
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


def reach(start, length):
    """(start, end) of a lock; those that reach to the last byte go on for ever."""
    end = min(start + length, BYTES - 1)
    return start, END if end == BYTES - 1 else end


class Model:
    """Locks as a dict (place, owner, byte) -> kind, and a list of waiters."""

    def __init__(self):
        self.kinds = {}
        self.queue = []  # (ticket, place, want)
        self.decided = {}

    @staticmethod
    def bytes_of(want):
        return range(want.start, min(want.end, BYTES - 1) + 1)

    def rivals(self, place, want):
        return {
            owner
            for (where, owner, byte), kind in self.kinds.items()
            if where == place
            and owner != want.owner
            and byte in self.bytes_of(want)
            and EXCLUSIVE in (kind, want.kind)
        }

    def set(self, place, want, kind):
        for byte in self.bytes_of(want):
            self.kinds.pop((place, want.owner, byte), None)
            if kind is not None:
                self.kinds[place, want.owner, byte] = kind

    def circular(self, place, want):
        """Detect a deadlock from the transitive closure of the waits-for relation."""
        edges = {(want.owner, rival) for rival in self.rivals(place, want)}
        for _, where, other in self.queue:
            if not where.flock:
                edges |= {(other.owner, rival) for rival in self.rivals(where, other)}
        while more := {(a, d) for a, b in edges for c, d in edges if b == c} - edges:
            edges |= more
        return (want.owner, want.owner) in edges

    def serve(self):
        while free := [q for q in self.queue if not self.rivals(*q[1:])]:
            ticket, place, want = free[0]
            self.queue.remove(free[0])
            self.set(place, want, want.kind)
            self.decided[ticket] = True
        for item in list(self.queue):
            ticket, place, want = item
            if not place.flock and self.circular(place, want):
                self.queue.remove(item)
                self.decided[ticket] = False


def seen(table):
    return {
        (place, lock.owner, byte): lock.kind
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


calls = st.tuples(
    st.sampled_from(("take", "take", "wait", "wait", "free", "free", "withdraw", "replace", "end")),
    st.sampled_from(
        (LockTarget(1, False), LockTarget(1, False), LockTarget(2, False), LockTarget(1, True))
    ),
    st.integers(0, 3),
    st.sampled_from(KINDS),
    st.integers(0, BYTES - 1),
    st.integers(0, BYTES - 1),
)


def compare(table, calls):
    model = Model()
    for number, (what, place, who, kind, start, length) in enumerate(calls):
        owner, ticket = (who % 2, who), (who % 2, number)
        if place.flock:
            start, length = 0, BYTES
        want = RangeLock(*reach(start, length), kind, owner)
        if what in ("take", "wait"):
            rivals, waits = model.rivals(place, want), what == "wait"
            if rivals and place.flock:
                model.set(place, want, None)
                model.serve()
            circular = bool(rivals) and waits and not place.flock and model.circular(place, want)
            try:
                if waits:
                    assert table.wait(ticket, place, want) == (not rivals)
                else:
                    found = table.take(place, want)
                    assert (found.owner if found else None) in (rivals or {None})
            except LockDeadlock:
                assert circular
            else:
                assert not circular
                if not rivals:
                    model.set(place, want, kind)
                elif waits:
                    model.queue.append((ticket, place, want))
        elif what == "free":
            table.free(place, want)
            model.set(place, want, None)
        elif what == "end":
            table.end(who % 2)
            model.kinds = {k: v for k, v in model.kinds.items() if k[1][0] != who % 2}
            model.queue = [q for q in model.queue if q[0][0] != who % 2]
            model.decided = {t: ok for t, ok in model.decided.items() if t[0] != who % 2}
        elif what == "withdraw" and model.queue:
            gone = model.queue.pop(start % len(model.queue))
            assert table.withdraw(gone[0])
            assert not table.withdraw(gone[0])
        elif what == "replace":
            sid = who % 2
            kept = [(p, lock) for p, lock in table.held() if lock.owner[0] == sid and p.flock]
            table.replace(sid, kept)
            model.kinds = {k: v for k, v in model.kinds.items() if k[1][0] != sid or k[0].flock}
            model.queue = [q for q in model.queue if q[0][0] != sid]
            model.decided = {t: ok for t, ok in model.decided.items() if t[0] != sid}
        model.serve()
        assert seen(table) == model.kinds
        assert sorted(table.waiting()) == sorted(model.queue)
        assert table.decided == model.decided
        pieces_are_joined(table)
        assert bool(table) == bool(model.kinds or model.queue)


RING = [("take", LockTarget(1, False), i, 1, i, 0) for i in range(4)]
RING += [("wait", LockTarget(1, False), i, 1, (i + 1) % 4, 0) for i in range(4)]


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
            (
                random.choice(("take", "wait", "wait", "free")),
                LockTarget(1, False),
                random.randrange(4),
                random.choice(KINDS),
                random.randrange(BYTES),
                random.randrange(BYTES),
            )
            for _ in range(60)
        ]
        compare(mutant(), many)

    expect_violation(trial, 0, VIOLATIONS[mutant])


def test_the_locks_of_a_session_are_replaced_atomically():
    """No waiter gets a lock during the replacement."""
    table, place = LockTable(), LockTarget(1, False)
    for start in (0, 10):
        table.take(place, RangeLock(start, start + 5, EXCLUSIVE, (1, 1)))
        table.wait((2, start), place, RangeLock(start, start, SHARED, (2, start)))
    table.replace(1, [(place, RangeLock(0, 5, EXCLUSIVE, (1, 1)))])
    assert table.decided == {(2, 10): True}
    assert [lock.owner for lock in table.at(place)] == [(1, 1), (2, 10)]


def test_waiters_are_served_in_order():
    table, place = LockTable(), LockTarget(1, True)
    table.take(place, RangeLock(0, END, EXCLUSIVE, (1, 1)))
    kinds = (SHARED, EXCLUSIVE, SHARED)
    for i, kind in enumerate(kinds):
        assert not table.wait((2, i), place, RangeLock(0, END, kind, (2, i)))
    table.free(place, RangeLock(0, END, 0, (1, 1)))
    assert table.decided == {(2, 0): True, (2, 2): True}
    table.end(2)
    assert not table


def test_the_number_of_locks_per_file_is_limited(monkeypatch):
    monkeypatch.setattr(locks, "MAX_LOCKS", 3)
    table, place = LockTable(), LockTarget(1, False)
    for i in range(3):
        table.take(place, RangeLock(2 * i, 2 * i, SHARED, (1, 1)))
    with pytest.raises(TooManyLocks):
        table.take(place, RangeLock(9, 9, SHARED, (1, 1)))
    assert len(table.at(place)) == 3


# ------------------------------------------------------------------ the kernel


def flock_struct(kind, start, end):
    length = 0 if end == END else end - start + 1
    return struct.pack("hhqqi4x", kind, 0, start, length, 0)


def kernel_kinds(probe):
    """The locked bytes and their owners, according to the kernel."""
    found = {}
    for byte in range(BYTES):
        for kind in (fcntl.F_RDLCK, fcntl.F_WRLCK):
            answer = fcntl.fcntl(probe, fcntl.F_OFD_GETLK, flock_struct(kind, byte, byte))
            found[byte, kind] = struct.unpack("hhqqi4x", answer)[0] != fcntl.F_UNLCK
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
    files = [open(path, "r+b") for _ in range(4)]
    table, place = LockTable(), LockTarget(1, False)
    try:
        for who, kind, start, length in calls:
            start, end = reach(start, length)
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
