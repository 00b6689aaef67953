"""Retention policies, which decide which restore points a volume's history keeps.

A policy is a list of *tiers*. `1m:1h 1h:1d 1d:30d` keeps one restore point per minute for an hour,
one per hour for a day, and one per day for thirty days. `none` keeps nothing.

History may expire earlier when it exceeds its budget or a disk is short of space, except for the
volume's *minimum*.
"""

import heapq
import re
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from dfs.base import durations
from dfs.errors import InvalidArgument

PARAMETER: Final = "history"  # of a volume: its policy, as text
DEFAULT = "1m:1h 1h:1d 1d:30d"
NONE = "none"
MINIMUM: Final = "history_minimum"  # of a volume: a duration, as text
EXPIRED_EARLY: Final = "history_expired"  # of a volume: its `EarlyExpiryRecord`
THINNED: Final = "history_thinned"  # of a volume: its `ThinnedPeriod`
LONGEST_STATES: Final = "history_longest"  # of a volume; see `dfs.metadata.gc.anchors`
FIRST_STATES: Final = "history_first"  # of a volume; see `dfs.metadata.gc.anchors`
# The parameters that the collector writes. They describe one history, so no copy gets them.
COLLECTOR_RECORDS = (EXPIRED_EARLY, THINNED, LONGEST_STATES, FIRST_STATES)
EXPIRY_SHOWN = 24 * 3600 * 10**9  # ns for which health reports an early expiry
ANCHOR_SHOWN = 4 * EXPIRY_SHOWN  # the same for an anchor, whose loss must outlast a long weekend
MAX_TOLERATED = 100  # gaps that a `ThinnedPeriod` remembers outside itself; the newest stay
_STORED = re.compile(r"\d{1,6}[smhdwy]:\d{1,6}[smhdwy]")


class Tier(NamedTuple):
    """A rule that keeps one restore point every `step` ns for `span` ns."""

    step: int
    span: int


class EarlyExpiryRecord(NamedTuple):
    """The restore points that have recently expired for lack of space. Times are in ns."""

    time: int = 0  # of the last expiry
    points: int = 0
    oldest: int = 0
    newest: int = 0
    cause: str = ""
    anchor_time: int = 0  # of the last expiry of an anchor
    anchor: int = 0  # the date of the oldest anchor that has lately expired

    @classmethod
    def of(cls, params: Mapping[str, object]) -> EarlyExpiryRecord:
        """The record of a volume with these parameters."""
        match params.get(EXPIRED_EARLY):
            case (int(time), int(points), int(oldest), int(newest), str(cause), *more):
                record = cls(time, points, oldest, newest, cause)
                match more:  # COMPAT(0.6): its records end here.
                    case (int(anchor_time), int(anchor), *_):
                        return record._replace(anchor_time=anchor_time, anchor=anchor)
                return record
        return cls()

    def is_recent(self, now: int) -> bool:
        """Whether health still reports it."""
        return self.points > 0 and abs(now - self.time) < EXPIRY_SHOWN

    def extended(self, now: int, dates: Sequence[int], cause: str) -> EarlyExpiryRecord:
        """Add the restore points with these dates."""
        earlier = self.points if self.is_recent(now) else 0
        span = [*dates, self.oldest, self.newest] if earlier else [*dates] or [0]
        points = earlier + len(dates)
        return self._replace(
            time=now, points=points, oldest=min(span), newest=max(span), cause=cause
        )

    def has_recent_anchor(self, now: int) -> bool:
        """Whether health still reports the expiry of an anchor."""
        return self.anchor_time > 0 and abs(now - self.anchor_time) < ANCHOR_SHOWN

    def with_anchor(self, now: int, date: int) -> EarlyExpiryRecord:
        """Add the anchor with this date."""
        oldest = min(self.anchor, date) if self.has_recent_anchor(now) else date
        return self._replace(anchor_time=now, anchor=oldest)


def parse(text: object) -> tuple[Tier, ...]:
    """The tiers of a policy; raises `InvalidArgument`."""
    if text == NONE:
        return ()
    try:
        tiers = tuple(map(_tier, str(text).split()))
        why = "" if tiers else "it is empty"
    except InvalidArgument as e:
        why = str(e)
    if why:
        raise InvalidArgument(
            f"{text!r} is not a valid retention policy: {why}. Write `{NONE}`, or STEP:SPAN pairs"
            f" such as `{DEFAULT}` (one restore point a minute for an hour, and so on)"
        )
    return tiers


def _tier(word: str) -> Tier:
    if word.count(":") != 1:
        raise InvalidArgument(f"{word!r} is not STEP:SPAN")
    step, span = (durations.parse(part).total() for part in word.split(":"))
    if not 0 < step <= span or step % 1 or span % 1:
        raise InvalidArgument(f"{word!r} needs whole seconds, and a step no longer than its span")
    return Tier(int(step) * 10**9, int(span) * 10**9)


def storable(text: str) -> str:
    """A policy in the form in which it is stored; raises `InvalidArgument`.

    COMPAT(0.2): older collectors read one number of up to six digits and one letter only.
    """
    tiers = parse(text)
    if not tiers or all(map(_STORED.fullmatch, text.split())):
        return text
    words = [
        ":".join(durations.format_duration(ns // 10**9, "ydhms") for ns in tier) for tier in tiers
    ]
    if not all(map(_STORED.fullmatch, words)):
        raise InvalidArgument(f"retention policy {text!r} is too precise: round it to whole hours")
    return " ".join(words)


def policy_of(params: Mapping[str, object]) -> tuple[Tier, ...]:
    """The policy of a volume with these parameters."""
    return parse(params.get(PARAMETER, DEFAULT))


def storable_minimum(value: object) -> str:
    """A minimum in the form in which it is stored; raises `InvalidArgument`."""
    text = str(value).strip()
    minimum_of({MINIMUM: text})
    return text


def minimum_of(params: Mapping[str, object]) -> int:
    """The minimum of a volume with these parameters, in ns; raises `InvalidArgument`."""
    text = str(params.get(MINIMUM, NONE))
    return 0 if text == NONE else round(durations.parse(text).total() * 10**9)


def first_protected(times: Sequence[int], now: int, minimum: int) -> int:
    """The index from which restore points are needed to restore any time within the minimum."""
    if not minimum:
        return len(times)
    inside = next((i for i, time in enumerate(times) if now - time <= minimum), len(times))
    return max(0, inside - 1)  # This one has the state at the beginning.


def surplus(times: Sequence[int], now: int, tiers: Sequence[Tier]) -> list[int]:
    """The indexes of the restore points that the policy expires; `times` are ascending ns.

    A policy covers moments: for each one within a tier's span, the newest restore point that is not
    later has a state that the volume had at most one step before. A restore point therefore ages
    from the time of its successor, and the newest one never expires.
    """
    kept: set[int] = set()
    for step, span in tiers:
        chosen = _one_per_step(times, step)
        kept.update(chosen[-1:])
        for index, successor in pairwise(chosen):
            if now - times[index] <= span or now - times[successor] < span:
                kept.add(index)
    return [i for i in range(len(times)) if i not in kept]


def _one_per_step(times: Sequence[int], step: int) -> list[int]:
    """The first restore point of each step, and its last one if the first cannot stand in for it.

    Steps are aligned to multiples of their length, so later restore points never need one that has
    already been passed over.
    """
    chosen: list[int] = []
    for _, group in groupby(range(len(times)), key=lambda index: times[index] // step):
        first, *others = group
        chosen.append(first)
        if others:
            last = others[-1]
            if last + 1 == len(times) or times[last + 1] - times[first] > step:
                chosen.append(last)
    return chosen


class ThinnedPeriod(NamedTuple):
    """The period in which a volume has lost restore points that its policy had kept, in ns."""

    start: int = 0
    end: int = 0
    # The starts of previous periods whose gaps the policy tolerates. A later expiry can widen
    # such a gap, and the restore points do not show where idle time ended and the gap began.
    tolerated: tuple[int, ...] = ()

    @classmethod
    def of(cls, params: Mapping[str, object]) -> ThinnedPeriod:
        """The period of a volume with these parameters."""
        match params.get(THINNED):
            case (int(start), int(end), [*tolerated], *_):
                return cls(start, end, tuple(time for time in tolerated if isinstance(time, int)))
            case (int(start), int(end), *_):  # COMPAT(0.6): its records end here.
                return cls(start, end)
        return cls()

    def extended(
        self, start: int, end: int, times: Sequence[int], *, is_tolerated: bool
    ) -> ThinnedPeriod:
        """Add an expiry from `start` to `end`; `times` are the restore points before it.

        If the policy tolerates all gaps so far, a separate expiry begins a new period, because the
        idle time between the two would otherwise count as a gap.
        """
        # Gaps that the policy allows one by one can grow together.
        older = max((time for time in times if time < start), default=0)
        start = min([start, *(time for time in self.tolerated if time > older)])
        adjoins = not any(min(self.end, end) <= time < max(self.start, start) for time in times)
        tolerated = [*self.tolerated]
        if self.end and (adjoins or not is_tolerated):
            start = min(self.start, start)
            end = max(self.end, end)
        elif self.end:
            tolerated.append(self.start)
        earliest = {bisect_right(times, time): time for time in sorted(tolerated, reverse=True)}
        needed = sorted(time for gap, time in earliest.items() if gap and not start <= time < end)
        return ThinnedPeriod(start, end, tuple(needed[-MAX_TOLERATED:]))

    def complete_since(self, times: Sequence[int], now: int, tiers: Sequence[Tier]) -> int:
        """The end of the last gap among these restore points that the policy forbids, or 0."""
        marks = [self.start, *(time for time in times if self.start < time < self.end), self.end]
        for start, end in reversed([*pairwise(marks)]):
            steps = (step for step, span in tiers if now - end < span)
            if any(_is_forbidden_gap(times, start, end, step) for step in steps):
                return end
        return 0


def _is_forbidden_gap(times: Sequence[int], start: int, end: int, step: int) -> bool:
    """Whether a moment from `start` to `end` may select a state that is more than a step old."""
    older = bisect_right(times, start)
    if not older:
        return end > start
    selected = times[older - 1]
    # The policy expires the restore points between two that are at most a step apart. The selected
    # state may then have ended long before `start`, so the gap counts from its own date.
    current_until = selected if start - selected <= step else start
    return end - current_until > step


def least_useful(times: Sequence[int], now: int, count: int) -> list[int]:
    """The indexes of the `count` restore points to expire first when space is short.

    These have the closest neighbours relative to their age, because gaps matter less in older
    history. `times` must be ascending.
    """
    size = len(times)
    before = {index: index - 1 for index in range(size)}  # the neighbours of those that are left
    after = {index: index + 1 for index in range(size)}

    def worth(index: int) -> float:
        later = times[after[index]] if after[index] < size else now
        earlier = times[before[index]] if before[index] >= 0 else 2 * times[index] - later
        return (later - earlier) / max(1, now - times[index])

    queue = sorted((worth(index), index) for index in range(size))
    gone: list[int] = []
    while queue and len(gone) < count:
        queued_worth, index = heapq.heappop(queue)
        if index not in before or queued_worth != worth(index):
            continue
        gone.append(index)
        left = before.pop(index)
        right = after.pop(index)
        if left >= 0:
            after[left] = right
            heapq.heappush(queue, (worth(left), left))
        if right < size:
            before[right] = left
            heapq.heappush(queue, (worth(right), right))
    return gone
