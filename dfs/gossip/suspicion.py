"""The time that a suspect has to refute a suspicion (Lifeguard, section IV-B).

A single accuser may be slow itself, so the timeout starts long. It shrinks with each of the c
further independent accusers, out of k expected:

    timeout(c) = max(low, high - (high - low) * log(c + 1) / log(k + 1))
"""

from math import log, log10

MULTIPLE = 4.0  # seconds of the shortest suspicion, per decade of members
MAX_TIMEOUT_FACTOR = 6.0  # the longest suspicion, in shortest ones
ACCUSERS = 3  # independent accusers, after the first, that make it shortest


def shortest(members: int) -> float:
    """The minimum timeout in seconds, which lets a refutation reach all members."""
    return MULTIPLE * max(1.0, log10(max(1, members)))


class Suspicion:
    """The suspicion of one member at one incarnation."""

    __slots__ = ("accusers", "deadline", "high", "k", "low", "start")

    def __init__(self, now: float, by: int, low: float, members: int) -> None:
        """Suspected `now` by one accuser, in a cluster of `members` that may accuse."""
        self.start = now
        # Neither the suspect nor the first accuser can confirm.
        self.k = max(0, min(ACCUSERS, members - 2))
        self.low = low
        self.high = low * MAX_TIMEOUT_FACTOR if self.k else low
        self.accusers: dict[int, None] = {by: None}  # in order of arrival
        self.deadline = now + self.high

    def confirm(self, by: int) -> bool:
        """Another accusation; True if its accuser is new and still counts."""
        if by in self.accusers or len(self.accusers) > self.k:
            return False
        self.accusers[by] = None
        share = log(len(self.accusers)) / log(self.k + 1)
        self.deadline = self.start + max(self.low, self.high - (self.high - self.low) * share)
        return True

    def postpone(self, seconds: float) -> None:
        """Extend the timeout by a time for which this process was paused."""
        self.start += seconds
        self.deadline += seconds
