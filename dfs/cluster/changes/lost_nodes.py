"""Decides when a transition stops waiting for an unresponsive node that is being removed.

The node may be only temporarily down and hold the last replica of some data, so it gets an hour to
return. A node is lost at once if its replacement has its address, or the operator has said so.
"""

from collections.abc import Iterable

from dfs.cluster.address import is_nowhere
from dfs.cluster.map import ClusterMap

LOST_AFTER = 3600.0  # seconds without a reply


class LostNodes:
    """Tracks since when other nodes have been unresponsive, as one node observes it."""

    def __init__(self) -> None:
        self._since: dict[int, float] = {}

    def note(self, silent: Iterable[int], now: float) -> None:
        """Record the complete set of currently unresponsive nodes; `now` is in seconds."""
        self._since = {number: self._since.get(number, now) for number in silent}

    def lost(self, m: ClusterMap, role: str, now: float) -> set[int]:
        """The numbers of the departing nodes that are no longer waited for."""
        if m.transition is None:
            return set()
        return {
            number
            for number in m.transition.leaving
            if is_nowhere(m.address(role, number))
            or now - self._since.get(number, now) >= LOST_AFTER
        }
