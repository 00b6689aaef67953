"""The one definition of *arrived*: the volume shows a change, and its data is readable.

`report.own.has` maps each site's name to a time before which all changes of that site have arrived.
The lag, health, `wait` and `remove` all read it, and only `ArrivalTracker` advances it.

An *obstacle* is the ID of a file that lacks merged changes, or of a lost chunk. An offer has
arrived when each obstacle that remained after its cycle has gone once. Later obstacles do not
delay it, so a busy volume makes progress although it may never be without any.
"""

from collections.abc import Set

from dfs.wire.geo_report import GeoReport

MAX_OBSTACLES = 1000  # that a role lists; a list of this length may be incomplete


class ArrivalTracker:
    """Counts the offers of peers as arrived, once the volume shows what they have brought."""

    def __init__(self, report: GeoReport) -> None:
        self.obstacles: Set[bytes] = frozenset()  # for which `_waiting` waits
        self.blocked_since = 0.0  # when `obstacles` were found, in monotonic seconds
        self._report = report
        self._waiting: dict[str, GeoReport] = {}  # by site
        self._later: dict[str, GeoReport] = {}  # by site; they follow `_waiting`
        self._is_in_cycle = False

    def include(self, offer: GeoReport) -> None:
        """Note an offer that has been taken in, or that the running cycle takes in."""
        if self._is_in_cycle or self.obstacles:
            self._later[offer.site] = offer
        else:
            self._count(offer)

    def begin_cycle(self) -> None:
        """Note that the volume may lack changes until `end_cycle`."""
        self._is_in_cycle = True

    def end_cycle(self, obstacles: Set[bytes], now: float) -> None:
        """Note the obstacles that remain after a cycle."""
        self._is_in_cycle = False
        if max(len(self.obstacles), len(obstacles)) >= MAX_OBSTACLES:
            remaining = obstacles  # An obstacle that is not listed has not necessarily gone.
        else:
            remaining = self.obstacles & obstacles
        if self.obstacles and remaining:
            self.obstacles = remaining
            return
        arrived = [*self._waiting.values()]
        self._waiting = self._later
        self._later = {}
        if not obstacles:
            arrived += self._waiting.values()
            self._waiting = {}
        self.obstacles = obstacles
        self.blocked_since = now
        for offer in arrived:
            self._count(offer)

    def _count(self, offer: GeoReport) -> None:
        has = self._report.own.has
        for name, at in offer.own.has.items():
            if name != self._report.site:
                has[name] = max(at, has.get(name, at))
