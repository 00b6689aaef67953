"""Replica placement by weighted straw2 draws, spread over zones, racks and hosts.

For each partition, every candidate draws `-ln(u) / weight`, where `u` in (0, 1) is a fixed hash of
the node and the partition. Taking the smallest draw selects nodes in proportion to their weights,
and moves the minimum of data when a node is added or removed (Weil et al., "CRUSH", SC 2006, as
corrected in Ceph's `bucket_straw2_choose`). Each replica in turn is the candidate with the least

    (replicas already in its zone, in its rack, on its host, draw)

This spreads replicas as evenly as possible. Unlike CRUSH, it needs no retries and always finds
enough distinct nodes if they exist. The cluster map stores the result, so machines need not agree
on floating-point arithmetic. Only the order of fallback nodes is computed on demand.
"""

from collections import Counter
from collections.abc import Sequence
from heapq import heapify, heappop, heapreplace
from math import log
from struct import unpack
from typing import NamedTuple

from blake3 import blake3

from dfs.base.hashing import PARTITIONS


class Candidate(NamedTuple):
    """A node as placement sees it; failure domains nest: a rack is named within its zone."""

    node_id: bytes
    zone: str
    rack: str
    host: str
    weight: float  # capacity, in any unit; 0 = never chosen


def draws(node_id: bytes, first: int = 0, count: int = PARTITIONS) -> tuple[float, ...]:
    """`-ln(u)` of one node for `count` partitions from `first`, those of all by default.

    u is made of 64 bits of BLAKE3(node id), at offset 8p for partition p.
    """
    raw = blake3(b"dfs placement" + node_id).digest(8 * count, seek=8 * first)
    # + 0.5 keeps u away from 0, and from 1 up to rounding: a draw of 0.0 is harmless
    return tuple(-log((word + 0.5) * 2.0**-64) for word in unpack(f">{count}Q", raw))


Calibrated = tuple[tuple[int, float], ...]  # (node number, weight as placement uses it)


class Placer:
    """Placement of one role over a fixed set of candidates, given in the order of their numbers.

    Results are indexes into `candidates`.  The order of the candidates changes nothing but these
    indexes, as long as node ids differ.  Draws are made for what is asked and are not kept.
    """

    def __init__(self, candidates: Sequence[Candidate]) -> None:
        self.candidates = tuple(candidates)
        self._live = [i for i, c in enumerate(self.candidates) if c.weight > 0]
        # small numbers instead of names: the sort below counts in lists
        self._zone = _numbered([(c.zone,) for c in self.candidates])
        self._rack = _numbered([(c.zone, c.rack) for c in self.candidates])
        self._host = _numbered([(c.zone, c.rack, c.host) for c in self.candidates])

    def place(self, partition: int, count: int, first: Sequence[int] = ()) -> tuple[int, ...]:
        """`first`, then further candidates up to `count` in all (or as many as there are).

        The time grows with `count` times candidates: see `order` for all of them.
        """
        return self._choose(self._rest(self._drawn(partition), first), count, first)

    def order(self, partition: int, first: Sequence[int] = ()) -> tuple[int, ...]:
        """`place` of all candidates, in a time that hardly grows faster than their number.

        Each domain keeps its parts in a heap, by the replicas in them and then by what is the least
        inside.  A choice changes the least entry of one heap at each level and nothing else.
        """
        rest = self._rest(self._drawn(partition), first)
        zone = self._zone
        rack = self._rack
        host = self._host
        zones, racks, hosts = self._used(first)
        queues: dict[int, list[int]] = {}  # host -> places in `rest`, the first one last
        for place in reversed(range(len(rest))):
            queues.setdefault(host[rest[place]], []).append(place)
        # A heap entry is the sort key of a domain's best candidate. In `in_rack`, it is (replicas
        # on the host, place in `rest`). `in_zone` prepends the replicas in the rack, and
        # `everywhere` those in the zone.
        in_rack: dict[int, list[tuple[int, ...]]] = {}
        for h, queue in queues.items():
            in_rack.setdefault(rack[rest[queue[-1]]], []).append((hosts[h], queue[-1]))
        in_zone: dict[int, list[tuple[int, ...]]] = {}
        for r, heap in in_rack.items():
            heapify(heap)
            in_zone.setdefault(zone[rest[heap[0][-1]]], []).append((racks[r], *heap[0]))
        everywhere: list[tuple[int, ...]] = []
        for z, heap in in_zone.items():
            heapify(heap)
            everywhere.append((zones[z], *heap[0]))
        heapify(everywhere)
        chosen = list(first)
        while everywhere:
            i = rest[everywhere[0][-1]]
            z = zone[i]
            r = rack[i]
            h = host[i]
            chosen.append(i)
            zones[z] += 1
            racks[r] += 1
            hosts[h] += 1
            queue = queues[h]
            queue.pop()
            _change(in_rack[r], (hosts[h], queue[-1]) if queue else ())
            _change(in_zone[z], (racks[r], *in_rack[r][0]) if in_rack[r] else ())
            _change(everywhere, (zones[z], *in_zone[z][0]) if in_zone[z] else ())
        return tuple(chosen)

    def table(
        self, count: int, drawn: Sequence[Sequence[float]] | None = None
    ) -> list[tuple[int, ...]]:
        """The first `count` choices of every partition.

        It draws for every candidate, about 0.7 ms each, unless `drawn` has the `draws` already.
        """
        if drawn is None:
            drawn = [draws(c.node_id) if c.weight > 0 else () for c in self.candidates]
        # by node id, which decides between equal draws: sorting is stable
        live = sorted(self._live, key=lambda i: self.candidates[i].node_id)
        if not live:
            return [()] * PARTITIONS
        weighed = []
        for i in live:
            weight = self.candidates[i].weight
            weighed.append([draw / weight for draw in drawn[i]])
        rows = []
        for row in zip(*weighed, strict=True):
            rest = [live[k] for k in sorted(range(len(live)), key=row.__getitem__)]
            rows.append(self._in_zones(rest, count) or self._choose(rest, count, ()))
        return rows

    def _in_zones(self, rest: list[int], count: int) -> tuple[int, ...]:
        """The same as `_choose`, and quicker, if each finds a zone of its own; else ()."""
        zone = self._zone
        found: dict[int, int] = {}
        for i in rest:
            if zone[i] not in found:
                found[zone[i]] = i
                if len(found) == count:
                    return tuple(found.values())
        return ()

    def _drawn(self, partition: int) -> dict[int, float]:
        return {i: draws(self.candidates[i].node_id, partition, 1)[0] for i in self._live}

    def _rest(self, drawn: dict[int, float], first: Sequence[int]) -> list[int]:
        """Candidates that are not in `first`, by their draws and weights."""
        taken = set(first)
        candidates = self.candidates
        return sorted(
            (i for i in self._live if i not in taken),
            key=lambda i: (drawn[i] / candidates[i].weight, candidates[i].node_id),
        )

    def _used(self, first: Sequence[int]) -> tuple[list[int], list[int], list[int]]:
        """Replicas in each zone, rack and host."""
        size = len(self.candidates)
        zones = [0] * size
        racks = [0] * size
        hosts = [0] * size
        for i in first:
            zones[self._zone[i]] += 1
            racks[self._rack[i]] += 1
            hosts[self._host[i]] += 1
        return zones, racks, hosts

    def _choose(self, rest: list[int], count: int, first: Sequence[int]) -> tuple[int, ...]:
        """`first` and then up to `count` in all of `rest`, which is in order and is used up."""
        zone = self._zone
        rack = self._rack
        host = self._host
        size = len(self.candidates)
        chosen = list(first)
        zones, racks, hosts = self._used(first)
        while rest and len(chosen) < count:
            # the first in order of draws whose domains are the least used is the minimum asked for
            best = -1
            least = (size, size, size)
            for i in rest:
                used = (zones[zone[i]], racks[rack[i]], hosts[host[i]])
                if used < least:
                    best = i
                    least = used
                    if used == (0, 0, 0):
                        break
            rest.remove(best)
            chosen.append(best)
            zones[zone[best]] += 1
            racks[rack[best]] += 1
            hosts[host[best]] += 1
        return tuple(chosen)


def _change(heap: list[tuple[int, ...]], entry: tuple[int, ...]) -> None:
    """Replace the heap's least entry with `entry`, or only remove it if `entry` is ()."""
    if entry:
        heapreplace(heap, entry)
    else:
        heappop(heap)


TOLERANCE = 0.05  # the deviation from a node's share above which weights are calibrated
_GOAL = 0.01  # the deviation at which calibration stops, and the least gain that it must bring
_ROUNDS = 12  # the most corrections in one calibration


def calibrate(
    candidates: Sequence[Candidate], count: int, weights: Sequence[float]
) -> tuple[list[tuple[int, ...]], list[float]]:
    """Return a table of `count` replicas and the weights that produced it; weights must be > 0.

    Chance and the limit of one replica per node or zone push shares away from the weights. If a
    node is more than `TOLERANCE` from its `achievable` share, the weights are corrected a few times
    with `weight *= (target / actual) ** 0.7`.
    """
    drawn = [draws(c.node_id) for c in candidates]
    targets = [share * PARTITIONS for share in achievable(candidates, count)]

    def attempt(weights: Sequence[float]) -> tuple[float, list[tuple[int, ...]], list[int]]:
        """Return the worst deviation, the table, and the partitions of each candidate."""
        bent = [c._replace(weight=w) for c, w in zip(candidates, weights, strict=True)]
        table = Placer(bent).table(count, drawn)
        counts = Counter(i for row in table for i in row)
        actual = [counts[i] for i in range(len(candidates))]
        worst = max(abs(a / t - 1) for a, t in zip(actual, targets, strict=True))
        return worst, table, actual

    first_deviation, first_table, actual = attempt(weights)
    if first_deviation <= TOLERANCE:
        return first_table, list(weights)
    best_deviation = first_deviation
    best_table = first_table
    best_weights = list(weights)
    total = sum(c.weight for c in candidates)
    now = list(weights)
    for _ in range(_ROUNDS):
        now = [w * (t / max(a, 1)) ** 0.7 for w, t, a in zip(now, targets, actual, strict=True)]
        now = [w * total / sum(now) for w in now]
        worst, table, actual = attempt(now)
        if worst < best_deviation:
            best_deviation = worst
            best_table = table
            best_weights = now
        if best_deviation <= _GOAL:
            break
    if first_deviation - best_deviation < _GOAL:  # Other weights hardly improve the balance.
        return first_table, list(weights)
    return best_table, best_weights


def achievable(candidates: Sequence[Candidate], count: int) -> list[float]:
    """Replicas per partition that each candidate can get at best, given the spread over domains.

    Shares follow weights as far as no zone, then rack, host and node, gets more than its turn:
    a domain has its second replica of a partition when every other one has had its first or is
    full.  All weights must be > 0.
    """
    shares = [0.0] * len(candidates)

    def fill(members: list[int], copies: float, depth: int) -> None:
        if depth == 4:  # The group was split by zone, rack, host and node, so it is one node.
            shares[members[0]] = copies
            return
        groups: dict[object, list[int]] = {}
        for i in members:
            c = candidates[i]
            groups.setdefault((c.zone, c.rack, c.host, i)[depth], []).append(i)
        lists = list(groups.values())
        weights = [sum(candidates[i].weight for i in group) for group in lists]
        for group, part in zip(lists, _fill(weights, list(map(len, lists)), copies), strict=True):
            fill(group, part, depth + 1)

    fill(list(range(len(candidates))), float(min(count, len(candidates))), 0)
    return shares


def _fill(weights: Sequence[float], sizes: Sequence[int], copies: float) -> list[float]:
    """Divide `copies` by weight among domains that take turns and hold at most `sizes`."""
    turn = 1
    while sum(min(turn, size) for size in sizes) < copies - 1e-9:
        turn += 1
    low = [min(turn - 1, size) for size in sizes]
    high = [min(turn, size) for size in sizes]

    def at(level: float) -> list[float]:
        return [min(max(w * level, a), b) for w, a, b in zip(weights, low, high, strict=True)]

    # Bisect for the copies per unit of weight at which the domains' parts add up to `copies`.
    below = 0.0
    above = turn / min(weights)
    for _ in range(100):
        middle = (below + above) / 2
        if sum(at(middle)) < copies:
            below = middle
        else:
            above = middle
    return at(above)


class Balance(NamedTuple):
    """The load and the failure-domain sharing of a table, for `dfs cluster plan` and for tests."""

    partitions: dict[int, int]  # replicas per candidate index
    deviation: dict[int, float]  # share against the ideal by weight, -0.05 = 5 % too little
    shared_zone: int  # partitions with two replicas in one zone
    shared_rack: int
    shared_host: int


def balance(candidates: Sequence[Candidate], table: Sequence[Sequence[int]]) -> Balance:
    """Count what a table gives each candidate and how often failure domains are shared.

    The ideal share of a node is its share of the weight, but at most one replica of a partition.
    """
    replicas = Counter(i for row in table for i in row)
    total_weight = sum(c.weight for c in candidates)
    total = sum(replicas.values())
    deviation = {}
    for i, c in enumerate(candidates):
        if c.weight > 0:
            ideal = min(float(len(table)), total * c.weight / total_weight)
            deviation[i] = replicas[i] / ideal - 1 if ideal else 0.0
    zone = _numbered([(c.zone,) for c in candidates])
    rack = _numbered([(c.zone, c.rack) for c in candidates])
    host = _numbered([(c.host,) for c in candidates])  # one machine, whatever its other labels say
    shared = [
        sum(len({domain[i] for i in row}) < len(row) for row in table)
        for domain in (zone, rack, host)
    ]
    return Balance(
        {i: replicas[i] for i in range(len(candidates))}, deviation, shared[0], shared[1], shared[2]
    )


def _numbered(names: Sequence[tuple[str, ...]]) -> list[int]:
    numbers: dict[tuple[str, ...], int] = {}
    return [numbers.setdefault(name, len(numbers)) for name in names]
