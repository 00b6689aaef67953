"""Chooses the *anchors* of a volume: the restore points that give its history reach.

A person may notice an accident only after a weekend. Time is therefore divided into periods of
three days, and the anchors are the states at these moments:

1. The beginning of the previous period, which was three to six days ago.
2. The beginning of the current period. This state succeeds the first.
3. The beginning of the longest-lived state of the two periods. An accident ends a quiet time, and
   its own states are short.
4. The moments at which its users had filled a new volume, which are its *first states*.

The state at a moment is the newest restore point that is not later, or else the oldest one. Anchors
lie within the retention policy, whose steps spare the last two kinds until its longest span
ends. The first two anchors need no such rule, because the policy covers every moment.

A gap between two restore points does not show how long the first state has lasted, because others
may have expired in it. The collector therefore stores the longest-lived state of each period in a
parameter of the volume when that state ends.

The first three anchors fail a new volume. Its oldest restore point is empty or incomplete, and a
broken job that starts soon after the import makes states that live longer than the good one.

The collector therefore follows the volume's growth, from its oldest anchor on. A later state
*continues* the filling if it has grown by several times the bytes that it has lost. An overwrite or
a deletion does not. The last state of this chain is the filled volume. Growth can be damage too,
such as a copy from the wrong source or small overwrites in large chunks, so an earlier state of the
chain also stays if it has lasted a while or has lost much. Together, these states hold at most a
third more than the last one.

The chain advances while the volume is younger than its oldest anchor should be, or has doubled
since that anchor. A first state is an anchor until the end of the period after its own. The
collector stores the dates in a parameter of the volume, so that the policy's steps spare them.
"""

import logging
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from dfs.client.registry import VolumeInfo, change_params
from dfs.client.session.session import Session
from dfs.errors import InvalidArgument
from dfs.metadata.gc.ledger import Holding
from dfs.volume.retention import FIRST_STATES, LONGEST_STATES, policy_of
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

PERIOD = 3 * 24 * 3600 * 10**9  # ns in which a person notices an accident
GROWTH_PER_LOSS = 3  # bytes by which a filling grows for each byte that it replaces
MUCH = 0.25  # of a state's size
REST = 5 * 60 * 10**9  # ns; while a volume is being filled, it gets a restore point each minute
MAX_EARLIER = 7  # states before the last one; the oldest stay


class SizedState(NamedTuple):
    """A restore point as the ledger knows it."""

    date: int  # ns
    position: int
    size: int  # bytes


class StateLifetime(NamedTuple):
    """The time for which a volume had one state, in ns."""

    start: int
    duration: int


def _previous_period(now: int) -> int:
    return (now // PERIOD - 1) * PERIOD


def longest_states(params: Mapping[str, object], now: int) -> list[StateLifetime]:
    """Return the longest-lived state of the previous and the current period, as far as known."""
    stored = params.get(LONGEST_STATES)
    found = []
    for entry in stored if isinstance(stored, tuple) else ():
        match entry:
            case (int(start), int(duration), *_) if 0 <= start - _previous_period(now) < 2 * PERIOD:
                found.append(StateLifetime(start, duration))
    return found


def first_dates(params: Mapping[str, object], now: int) -> list[int]:
    """Return the stored dates of the first states that are still anchors."""
    stored = params.get(FIRST_STATES)
    dates = [date for date in stored if isinstance(date, int)] if isinstance(stored, tuple) else []
    return [date for date in dates if 0 <= date - _previous_period(now) < 2 * PERIOD]


def with_ended_state(
    known: Sequence[StateLifetime], ended: StateLifetime, now: int
) -> list[StateLifetime]:
    """Return the `longest_states` after another state has ended."""
    period = ended.start // PERIOD
    rivals = [state for state in known if state.start // PERIOD == period]
    if ended.start < _previous_period(now) or any(ended.duration < x.duration for x in rivals):
        return [*known]
    return sorted({*known} - {*rivals} | {ended})


async def note_ended_states(
    session: Session, ended: Sequence[tuple[VolumeInfo, StateLifetime]], now: int
) -> None:
    """Store those of the states that are the longest-lived of their period. Raises `DfsError`."""
    for info, state in ended:
        known = longest_states(info.params, now)
        if (longest := with_ended_state(known, state, now)) == known:
            continue
        try:
            stored = tuple(map(tuple, longest))
            await session.transact(partial(_store, info, LONGEST_STATES, stored))
        except InvalidArgument as e:  # A program's own labels have filled the parameters.
            log.warning("volume %s: its longest-lived state is not stored: %s", info.name, e)


def follow_filling(
    states: Sequence[SizedState],
    dropped: Sequence[Holding],
    params: Mapping[str, object],
    now: int,
) -> list[int]:
    """Return the dates of the first states. `dropped` has what the volume itself has dropped."""
    known = first_dates(params, now)
    if not states:
        return known
    dates = [state.date for state in states]
    oldest_anchor = _index_at(dates, _previous_period(now))
    is_new = dates[0] > _previous_period(now)
    if not is_new and max(x.size for x in states[oldest_anchor:]) < 2 * states[oldest_anchor].size:
        return known
    earlier = known[:-1]
    start = last = _index_at(dates, known[-1]) if known else oldest_anchor
    while found := _continuation(states, last, dropped):
        following, lost = found
        is_distinct = dates[last + 1] - dates[last] >= REST or lost > MUCH * states[last].size
        if is_distinct and last != oldest_anchor and len(earlier) < MAX_EARLIER:
            earlier.append(dates[last])
        last = following
    return known if last == start else [*earlier, dates[last]]


def _continuation(
    states: Sequence[SizedState], index: int, dropped: Iterable[Holding]
) -> tuple[int, int] | None:
    """Return the first state that continues the one at `index`, and the bytes that it has lost."""
    state = states[index]
    larger = [i for i in range(index + 1, len(states)) if states[i].size > state.size]
    if not larger:
        return None
    by_last_holder = Counter[int]()
    for holding in dropped:
        if holding.first <= state.position <= holding.last:
            by_last_holder[holding.last] += holding.size
    for i in larger:
        lost = sum(size for last, size in by_last_holder.items() if last < states[i].position)
        if states[i].size - state.size >= GROWTH_PER_LOSS * lost:
            return i, lost
    return None


async def note_first_states(session: Session, info: VolumeInfo, dates: Sequence[int]) -> None:
    """Store the dates of a volume's first states. Raises `DfsError`."""
    try:
        await session.transact(partial(_store, info, FIRST_STATES, tuple(dates)))
    except InvalidArgument as e:  # A program's own labels have filled the parameters.
        log.warning("volume %s: its first states are not stored: %s", info.name, e)


def _store(info: VolumeInfo, key: str, value: tuple[object, ...], txn: Txn) -> None:
    change_params(txn, info, lambda old: old | {key: value})


def anchor_indexes(
    dates: Sequence[int], params: Mapping[str, object], first: Sequence[int], now: int
) -> list[int]:
    """Return the anchors among restore points with these ascending dates, the most useful first.

    `first` has the dates of the first states.
    """
    if not dates:
        return []
    oldest = _previous_period(now)
    newest_first = reversed(longest_states(params, now))
    longest = max(newest_first, key=lambda state: state.duration, default=None)
    moments = [oldest, *first[-1:], *([longest.start] if longest else []), oldest + PERIOD, *first]
    return [*dict.fromkeys(_index_at(dates, moment) for moment in moments)]


def spared_indexes(
    dates: Sequence[int], params: Mapping[str, object], ended: StateLifetime | None, now: int
) -> set[int]:
    """Return the restore points that the policy's steps must not expire.

    `ended` is a state that has ended after the parameters were read.
    """
    longest = longest_states(params, now)
    if ended is not None:
        longest = with_ended_state(longest, ended, now)
    reach = max((tier.span for tier in policy_of(params)), default=0)
    within = [state for state in longest if reach and now - state.start - state.duration < reach]
    first = [date for date in first_dates(params, now) if reach and now - date < reach]
    return {_index_at(dates, moment) for moment in (*(state.start for state in within), *first)}


def _index_at(dates: Sequence[int], moment: int) -> int:
    return max(0, bisect_right(dates, moment) - 1)
