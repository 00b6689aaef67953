"""Chooses the *anchors* of a volume: the restore points that give its history reach.

A person may notice an accident only after a weekend. Time is therefore divided into periods of
three days, and the anchors are the states at these moments:

1. The beginning of the previous period, which was three to six days ago.
2. The beginning of the current period. This state succeeds the first.
3. The beginning of the longest-lived state of the two periods. An accident ends a quiet time, and
   its own states are short.

The state at a moment is the newest restore point that is not later, or else the oldest one. Anchors
lie within the retention policy, whose steps spare the longest-lived states until its longest span
ends. The first two anchors need no such rule, because the policy covers every moment.

A gap between two restore points does not show how long the first state has lasted, because others
may have expired in it. The collector therefore stores the longest-lived state of each period in a
parameter of the volume when that state ends.
"""

import logging
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from dfs.client.registry import VolumeInfo, change_params
from dfs.client.session.session import Session
from dfs.errors import InvalidArgument
from dfs.volume.retention import LONGEST_STATES, policy_of
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

PERIOD = 3 * 24 * 3600 * 10**9  # ns in which a person notices an accident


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
            await session.transact(partial(_store, info, longest))
        except InvalidArgument as e:  # A program's own labels have filled the parameters.
            log.warning("volume %s: its longest-lived state is not stored: %s", info.name, e)


def _store(info: VolumeInfo, longest: Sequence[StateLifetime], txn: Txn) -> None:
    change_params(txn, info, lambda old: old | {LONGEST_STATES: tuple(map(tuple, longest))})


def anchor_indexes(dates: Sequence[int], params: Mapping[str, object], now: int) -> list[int]:
    """Return the anchors among restore points with these ascending dates, the most useful first."""
    if not dates:
        return []
    oldest = _previous_period(now)
    newest_first = reversed(longest_states(params, now))
    longest = max(newest_first, key=lambda state: state.duration, default=None)
    moments = [oldest, *([longest.start] if longest else []), oldest + PERIOD]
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
    return {_index_at(dates, state.start) for state in within}


def _index_at(dates: Sequence[int], moment: int) -> int:
    return max(0, bisect_right(dates, moment) - 1)
