"""Retention policies, which decide which restore points a volume's history keeps.

A policy is a list of *tiers*. `1m:1h 1h:1d 1d:30d` keeps one restore point per minute for an hour,
one per hour for a day, and one per day for thirty days. `none` keeps nothing.

History may expire earlier when a disk is short of space, except for the volume's *minimum*.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from dfs.base import durations
from dfs.errors import InvalidArgument

PARAMETER = "history"  # of a volume: its policy, as text
DEFAULT = "1m:1h 1h:1d 1d:30d"
NONE = "none"
MINIMUM = "history_minimum"  # of a volume: a duration, as text
EXPIRED_EARLY = "history_expired"  # of a volume: its `EarlyExpiryRecord`
EXPIRY_SHOWN = 24 * 3600 * 10**9  # ns for which health reports an early expiry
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

    @classmethod
    def of(cls, params: Mapping[str, Any]) -> "EarlyExpiryRecord":
        """The record of a volume with these parameters."""
        match params.get(EXPIRED_EARLY):
            case (int(time), int(points), int(oldest), int(newest), str(cause), *_):
                return cls(time, points, oldest, newest, cause)
        return cls()

    def is_recent(self, now: int) -> bool:
        """Whether health still reports it."""
        return self.points > 0 and abs(now - self.time) < EXPIRY_SHOWN

    def extended(self, now: int, dates: Sequence[int], cause: str) -> "EarlyExpiryRecord":
        """Add the restore points with these dates."""
        earlier = self.points if self.is_recent(now) else 0
        span = [*dates, self.oldest, self.newest] if earlier else [*dates] or [0]
        return EarlyExpiryRecord(now, earlier + len(dates), min(span), max(span), cause)


def parse(text: str) -> tuple[Tier, ...]:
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


def policy_of(params: Mapping[str, Any]) -> tuple[Tier, ...]:
    """The policy of a volume with these parameters."""
    return parse(params.get(PARAMETER, DEFAULT))


def storable_minimum(value: Any) -> str:
    """A minimum in the form in which it is stored; raises `InvalidArgument`."""
    text = str(value).strip()
    minimum_of({MINIMUM: text})
    return text


def minimum_of(params: Mapping[str, Any]) -> int:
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

    Each tier keeps the first restore point of each step. Steps are aligned to multiples of their
    length, so later restore points never change which ones a tier keeps.
    """
    kept: set[int] = set()
    for step, span in tiers:
        before = None
        for i, time in enumerate(times):
            if now - time <= span and time // step != before:
                kept.add(i)
                before = time // step
    return [i for i in range(len(times)) if i not in kept]


def least_useful(times: Sequence[int], now: int, count: int) -> list[int]:
    """The indexes of the `count` restore points to expire first when space is short.

    These have the closest neighbours relative to their age, because gaps matter less in older
    history. `times` must be ascending.
    """
    left = list(range(len(times)))
    gone: list[int] = []

    def worth(at: int) -> float:
        i = left[at]
        later = times[left[at + 1]] if at + 1 < len(left) else now
        earlier = times[left[at - 1]] if at else 2 * times[i] - later
        return (later - earlier) / max(1, now - times[i])

    while left and len(gone) < count:
        at = min(range(len(left)), key=worth)
        gone.append(left.pop(at))
    return gone
