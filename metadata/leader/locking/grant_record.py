"""When each lock was last granted, in bounded space.

A full record forgets nothing, but becomes less exact. It replaces its oldest locks by *spans* of
inode numbers, in which every lock counts as granted. A client numbers its new files consecutively,
so a few spans cover any number of lock files, and rarely a file of another client.

This module does no I/O and reads no clock.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import islice, pairwise
from typing import NamedTuple

from dfs.base.ids import NO_SESSION, Ino
from dfs.volume.grants.locks import LockTable, LockTarget, RangeLock
from dfs.volume.records.params import GrantFields, SpanFields

MAX_EXACT = 10_000  # different locks
MAX_SPANS = 1000
_FOLDED_SHARE = 8  # A full record turns an eighth of its locks into spans.
_NOBODY = (NO_SESSION, -1)  # an owner that differs from all owners in a query


class RecordedGrant(NamedTuple):
    """A lock that some session has received."""

    ino: Ino
    flock: bool
    start: int
    end: int
    kind: int


class GrantedSpan(NamedTuple):
    """Inode numbers, both inclusive, on which any lock may have been granted up to an event."""

    first: Ino
    last: Ino
    event: int


class GrantRecord:
    """The last grant of each lock. Its user numbers the events in increasing order."""

    def __init__(
        self, exact: Iterable[tuple[GrantFields, int]] = (), spans: Iterable[SpanFields] = ()
    ) -> None:
        self.exact = {RecordedGrant(*grant): event for grant, event in exact}  # the oldest first
        self.spans = [GrantedSpan(*span) for span in spans]  # sorted and disjoint

    def add(self, grant: RecordedGrant, event: int) -> None:
        """Record a grant."""
        self.exact.pop(grant, None)
        self.exact[grant] = event
        if len(self.exact) > MAX_EXACT:
            self._fold_oldest()

    def _fold_oldest(self) -> None:
        oldest = [*islice(self.exact, 1 + MAX_EXACT // _FOLDED_SHARE)]
        added = [GrantedSpan(grant.ino, grant.ino, self.exact.pop(grant)) for grant in oldest]
        spans = _join(sorted([*self.spans, *added]), distance=0)
        if (surplus := len(spans) - MAX_SPANS) > 0:
            distances = sorted(right.first - left.last for left, right in pairwise(spans))
            spans = _join(spans, distances[surplus - 1])
        self.spans = spans

    def forget_until(self, event: int) -> None:
        """Drop the grants up to an event."""
        self.exact = {grant: at for grant, at in self.exact.items() if at > event}
        self.spans = [span for span in self.spans if span.event > event]

    def is_exact_after(self, event: int) -> bool:
        """Whether `exact_after` omits nothing."""
        if next(iter(self.exact.values()), event + 1) <= event:  # No span is newer than that lock.
            return True
        return all(span.event <= event for span in self.spans)

    def exact_after(self, event: int) -> Iterator[RecordedGrant]:
        """The locks outside the spans that were granted after an event, the newest first."""
        for grant, granted_at in reversed(self.exact.items()):
            if granted_at <= event:
                return
            yield grant

    def may_conflict(self, wanted: LockTable, after: int) -> bool:
        """Whether a grant after an event may have conflicted with one of the wanted locks."""
        for grant in self.exact_after(after):
            lock = RangeLock(grant.start, grant.end, grant.kind, _NOBODY)
            if any(wanted.conflicts(LockTarget(grant.ino, grant.flock), lock)):
                return True
        spans = [span for span in self.spans if span.event > after]
        for target, _ in wanted.held():
            index = bisect_right(spans, target.ino, key=lambda span: span.first)
            if index and target.ino <= spans[index - 1].last:
                return True
        return False


def _join(spans: Iterable[GrantedSpan], distance: int) -> list[GrantedSpan]:
    """Merge those of the sorted spans that are at most `distance` apart."""
    joined: list[GrantedSpan] = []
    for span in spans:
        if joined and span.first - joined[-1].last <= distance:
            left = joined.pop()
            last = max(left.last, span.last)
            joined.append(GrantedSpan(left.first, last, max(left.event, span.event)))
        else:
            joined.append(span)
    return joined
