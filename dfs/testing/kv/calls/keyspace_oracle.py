"""Judges one key of a keyspace by what its users called and saw. It knows nothing of dots or nodes.

Most puts have a value of their own, and every increment is another power of four, so a read shows
which calls it contains. Members of sets repeat. All calls with one request ID are one write.

A *strong* call is one at the level `quorum` or `all`. Weak calls bind only the last read, after
the replicas have converged.

`scenario_keyspaces` lists the rules. Times are true seconds since 1970.

A *context* is the token that a call returns, and with which a later write names the values that it
supersedes. `SeenWrites` is the oracle's idea of what a context covers. A write is *stored* once a
strong call has acknowledged or returned it. It is *refused* if all its calls failed without effect.
"""

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from dfs.client.kv import Entry
from dfs.cluster.keyspaces import ADD, COUNTER, DELETE, INCREMENT, LWW, REMOVE, SET, SIBLINGS
from dfs.errors import DfsError
from dfs.testing.kv.oracle import KvViolation

SLACK = 3.0  # seconds by which the cluster's time may be wrong
LATE = 20.0  # seconds by which an abandoned attempt may follow the end of its call
MAX_INCREMENTS = 31  # of one counter


class SeenWrites(NamedTuple):
    """The writes that a context may cover, those that it covers, and those that a quorum knows."""

    may: frozenset[TypedWrite] = frozenset()
    surely: frozenset[TypedWrite] = frozenset()
    strongly: frozenset[TypedWrite] = frozenset()


@dataclass(slots=True, eq=False)
class TypedWrite:
    """One call. `seen` is None while a call without a context is running."""

    operation: str
    value: bytes
    ttl: float
    strong: bool
    began: float
    seen: SeenWrites | None
    stored_before: frozenset[TypedWrite]  # stored when it began; empty for a weak call
    ended: float = math.inf
    refused: bool = False
    names_ttl: bool = False  # whether an increment has a time to live of its own
    has_request_id: bool = False
    running: int = 1  # calls
    possible: bool = False  # whether a call that has ended may have taken effect

    @property
    def removes(self) -> bool:
        return self.operation in (DELETE, REMOVE)


class ReadStart(NamedTuple):
    """What was known when a read began."""

    began: float
    stored: frozenset[TypedWrite]
    removed: frozenset[TypedWrite]


class TypedKeyOracle:
    """The calls for one key of the type `kind`."""

    def __init__(self, key: bytes, kind: str) -> None:
        self.key = key
        self.kind = kind
        self.writes: list[TypedWrite] = []
        self._stored: set[TypedWrite] = set()  # acknowledged or returned by a strong call
        self._removed: set[TypedWrite] = set()  # what no later strong read may return
        self._acknowledged: set[TypedWrite] = set()  # at any level
        self._superseded: set[TypedWrite] = set()  # by a write that was acknowledged at any level

    def begin_write(
        self,
        operation: str,
        value: bytes,
        ttl: float,
        seen: SeenWrites | None,
        now: float,
        *,
        strong: bool,
    ) -> TypedWrite:
        """Record the start of a write; `seen` is None if it has no context."""
        stored = frozenset(self._stored if strong else ())
        self.writes.append(write := TypedWrite(operation, value, ttl, strong, now, seen, stored))
        return write

    def repeat(self, write: TypedWrite) -> None:
        """Record the start of another call with the request ID of an increment."""
        write.running, write.ended, write.refused = write.running + 1, math.inf, False

    def is_stored(self, write: TypedWrite) -> bool:
        """Whether a strong call has acknowledged or returned a write."""
        return write in self._stored

    def end_write(
        self, write: TypedWrite, now: float, error: DfsError | None, *, strong: bool | None = None
    ) -> SeenWrites:
        """Record that a write has returned or failed. Return what its new context stands for.

        `strong` describes a repeat, which can have another level than the first call.
        """
        write.seen, write.running = self._seen_by(write), write.running - 1
        write.possible |= error is None or error.outcome_unknown
        if not write.running:
            write.ended, write.refused = now, not write.possible
        if error is not None:
            return SeenWrites()
        self._acknowledged.add(write)
        if write.operation != ADD:
            self._superseded |= self._targets(write, write.seen.surely)
        if write.strong if strong is None else strong:
            self._stored.add(write)
            if write.operation != ADD:
                self._removed |= self._targets(write, write.seen.strongly)
        own = frozenset([write])
        return SeenWrites(write.seen.may | own, own, own if write.strong else frozenset())

    def begin_read(self, now: float, *, converged: bool = False) -> ReadStart:
        """Record the start of a read."""
        if converged:
            self._stored |= self._acknowledged
            self._removed |= self._superseded
        return ReadStart(now, frozenset(self._stored), frozenset(self._removed))

    def end_read(self, start: ReadStart, entry: Entry, now: float, *, strong: bool) -> SeenWrites:
        """Check a read, and return what its context stands for. Raises `KvViolation`."""
        sources = [self._sources(value, start.began) for value in self._values(entry)]
        if any(time is not None and time < start.began - SLACK for time in entry.expires):
            raise self._violation("T5", "has a value after its expiry", entry.values)
        if self.kind == SIBLINGS:
            self._check_equal_values(entry, start.stored if strong else frozenset(), now)
        # Several writes can have one value. A write is surely visible only if no other explains it.
        visible = frozenset[TypedWrite]().union(*sources)
        surely = frozenset[TypedWrite]().union(*(found for found in sources if len(found) == 1))
        if not strong:
            return SeenWrites(visible, surely)
        removed = start.removed & self._removed
        if back := [w.value for found in sources if found <= removed for w in found]:
            raise self._violation("T3", "has values again that were removed", back)
        if lost := [w for w in start.stored - self._explained(visible, now) if not w.removes]:
            if all(write.ttl < math.inf for write in lost):
                raise self._violation("T4", "lost values before their expiry", _names(lost))
            raise self._violation("T2", "lost values", _names(lost))
        self._check_expiry(entry, visible)
        self._stored |= surely
        self._removed |= {write for write in start.stored - visible if not self._may_revive(write)}
        return SeenWrites(visible, surely | start.stored, surely | start.stored)

    def _check_equal_values(self, entry: Entry, stored: frozenset[TypedWrite], now: float) -> None:
        """A value appears once for each call that has written it and is not superseded."""
        possible = [write for write in self.writes if not write.refused]
        for value, shown in Counter(entry.values).items():
            calls = [write for write in possible if write.value == value and not write.removes]
            if shown > len(calls):
                raise self._violation("T1", "shows one call twice", [value])
            due = [
                write
                for write in stored.intersection(calls)
                if now < self._expiry(write) - SLACK
                and not any(write in self._seen_by(w).may for w in possible if w is not write)
            ]
            if shown < len(due):
                raise self._violation("T2", "hides a conflict between equal values", [value])

    def _check_expiry(self, entry: Entry, visible: frozenset[TypedWrite]) -> None:
        """A counter expires no later than the time to live of its increments says.

        A time to live can be forgotten with an earlier one whose increment no longer counts.
        """
        named = [write for write in self.writes if write.names_ttl and not write.refused]
        for write in visible.intersection(named):
            earlier = {other for other in named if other.began < write.ended + LATE}
            if earlier <= visible and (entry.expires[0] or math.inf) > _own_expiry(write):
                raise self._violation("T4", "ignores the time to live of", [write.value])

    def _values(self, entry: Entry) -> Iterable[bytes]:
        """The values of the calls that an entry contains."""
        if self.kind in (LWW, COUNTER) and len(entry.values) > 1:
            raise self._violation("T1", "has several values", entry.values)
        if self.kind != COUNTER:
            return entry.values
        total = int(entry.value or 0)
        # Digit n of the total in base 4 says how often the increment 4**n was counted.
        counts = {b"%d" % 4**n: total >> 2 * n & 3 for n in range(MAX_INCREMENTS + 1)}
        if twice := [amount for amount, count in counts.items() if count > 1]:
            raise self._violation("T1", "counts an increment twice", twice)
        return [amount for amount, count in counts.items() if count]

    def _sources(self, value: bytes, began: float) -> set[TypedWrite]:
        """The calls that can have written a value which a read has returned."""
        found = {w for w in self.writes if w.value == value and not w.removes and not w.refused}
        if not found:
            raise self._violation("T1", "has a value that was refused or never written", [value])
        if not (found := {w for w in found if began < self._latest_expiry(w)}):
            raise self._violation("T5", "has a value after its expiry", [value])
        return found

    def _seen_by(self, write: TypedWrite) -> SeenWrites:
        """A call without a context reads the key at some moment while it runs."""
        if write.seen is not None:
            return write.seen
        return SeenWrites(frozenset(self.writes), write.stored_before, write.stored_before)

    def _targets(self, write: TypedWrite, seen: Iterable[TypedWrite]) -> set[TypedWrite]:
        """Those of the seen writes that a write supersedes."""
        if write.operation == DELETE or self.kind in (SIBLINGS, LWW):
            return set(seen)
        return {other for other in seen if self.kind == SET and other.value == write.value}

    def _may_revive(self, gone: TypedWrite) -> bool:
        """Whether only a repeat of an increment may have expired, and not its first attempt."""
        return gone.has_request_id and any(write.ttl < math.inf for write in self._increments())

    def _increments(self) -> list[TypedWrite]:
        return [w for w in self.writes if w.operation == INCREMENT and not w.refused]

    def _explained(self, visible: Iterable[TypedWrite], now: float) -> set[TypedWrite]:
        """The writes from which a chain of writes leads to a value, a removal or an expiry."""
        possible = [write for write in self.writes if not write.refused]
        found = {*visible, *(w for w in possible if w.removes or self._expiry(w) - SLACK <= now)}
        if self.kind == LWW:  # Any write can win, except against those that have seen it.
            return found | {write for write in possible if found - self._past(write)}
        for write in (todo := list(found)):
            new = self._targets(write, self._seen_by(write).may) - found
            found |= new
            todo += [other for other in new if not other.refused]
        return found

    def _past(self, write: TypedWrite) -> set[TypedWrite]:
        """The writes that a write has surely seen, directly or through other writes."""
        past: set[TypedWrite] = set()
        todo = [write]
        while todo:
            new = self._seen_by(todo.pop()).surely - past
            past |= new
            todo += new
        return past

    def _expiry(self, write: TypedWrite) -> float:
        """The earliest expiry of a write. An increment expires with the counter that it finds."""
        if write.operation != INCREMENT:
            return write.began + write.ttl
        alive = (other for other in self._increments() if write.began < _own_expiry(other))
        return max(write.began, min((w.began + w.ttl for w in alive), default=write.began))

    def _latest_expiry(self, write: TypedWrite) -> float:
        """An increment without a time to live can live as long as the counter that it joins.

        That of a node without a replica joins the counter when it is handed over.
        """
        if write.operation != INCREMENT or write.names_ttl:
            return _own_expiry(write)
        joins = write.ended + LATE if write.strong else _own_expiry(write)
        return max(_own_expiry(other) for other in self._increments() if other.began < joins)

    def _violation(self, rule: str, text: str, values: Iterable[bytes]) -> KvViolation:
        return KvViolation(f"{rule}: the {self.kind} key {self.key!r} {text}: {sorted(values)}")


def _own_expiry(write: TypedWrite) -> float:
    """The latest time that a write's own time to live can stand for."""
    return write.ended + LATE + write.ttl


def _names(writes: Iterable[TypedWrite]) -> list[bytes]:
    return [write.value for write in writes]
