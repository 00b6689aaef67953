"""Computes the rows of a stripe table by changing the previous rows as little as possible.

Replicas are interchangeable, but fragments are not: a server that changes its position in a row
must replace all its fragments of that partition. Independent draws (`../placement.py`) shift
positions whenever a node joins. Here, the previous table is edited in four steps instead:

1. Drop the servers that are gone, and those that exceed the limit of a failure domain.
2. Fill the vacancies with the servers that are below their share.
3. Move single positions from servers above their share to servers below it.
4. Give each server that was in the row before its previous position.

A *row* lists the servers of one partition, `p`, and position i holds fragment i. A server's *path*
has the numbers of its four failure domains: zone, rack, host and the server itself. Its *surplus*
is the number of its positions minus its fair share, so a negative surplus asks for more.
"""

from collections.abc import Iterable, Iterator, Sequence
from heapq import heapify, heappop, heappush
from itertools import count, islice
from struct import unpack

from blake3 import blake3

from dfs.base.hashing import PARTITIONS
from dfs.cluster.erasure.stripe_domains import DomainTree
from dfs.cluster.node import Row, Table

_CHOICES = 4  # permitted choices that are compared, to use more domains than the limits require
_WORTH_MOVING = 1.001  # a move between servers whose surpluses differ by 1 would only swap them


def _uniform_draws() -> Iterator[float]:
    """A fixed, endless sequence of pseudo-random numbers in [0, 1)."""
    for block in count():
        raw = blake3(b"dfs stripe placement %d" % block).digest(4096)
        yield from (word / 2**32 for word in unpack(">1024I", raw))


class StripePlacer:
    """One computation of a table. The same input gives the same table."""

    def __init__(self, tree: DomainTree, width: int) -> None:
        self._paths = tree.paths
        self._limits = tree.limits
        self._width = width
        self._draw = _uniform_draws().__next__
        self._surplus = {x: -share * PARTITIONS for x, share in tree.shares().items()}
        self._rows: list[list[int]] = [[] for _ in range(PARTITIONS)]
        self._used = [bytearray(len(tree.limits)) for _ in range(PARTITIONS)]  # by domain
        # Each server's partitions: those that it has the data of, and those that it was just given.
        self._kept: dict[int, list[int]] = {x: [] for x in tree.paths}
        self._given: dict[int, list[int]] = {x: [] for x in tree.paths}

    def place(self, previous: Table, wanted: Table, *, rebalance: bool) -> Table:
        """The table that follows `previous`, and is as close to `wanted` as possible.

        The rows of both are empty for a first table. Without `rebalance`, a server loses a position
        only to a limit.
        """
        order = self._shuffled(range(PARTITIONS))
        for p in order:
            for server in wanted[p]:
                if server in self._paths:
                    self._add(p, server, self._kept)
        for p in order:
            self._evict(p)
        self._fill(order)
        # Positions that were just given hold no data yet, so moving them costs nothing.
        self._balance([self._given])
        if rebalance:
            self._balance([self._given, self._kept])
        return tuple(map(self._arranged, self._rows, previous, wanted, strict=True))

    def _evict(self, p: int) -> None:
        """Remove servers from a row, highest surplus first, until no domain exceeds its limit."""
        used = self._used[p]
        limits = self._limits
        paths = self._paths
        for level in (3, 2, 1, 0):  # leaving a host also relieves its rack and zone
            while over := [x for x in self._rows[p] if used[d := paths[x][level]] > limits[d]]:
                self._remove(p, max(over, key=self._surplus.__getitem__), self._kept)

    def _fill(self, order: Sequence[int]) -> None:
        """Servers take turns at a rate that follows what they lack.

        A turn comes at a random time within its period. Each server therefore shares stripes with
        many others, and a rebuild reads from all of them.
        """
        lacking = {x: max(0.1, -surplus) for x, surplus in self._surplus.items()}

        def next_turn(server: int) -> tuple[float, int]:
            return (len(self._given[server]) + self._draw()) / lacking[server], server

        # A heap of (time, server). At time 1, a server has received all that it lacked, so a later
        # turn is considered only if no earlier one fits.
        turns = list(map(next_turn, lacking))
        heapify(turns)
        for p in order:
            unfit = []
            while len(self._rows[p]) < self._width:
                fit: list[tuple[float, int]] = []
                while turns and len(fit) < _CHOICES and not (fit and turns[0][0] > 1):
                    turn = heappop(turns)
                    if self._fits(p, turn[1]):
                        fit.append(turn)
                    else:
                        unfit.append(turn)
                _, best = min((self._crowding(p, turn[1]), turn) for turn in fit)
                self._add(p, best[1], self._given)
                for turn in fit:
                    heappush(turns, next_turn(turn[1]) if turn is best else turn)
            for turn in unfit:
                heappush(turns, turn)

    def _balance(self, pools: Sequence[dict[int, list[int]]]) -> None:
        """Move positions in `pools` until no move helps; each lowers the squared surpluses."""
        surplus = self._surplus
        moved = True
        while moved:
            moved = False
            takers = dict.fromkeys(surplus)
            blocked: set[tuple[int, int]] = set()
            while takers:
                taker = min(takers, key=surplus.__getitem__)
                if self._take(taker, pools, blocked):
                    moved = True
                else:
                    del takers[taker]

    def _take(
        self, taker: int, pools: Sequence[dict[int, list[int]]], blocked: set[tuple[int, int]]
    ) -> bool:
        """Take a position from the fullest server that can give one; note those that cannot."""
        surplus = self._surplus
        for giver in sorted(surplus, key=surplus.__getitem__, reverse=True):
            if surplus[giver] - surplus[taker] < _WORTH_MOVING:
                break
            if (giver, taker) not in blocked:
                if any(self._move(giver, taker, pool) for pool in pools):
                    return True
                blocked.add((giver, taker))
        return False

    def _move(self, giver: int, taker: int, pool: dict[int, list[int]]) -> bool:
        held = pool[giver]
        freed = self._paths[giver]
        start = int(self._draw() * len(held))
        possible = (p for p in held[start:] + held[:start] if self._fits(p, taker, freed))
        choices = list(islice(possible, _CHOICES))
        if not choices:
            return False
        p = min(choices, key=lambda p: self._crowding(p, taker) - self._crowding(p, giver))
        self._remove(p, giver, pool)
        self._add(p, taker, self._given)
        return True

    def _arranged(self, servers: list[int], previous: Row, wanted: Row) -> Row:
        """New servers get random positions, because reads go to the first k."""
        rest = list(servers)
        placed = dict[int, int]()
        for row in (previous, wanted):
            for position, server in enumerate(row):
                if server in rest and position not in placed:
                    placed[position] = server
                    rest.remove(server)
        rest = self._shuffled(rest)
        return tuple(placed[i] if i in placed else rest.pop() for i in range(self._width))

    def _fits(self, p: int, server: int, freed: Sequence[int] = ()) -> bool:
        """Whether a row has room for a server, once the server with the path `freed` has left."""
        used = self._used[p]
        limits = self._limits
        return all(used[d] < limits[d] or d in freed for d in self._paths[server])

    def _crowding(self, p: int, server: int) -> int:
        """The row's fragments in each of the server's domains, summed. Lower spreads better."""
        return sum(map(self._used[p].__getitem__, self._paths[server]))

    def _add(self, p: int, server: int, pool: dict[int, list[int]]) -> None:
        self._rows[p].append(server)
        pool[server].append(p)
        self._count(p, server, 1)

    def _remove(self, p: int, server: int, pool: dict[int, list[int]]) -> None:
        self._rows[p].remove(server)
        pool[server].remove(p)
        self._count(p, server, -1)

    def _count(self, p: int, server: int, change: int) -> None:
        self._surplus[server] += change
        for domain in self._paths[server]:
            self._used[p][domain] += change

    def _shuffled(self, values: Iterable[int]) -> list[int]:
        return sorted(values, key=lambda _: self._draw())
