"""Judges a history by what one disk, and crashes of whole machines, could have produced.

    M1  A call sees only values that a call has stored.
    M2  A call sees no value that a change has replaced, if it must see that change: the change is
        its own mount's, or durable, or published, or its mount has passed on the caller's lock.
    M3  Each entry of a directory, and each absence of one, is replaced by at most one call.
    M4  A record is in its log once, at the same position for every reader, after earlier records.
    M5  A program achieves nothing under a lock that another program has received since.

M2 covers losses, holes in a prefix, and late effects of failed calls; `promises` has the premises.
Two exceptions are part of the contract, and concern only published changes that are not durable.
A mount that has lost its lease applies them late, so a read may miss them, but a change may not. A
snapshot waits only briefly for a silent holder of a write lease.

A *place* holds one value: it is a name in a directory, a cell of a file or a record of a log (see
`history`). The value None means absence. A *sighting* is (call, place, the value that it saw). A
*hold* is the time for which a program has a lock. `promises` defines when a change is promised,
published, settled, durable and kept.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import pairwise
from math import inf

from dfs.testing.client.mounts.history import (
    CallKind,
    CallResult,
    LockHold,
    MountCall,
    MountHistory,
    Place,
    Vague,
    Value,
)
from dfs.testing.client.mounts.promises import BUFFERED, MountPromises, PromisedChange

REVOCATION = 3.0  # seconds, at least, from the last change under a lease to the lease's revocation
SNAPSHOT_PATIENCE = 0.5  # seconds
ROUNDS = 3  # What one round proves about the changes can identify further ones in the next.


class MountOracle:
    """The checks of one history."""

    def __init__(self, history: MountHistory) -> None:
        self._calls = history.calls
        by_mount = defaultdict(list)
        for call in history.calls:
            by_mount[call.mount].append(call)
        self._mounts = {name: MountPromises(calls) for name, calls in by_mount.items()}
        self._changes: dict[MountCall, PromisedChange] = {}
        for mount in self._mounts.values():
            self._changes |= mount.changes
        self._by_place: dict[Place, list[PromisedChange]] = defaultdict(list)  # the newest first
        for change in sorted(self._changes.values(), key=lambda each: -each.call.start):
            for place in change.call.changes:
                self._by_place[place].append(change)
        creations = (call for call in self._calls if call.kind in (CallKind.CREATE, CallKind.MKDIR))
        self._known_inodes = {value for call in creations for value in call.changes.values()}
        self._sightings = [*self._find_sightings()]
        self._overtaken: dict[LockHold, float] = {}  # when the next program got the lock
        self._handed_over: dict[LockHold, dict[str, float]] = {}  # when each mount last had it
        self._order_holds(history.holds)

    def _find_sightings(self) -> Iterator[tuple[MountCall, Place, Value]]:
        """Yield what each call saw. A complete listing also sees None in the places it lacks."""
        places = defaultdict(list)
        for place in self._by_place:
            places[place.ino].append(place)
        read_earlier: dict[int, set[Place]] = defaultdict(set)  # of a log, by descriptor
        for call in self._calls:
            yield from ((call, place, value) for place, value in call.saw.items())
            if not call.listed:
                continue
            present = read_earlier[call.descriptor] if call.descriptor else set()
            present.update(call.saw)
            for place in places[call.ino]:
                if place not in present and self._by_place[place][-1].call.start < call.end:
                    yield call, place, None

    def _order_holds(self, holds: list[LockHold]) -> None:
        last: dict[Place, LockHold] = {}
        for hold in holds:
            self._handed_over[hold] = {}
            if (before := last.get(hold.lock)) is not None:
                self._overtaken[before] = hold.granted
                self._handed_over[hold] |= self._handed_over[before]
                if not before.unlock_failed:
                    self._handed_over[hold][before.mount] = min(before.released, hold.granted)
            last[hold.lock] = hold

    def violations(self) -> list[str]:
        for _ in range(ROUNDS):
            self._extend_prefixes()
            self._learn_from_sightings()
        self._extend_prefixes()
        checks = (self._check_sightings, self._check_winners, self._check_logs, self._check_locks)
        return [violation for check in checks for violation in check()]

    def _extend_prefixes(self) -> None:
        for mount in self._mounts.values():
            mount.extend_prefix()

    def _learn_from_sightings(self) -> None:
        """A change that another mount has seen is durable."""
        for call, place, value in self._sightings:
            sources = self._sources(call, place, value)
            if len(sources) > 1:
                required = self._required(call, place)
                sources = [each for each in sources if not self._successor(each, required)]
            if len(sources) != 1 or (source := sources[0]) is None:
                continue
            if source.call.mount != call.mount:
                source.durable = min(source.durable, call.end)
            elif source.call.kind not in BUFFERED:
                source.seen_by_own_mount = min(source.seen_by_own_mount, call.end)

    # ------------------------------------------------------------------ the order of calls

    def _sources(self, call: MountCall, place: Place, value: Value) -> list[PromisedChange | None]:
        """The changes that may have stored a value, newest first. None is the empty volume."""
        found: list[PromisedChange | None] = [
            change
            for change in self._by_place.get(place, ())
            if change.call.start < call.end
            and change.call is not call
            and self._matches(change.call.changes[place], value)
        ]
        return [*found, None] if value is None else found

    def _matches(self, stored: Value, seen: Value) -> bool:
        if stored is None or seen is None:
            return stored is seen
        if stored is Vague.NEW_INODE and seen not in self._known_inodes:
            return True
        return seen in (stored, Vague.SOME_INODE)

    def _required(self, call: MountCall, place: Place) -> list[PromisedChange]:
        return [
            change
            for change in self._by_place.get(place, ())
            if change.call is not call and self._must_see(call, change)
        ]

    def _must_see(self, call: MountCall, change: PromisedChange) -> bool:
        """Whether M2 requires the call to see this change or a later one."""
        if change.durable < call.current_at:
            return True
        if change.call.mount == call.mount:
            known = change.call.end if change.promised else change.seen_by_own_mount
            return known < call.start
        if not (change.is_kept and change.promised):
            return False
        if self._precedes_by_lock(change.call, call):
            return True
        if change.publisher is None or change.published > call.current_at:
            return False
        # The change is published, but may not have been durable yet. The rest applies the two
        # exceptions in the module's docstring.
        if call in self._changes and self._changes[call].is_kept:
            return True
        if call.in_snapshot and call.end >= call.start + SNAPSHOT_PATIENCE:
            return False
        return call.end < change.publisher.start + REVOCATION

    def _precedes_by_lock(self, earlier: MountCall, later: MountCall) -> bool:
        if later.hold is None:
            return False
        return earlier.end < self._handed_over[later.hold].get(earlier.mount, -inf)

    def _precedes(self, earlier: PromisedChange, later: PromisedChange) -> bool:
        if earlier is later:
            return False
        if earlier.call.mount == later.call.mount and earlier.call.end < later.call.start:
            return True
        if min(earlier.settled, earlier.durable) < later.call.start:
            return True
        return self._precedes_by_lock(earlier.call, later.call)

    def _successor(
        self, source: PromisedChange | None, changes: list[PromisedChange]
    ) -> PromisedChange | None:
        """One of the changes that has replaced the value of `source`."""
        later = (each for each in changes if source is None or self._precedes(source, each))
        return next(later, None)

    # ------------------------------------------------------------------ the checks

    def _check_sightings(self) -> Iterator[str]:
        for call, place, value in self._sightings:
            sources = self._sources(call, place, value)
            required = self._required(call, place)
            if not all(self._successor(source, required) for source in sources):
                continue
            what = f"the {call} found {value!r} at {place}"
            if not sources:
                yield f"M1: {what}, which no call has stored"
                continue
            missed = self._successor(sources[0], required)
            assert missed is not None
            origin = f" from the {sources[0].call}" if sources[0] else ""
            symptom = _symptom(call, sources[0], missed)
            yield f"M2: {symptom}: {what}{origin} after the {missed.call}"

    def _check_winners(self) -> Iterator[str]:
        for place, changes in self._by_place.items():
            kept = (each.call for each in changes if each.is_kept and place in each.call.saw)
            for value, count in Counter(call.saw[place] for call in kept).items():
                stored = sum(self._matches(each.call.changes[place], value) for each in changes)
                if count > stored + (value is None):  # Every place is also empty once at the start.
                    yield f"M3: {count} calls have replaced {value!r} at {place}"

    def _check_logs(self) -> Iterator[str]:
        logs: dict[int, dict[int, bytes]] = defaultdict(dict)
        positions: dict[bytes, int] = {}
        for call in self._calls:
            # A later successful sync proves that the reader's mount had not crashed.
            continued = call.end < self._mounts[call.mount].last_sync
            for position, token in call.records.items():
                appends = self._by_place.get(Place(call.ino, token))
                if not appends or not (appends[0].is_kept or continued):
                    continue
                what = f"the {call} found the {appends[0].call} at position {position}"
                if logs[call.ino].setdefault(position, token) != token:
                    yield f"M4: readers disagree: {what}, where another record was"
                elif positions.setdefault(token, position) != position:
                    yield f"M4: a record is repeated: {what}, and it was at {positions[token]}"
        for ino, records in logs.items():
            appends = [self._by_place[Place(ino, records[at])][0] for at in sorted(records)]
            for first, second in pairwise(each for each in appends if each.promised):
                same_mount = first.call.mount == second.call.mount
                if (second.call.end if same_mount else second.published) < first.call.start:
                    yield f"M4: the {first.call} has overtaken the {second.call}"

    def _check_locks(self) -> Iterator[str]:
        for call in self._calls:
            if call.hold is None or call.start < self._overtaken.get(call.hold, inf):
                continue
            if call in self._changes:
                achieved = self._changes[call].is_kept
            else:
                achieved = call.kind is CallKind.LOOKUP and call.result is CallResult.DONE
            if achieved:
                yield f"M5: the {call} used the lock on {call.hold.lock} after another program"


def _symptom(call: MountCall, source: PromisedChange | None, missed: PromisedChange) -> str:
    """Say in a few words how a call came to miss a change."""
    if call.in_snapshot:
        return "a snapshot lacks a change"
    if source is not None and not source.promised:
        return "a failed change has landed late"
    if missed.call.mount == call.mount:
        return f"a mount misses its own {missed.call.kind.name.lower()}"
    if call.hold is not None:
        return "a lock holder misses a change"
    if missed.publisher is None or missed.publisher is missed.call:
        return f"a mount misses another's {missed.call.kind.name.lower()}"
    return f"a write is missing after its {missed.publisher.kind.name.lower()}"
