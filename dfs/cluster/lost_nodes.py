"""Nodes that nothing waits for any more: they leave for ever, and do not answer.

Whoever removes a dead node says that it is dead, and what only that node had is lost.  One that is
only down when it is removed, with the last copy of something, gets an hour to come back and give it
away.
"""

from collections.abc import Iterable

from dfs.cluster.address import is_nowhere
from dfs.cluster.map import ClusterMap

LOST_AFTER = 3600.0  # seconds of silence


class LostNodes:
    """Since when nodes do not answer, as one of the others notices it."""

    def __init__(self) -> None:
        """Everybody answers."""
        self._since: dict[int, float] = {}

    def note(self, silent: Iterable[int], now: float) -> None:
        """These nodes do not answer at the moment, all others do; `now` in seconds."""
        self._since = {number: self._since.get(number, now) for number in silent}

    def lost(self, m: ClusterMap, role: str, now: float) -> set[int]:
        """Numbers of the nodes that are not waited for."""
        if m.transition is None:
            return set()
        return {
            number
            for number in m.transition.leaving
            if is_nowhere(m.address(role, number))
            or now - self._since.get(number, now) >= LOST_AFTER
        }
