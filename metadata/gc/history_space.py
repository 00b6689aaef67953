"""Says from the ledger what a family's history holds, and chooses the restore points to keep.

A restore point is a *bit*: its index among the family's steps. Bytes are freed only if all their
*holders* expire.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, islice
from typing import TypeVar

from dfs.client.registry import VolumeInfo
from dfs.client.states import State
from dfs.errors import InvalidArgument
from dfs.metadata.gc.bookkeeping import VolumeTrees
from dfs.metadata.gc.ledger import FamilyLedger, Holding
from dfs.metadata.gc.object_ids import CHUNK, NODE
from dfs.volume import retention
from dfs.volume.history_budget import HistoryUsage, auto_budget, budget_of
from dfs.volume.parameters import stored_limit

# The newest restore points are kept first, until they hold this many times the volume's size. They
# then include the state before everything was deleted or overwritten once.
RECENT_SIZES = 2

K = TypeVar("K", bound=Hashable)
Holders = int  # a set of bits


@dataclass(eq=False, slots=True)
class VolumeHistory:
    """One volume's part of a `FamilySpace`."""

    info: VolumeInfo
    history: list[State]
    written: float  # bytes in the last days
    largest: int  # bytes of its largest retained state
    points: dict[int, State] = field(default_factory=dict)  # by bit, oldest first
    holders: Holders = 0  # all of `points`
    expirable: Holders = 0  # those outside its minimum
    held: Counter[int] = field(default_factory=Counter)  # plain bytes by kind

    @property
    def auto_budget(self) -> int:
        """The budget that `auto` stands for."""
        return auto_budget(stored_limit(self.info.params.get("quota_bytes")), self.largest)

    @property
    def budget(self) -> int:
        """The budget in bytes, or 0 if there is none."""
        try:
            return budget_of(self.info.params, self.auto_budget)
        except InvalidArgument:  # Health reports it.
            return 0

    def usage(self, now: int) -> HistoryUsage:
        """Return the report on this history."""
        times = [state.time for state in self.history]
        try:
            tiers = retention.policy_of(self.info.params)
        except InvalidArgument:  # Health reports it.
            tiers = ()
        thinned = retention.ThinnedPeriod.of(self.info.params)
        return HistoryUsage(
            volume_id=self.info.volume_id,
            name=self.info.name,
            points=len(times),
            chunk_bytes=self.held[CHUNK],
            metadata_bytes=self.held[NODE],
            budget=self.budget,
            auto_budget=self.auto_budget,
            oldest=min(times, default=0),
            complete_since=thinned.complete_since(times, now, tiers),
        )


class FamilySpace:
    """What the histories of a volume and its clones hold, according to a complete ledger."""

    def __init__(self, ledger: FamilyLedger, volumes: Sequence[VolumeTrees], now: int) -> None:
        """`now` is the time on the retention clock."""
        self._ledger = ledger
        self._now = now
        steps = ledger.steps()
        accounts = ledger.accounts()
        self._positions = [step.position for step in steps]
        bit_of = {(step.account, step.seq): bit for bit, step in enumerate(steps)}
        lasting = {root for volume in volumes for root in volume.lasting_roots()}
        self._lasting = holders_of(bit for bit, step in enumerate(steps) if step.root in lasting)
        self._steps_of = defaultdict[int, Holders](int)  # by account
        for bit, step in enumerate(steps):
            self._steps_of[step.account] |= 1 << bit
        self._opened = {account.number: account.opened for account in accounts.values()}
        self._owners: dict[int, VolumeHistory] = {}  # by bit
        self.volumes: list[VolumeHistory] = []
        for trees in volumes:
            account = accounts[trees.info.volume_id]
            volume = VolumeHistory(
                trees.info, [*trees.history], account.written_until(now), account.size
            )
            protected = {state.seq for state in protected_states(trees.info, trees.history, now)}
            for state in trees.history:
                if (found := bit_of.get((account.number, state.seq))) is None:
                    continue
                self._owners[found] = volume
                volume.points[found] = state
                volume.largest = max(volume.largest, steps[found].size)
                volume.holders |= 1 << found
                if state.seq not in protected:
                    volume.expirable |= 1 << found
            self.volumes.append(volume)
        self.reclaimable = Counter[int]()  # plain bytes that an early expiry could free, by kind
        self.expirable_stored = Counter[int]()  # the same on all disks together
        self._add_up()

    def _holdings(self) -> Iterator[tuple[Holders, Holding]]:
        """Yield what only restore points of the history hold."""
        listed = holders_of(self._owners)
        clones: dict[int, Holders] = {}  # position -> steps of the accounts opened since
        for holding in self._ledger.holdings():
            if holding.first not in clones:
                clones[holding.first] = sum(
                    steps
                    for account, steps in self._steps_of.items()
                    if self._opened.get(account, holding.first) >= holding.first
                )
            start = bisect_left(self._positions, holding.first)
            end = bisect_right(self._positions, holding.last)
            users = self._steps_of.get(holding.born_in, 0) | self._steps_of.get(holding.died_in, 0)
            holders = ((1 << end) - (1 << start)) & (users | clones[holding.first])
            if holders & listed and not holders & self._lasting:
                yield holders & listed, holding

    def _add_up(self) -> None:
        """Charge each holding to the volume of its newest holder."""
        expirable = sum(volume.expirable for volume in self.volumes)
        for counter in self.reclaimable, self.expirable_stored, *(v.held for v in self.volumes):
            counter.clear()
        for holders, holding in self._holdings():
            self._owners[holders.bit_length() - 1].held[holding.kind] += holding.size
            if not holders & ~expirable:
                self.reclaimable[holding.kind] += holding.size
                self.expirable_stored[holding.kind] += holding.stored

    def held_by(
        self, candidates: Holders, weigh: Callable[[Holding], Mapping[K, int]]
    ) -> dict[Holders, Counter[K]]:
        """Return the weights of what only these restore points hold."""
        space = defaultdict[Holders, Counter[K]](Counter)
        for holders, holding in self._holdings():
            if not holders & ~candidates:
                space[holders].update(weigh(holding))
        return dict(space)

    def most_useful_first(self, volume: VolumeHistory) -> list[int]:
        """Return a volume's expirable bits in the order in which they are kept."""
        bits = [bit for bit in volume.points if volume.expirable >> bit & 1]
        if not bits:
            return []
        last_held = Counter[int]()  # bit -> bytes that no newer restore point has
        changes = [0] * (len(self._positions) + 1)
        for holders, holding in self._holdings():
            if own := holders & volume.holders:
                last_held[own.bit_length() - 1] += holding.size
                changes[(own & -own).bit_length() - 1] += holding.size
                changes[own.bit_length()] -= holding.size
        costs = [*accumulate(last_held[bit] for bit in reversed(bits))]
        recent = bits[::-1][: bisect_right(costs, RECENT_SIZES * volume.largest)]
        lost_since = [*accumulate(changes)]
        fullest = max(bits, key=lost_since.__getitem__)
        dates = [volume.points[bit].time for bit in bits]
        spread = [bits[index] for index in retention.least_useful(dates, self._now, len(bits))]
        return [*dict.fromkeys([*recent, fullest, *reversed(spread)])]

    def beyond_budget(self, volume: VolumeHistory) -> set[int]:
        """Return the bits that must expire for a volume to meet its budget, as far as they can."""
        if not volume.budget or volume.held.total() <= volume.budget:
            return set()

        def plain(holding: Holding) -> dict[str, int]:
            return {"bytes": holding.size}

        # Bytes that a clone's history also holds are left out, since this volume cannot free them.
        own = self.held_by(volume.holders, plain)
        space = {bits: size for bits, size in own.items() if not bits & ~volume.expirable}
        for_minimum = total_of(own).total() - total_of(space).total()
        order = self.most_useful_first(volume)
        return {*order} - spare(space, order, {"bytes": max(0, volume.budget - for_minimum)})

    def expired(self, volume: VolumeHistory, bits: Iterable[int]) -> None:
        """Note that these restore points are gone."""
        gone = set()
        for bit in bits:
            gone.add(volume.points.pop(bit).seq)
            del self._owners[bit]
        volume.history = [state for state in volume.history if state.seq not in gone]
        volume.holders = holders_of(volume.points)
        volume.expirable &= volume.holders
        self._add_up()


def protected_states(info: VolumeInfo, history: Sequence[State], now: int) -> Sequence[State]:
    """The restore points that a volume's minimum protects. An invalid policy protects all."""
    try:
        retention.policy_of(info.params)
        minimum = retention.minimum_of(info.params)
    except InvalidArgument:  # Health reports it.
        return history
    return history[retention.first_protected([state.time for state in history], now, minimum) :]


def holders_of(bits: Iterable[int]) -> Holders:
    """Return the set with these distinct bits."""
    return sum(1 << bit for bit in bits)


def total_of(space: Mapping[Holders, Counter[K]]) -> Counter[K]:
    """The bytes that all restore points together hold."""
    total = Counter[K]()
    for sizes in space.values():
        total.update(sizes)
    return total


def spare(
    space: Mapping[Holders, Counter[K]], bits: Sequence[int], slack: dict[K, int]
) -> set[int]:
    """Choose the bits to keep, in their order, and subtract what they hold from `slack`.

    `slack` has the bytes that may stay. No bit that this function passes over could be kept too.
    """
    kept = set()
    left = sorted(space)  # Sets that have a bit are at least as large as that bit.
    for bit in bits:
        mask = 1 << bit
        start = bisect_left(left, mask)
        room = dict(slack)
        for holders in islice(left, start, None):
            if holders & mask:
                room = {key: size - space[holders][key] for key, size in room.items()}
                if any(size < 0 for size in room.values()):
                    break
        else:
            kept.add(bit)
            slack.update(room)
            left[start:] = [holders for holders in left[start:] if not holders & mask]
    return kept
