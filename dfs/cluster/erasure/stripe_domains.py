"""How many fragments of one stripe each failure domain may hold, and each server's fair share.

The limits are the lowest that the servers can meet, zones first, with at most m fragments per host
and one per server. Within the limits, shares follow weights. The limits take precedence: 4+2 on six
hosts gives each a sixth, whatever its size, and `change_plan.plan` warns about that.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from dfs.base.ids import Scheme
from dfs.cluster.node import ClusterNode, Row

_ROOT = -1
_BISECTIONS = 60


class StripeSpread(NamedTuple):
    """The largest number of fragments of one stripe in one domain of each level."""

    zone: int
    rack: int
    host: int
    server: int


def spread_of(rows: Iterable[Row], nodes: Iterable[ClusterNode]) -> StripeSpread:
    """The spread that the rows of a stripe table have."""
    labels = {x.number: (x.zone, (x.zone, x.rack), x.host, x.number) for x in nodes}
    most = [0] * len(StripeSpread._fields)
    for row in {tuple(sorted(row)) for row in rows}:
        for level, domains in enumerate(zip(*map(labels.__getitem__, row), strict=True)):
            most[level] = max(most[level], *map(domains.count, domains))
    return StripeSpread(*most)


class DomainTree:
    """The zones, racks, hosts and servers that store a scheme, with a limit for each level.

    Domains are numbered from 0. They nest, so a partial row within the limits can always be
    completed: such rows are the independent sets of a laminar matroid.
    """

    def __init__(self, servers: Sequence[ClusterNode], scheme: Scheme) -> None:
        """There must be a server, and all must have a chunk weight above 0."""
        self._width = scheme.width
        self._parts: dict[int, list[int]] = {}
        self._levels: list[int] = []
        self.paths: dict[int, tuple[int, ...]] = {}  # server -> its zone, rack, host and itself
        domains: dict[tuple[int, object], int] = {}
        hosts: dict[str, ClusterNode] = {}
        for node in servers:
            first = hosts.setdefault(node.host, node)  # a host fails as one, whatever its labels
            path = [_ROOT]
            for level, label in enumerate((first.zone, first.rack, node.host, node.number)):
                if (path[-1], label) not in domains:
                    domains[path[-1], label] = len(self._levels)
                    self._parts.setdefault(path[-1], []).append(len(self._levels))
                    self._levels.append(level)
                path.append(domains[path[-1], label])
            self.paths[node.number] = tuple(path[1:])
        self._weights = {self.paths[x.number][-1]: x.chunk_weight for x in servers}
        self.spread = self._best_spread(scheme.m)
        self.limits = [self.spread[level] for level in self._levels]  # by domain

    def _best_spread(self, parity: int) -> StripeSpread:
        """The lowest limits, from zones inwards, among those that survive the loss of a host."""
        spread = self._tightened(StripeSpread(*[self._width] * 4), "server")
        spread = spread._replace(host=max(parity, self._tightened(spread, "host").host))
        for level in ("zone", "rack", "host"):
            spread = self._tightened(spread, level)
        return spread

    def _tightened(self, spread: StripeSpread, level: str) -> StripeSpread:
        tries = (spread._replace(**{level: limit}) for limit in range(1, self._width + 1))
        return next(x for x in tries if self._room(_ROOT, x) >= self._width)

    def _room(self, domain: int, spread: StripeSpread) -> int:
        if domain in self._weights:
            return spread.server
        return sum(min(spread[self._levels[x]], self._room(x, spread)) for x in self._parts[domain])

    def shares(self) -> dict[int, float]:
        """Each server's mean number of fragments per stripe: by weight, up to the limits."""
        found = {_ROOT: float(self._width)}
        for domain, parts in self._parts.items():  # a domain comes before its parts
            low = 0.0
            high = self._width / min(self._weights.values())
            for _ in range(_BISECTIONS):
                middle = (low + high) / 2
                if sum(self._taken(x, middle) for x in parts) < found[domain]:
                    low = middle
                else:
                    high = middle
            found.update((x, self._taken(x, high)) for x in parts)
        return {number: found[path[-1]] for number, path in self.paths.items()}

    def _taken(self, domain: int, per_weight: float) -> float:
        """The fragments that a domain takes if each unit of weight is offered `per_weight`."""
        if domain in self._weights:
            return min(self.limits[domain], self._weights[domain] * per_weight)
        parts = self._parts[domain]
        return min(self.limits[domain], sum(self._taken(x, per_weight) for x in parts))
