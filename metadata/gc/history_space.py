"""Says from the ledger what a family's history holds, and chooses the restore points to keep.

A restore point is a *bit*: its index among the family's steps. Bytes are freed only if all their
*holders* expire.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, islice, pairwise
from operator import or_
from typing import NamedTuple

from dfs.client.registry import VolumeInfo
from dfs.client.states import State
from dfs.errors import InvalidArgument
from dfs.metadata.gc.anchors import PERIOD, SizedState, anchor_indexes, follow_filling
from dfs.metadata.gc.bookkeeping import VolumeTrees
from dfs.metadata.gc.ledger import RETURNED, FamilyLedger, Holding
from dfs.metadata.gc.object_ids import CHUNK, NODE
from dfs.volume import retention
from dfs.volume.history_budget import AUTO, BUDGET, HistoryUsage, auto_budget, budget_of
from dfs.volume.parameters import stored_limit

# The newest restore points rank high, until they hold this many times the volume's size. They then
# include the state before everything was deleted or overwritten once.
RECENT_SIZES = 1.75
# A volume that has lately written more than this many times its size does so by habit. Filling it
# and one accident make two.
HABIT_SIZES = 2.5
NEARLY = 0.9  # of the greatest loss
ONSET = 6 * 3600 * 10**9  # ns in which a slow accident does more damage than `NEARLY` allows

Holders = int  # a set of bits


class KeepingOrder(NamedTuple):
    """A volume's expirable bits, the most useful first."""

    bits: list[int]
    # The anchors, and the recent state that has lost most since, which may be the last one before
    # an accident. A volume that is rewritten by habit has only the anchors.
    last_resort: Holders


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
    first_dates: list[int] = field(default_factory=list)  # of its first states
    anchors: list[int] = field(default_factory=list)  # the most useful first
    anchor_bytes: int = 0  # plain bytes that they hold outside the minimum
    held: Counter[int] = field(default_factory=Counter)  # plain bytes by kind
    reclaimable: Counter[int] = field(default_factory=Counter)  # those that may expire early
    expirable_stored: Counter[int] = field(default_factory=Counter)  # the same on all disks
    holdings: list[Holding] = field(default_factory=list)  # those that count as its own

    @property
    def auto_budget(self) -> int:
        """The budget that `auto` stands for."""
        quota = stored_limit(self.info.params.get("quota_bytes"))
        return auto_budget(quota, self.largest, self.anchor_bytes)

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
        self._now = now
        steps = ledger.steps()
        accounts = ledger.accounts()
        self._positions = [step.position for step in steps]
        bit_of = {(step.account, step.seq): bit for bit, step in enumerate(steps)}
        self._steps_of = defaultdict[int, Holders](int)  # by account
        for bit, step in enumerate(steps):
            self._steps_of[step.account] |= 1 << bit
        by_age = sorted(accounts.values(), key=lambda account: account.opened)
        self._openings = [account.opened for account in by_age]
        newest_first = (self._steps_of[account.number] for account in reversed(by_age))
        self._opened_since = [*accumulate(newest_first, or_, initial=0)][::-1]
        holdings = [*ledger.holdings()]
        dropped_by = defaultdict[int, list[Holding]](list)  # by account
        for holding in holdings:
            dropped_by[holding.died_in].append(holding)
        self._owners: dict[int, VolumeHistory] = {}  # by bit
        self.volumes: list[VolumeHistory] = []
        self._listed = 0  # the restore points that differ from the current state
        for trees in volumes:
            account = accounts[trees.info.volume_id]
            volume = VolumeHistory(
                trees.info, [*trees.history], account.written_until(now), largest=0
            )
            protected = {state.seq for state in protected_states(trees.info, trees.history, now)}
            for state in trees.history:
                if (found := bit_of.get((account.number, state.seq))) is None:
                    continue
                self._owners[found] = volume
                volume.points[found] = state
                volume.largest = max(volume.largest, steps[found].size)
                volume.holders |= 1 << found
                if state.root != account.root:
                    self._listed |= 1 << found
                if state.seq not in protected:
                    volume.expirable |= 1 << found
            bits = [*volume.points]
            dates = [state.time for state in volume.points.values()]
            sized = [
                SizedState(date=state.time, position=steps[bit].position, size=steps[bit].size)
                for bit, state in volume.points.items()
            ]
            params = trees.info.params
            first = follow_filling(sized, dropped_by[account.number], params, now)
            volume.first_dates = first
            volume.anchors = [bits[i] for i in anchor_indexes(dates, params, first, now)]
            self.volumes.append(volume)
        self._protected = sum(volume.holders - volume.expirable for volume in self.volumes)
        self._charge(holdings)

    def _holders(self, holding: Holding) -> Holders:
        """Return the restore points that must expire next for a holding to be freed.

        The ledger knows when the last volume dropped an object, but not when the others did. If one
        of those holds it, its oldest point in the range does. Likewise, an object that has returned
        is at the two ends of its range. Only these points count, so the others expire one by one,
        and only for as long as the reference counts show that the object is still held. A point
        within a minimum always counts: it may hold the object, and the others would expire in vain.
        """
        start = bisect_left(self._positions, holding.first)
        end = bisect_right(self._positions, holding.last)
        in_range = ((1 << end) - (1 << start)) & self._listed
        holders = in_range & self._steps_of[holding.died_in]
        clones = self._opened_since[bisect_left(self._openings, holding.first)]
        origin = in_range if holding.born_in == RETURNED else self._steps_of[holding.born_in]
        others = in_range & (origin | clones) & ~holders
        if holders and holding.born_in == RETURNED:
            holders = (1 << _oldest(holders)) | (1 << _newest(holders))
        holders |= others & self._protected
        while others:
            holders |= 1 << _oldest(others)
            others &= ~self._owners[_oldest(others)].holders
        return holders

    def _charge(self, holdings: Iterable[Holding]) -> None:
        """Give each holding to the volume that dropped it last, or to another that may hold it."""
        for holding in holdings:
            if holders := self._holders(holding):
                volume = self._owners[_newest(holders & self._steps_of[holding.died_in] or holders)]
                volume.holdings.append(holding)
                volume.held[holding.kind] += holding.size
                if not holders & self._protected:
                    volume.reclaimable[holding.kind] += holding.size
                    volume.expirable_stored[holding.kind] += holding.stored
                    if any(holders >> bit & 1 for bit in volume.anchors):
                        volume.anchor_bytes += holding.size

    def held_by[K: Hashable](
        self, candidates: Holders, weigh: Callable[[Holding], Mapping[K, int]]
    ) -> dict[Holders, Counter[K]]:
        """Return the weights of what only these restore points hold."""
        space = defaultdict[Holders, Counter[K]](Counter)
        others = ~candidates
        for volume in self.volumes:
            for holding in volume.holdings if volume.holders & candidates else ():
                if not (holders := self._holders(holding)) & others:
                    space[holders].update(weigh(holding))
        return dict(space)

    def keeping_order(self, volume: VolumeHistory) -> KeepingOrder:
        """Rank restore points: the anchors, the newest, those before great losses, a spread."""
        bits = [bit for bit in volume.points if volume.expirable >> bit & 1]
        if not bits:
            return KeepingOrder([], 0)
        first_held = Counter[int]()  # bit -> bytes that no older restore point has
        last_held = Counter[int]()  # the same for newer ones
        for holding in volume.holdings:
            own = self._holders(holding) & volume.holders
            first_held[_oldest(own)] += holding.size
            last_held[_newest(own)] += holding.size
        lost: dict[int, int] = {}  # bit -> its bytes that the volume no longer has
        carried = 0
        for bit in bits:
            lost[bit] = carried + first_held[bit]
            carried = lost[bit] - last_held[bit]

        newest_first = bits[::-1]
        costs = [*accumulate(last_held[bit] for bit in newest_first)]
        ends = {bit: volume.points[later].time for bit, later in pairwise(volume.points)}
        ends.setdefault(bits[-1], self._now)
        recent = [bit for bit in newest_first if self._now - ends[bit] < PERIOD]
        fullest = _before_greatest_loss(newest_first, lost, ends)
        fallback = _before_greatest_loss(recent or newest_first, lost, ends)
        is_habit = volume.written > HABIT_SIZES * volume.largest
        last_resort = [bit for bit in volume.anchors if volume.expirable >> bit & 1]
        if recent and lost[fallback] and not is_habit:
            last_resort.append(fallback)

        order = [*last_resort, *newest_first[: bisect_right(costs, volume.largest)], fallback]
        order += newest_first[: bisect_right(costs, RECENT_SIZES * volume.largest)]
        order.append(fullest)
        dates = [volume.points[bit].time for bit in bits]
        order += [bits[i] for i in reversed(retention.least_useful(dates, self._now, len(bits)))]
        return KeepingOrder([*dict.fromkeys(order)], holders_of({*last_resort}))

    def give_way[K: Hashable](
        self,
        space: Mapping[Holders, Counter[K]],
        orders: Mapping[VolumeHistory, Sequence[int]],
        slack: dict[K, int],
    ) -> dict[VolumeHistory, set[int]]:
        """Apply `spare` to one volume after the other, and return the bits that must expire."""
        parts = defaultdict[VolumeHistory, list[Holders]](list)
        for holders in space:
            rest = holders
            while rest:
                volume = self._owners[_newest(rest)]
                parts[volume].append(holders)
                rest &= ~volume.holders
        gone = {}
        all_kept = 0
        for volume, order in orders.items():
            own = {holders: space[holders] for holders in parts[volume] if not holders & all_kept}
            kept = spare(own, order, slack)
            all_kept |= holders_of(kept)
            gone[volume] = {*order} - kept
        return gone

    def without_doubtful(
        self, gone: Mapping[VolumeHistory, set[int]]
    ) -> dict[VolumeHistory, set[int]]:
        """Leave out the bits that may never have had the objects for which they would expire.

        The points of the volume that dropped an object expire first. A later cycle then shows
        whether a clone's point holds it too.
        """
        staying = ~sum(map(holders_of, gone.values()))
        certain = 0
        for volume in gone:
            for holding in volume.holdings:
                if not (holders := self._holders(holding)) & staying:
                    certain |= holders & self._steps_of[holding.died_in] or holders
        return {
            volume: {bit for bit in bits if certain >> bit & 1} for volume, bits in gone.items()
        }

    def beyond_budget(self, volume: VolumeHistory) -> set[int]:
        """Return the bits that must expire for a volume to meet its budget, as far as they can."""
        if not volume.budget or volume.held.total() <= volume.budget:
            return set()
        # Bytes that a clone's history also holds pass to that clone, whose budget then applies.
        own = defaultdict[Holders, Counter[str]](Counter)
        for holding in volume.holdings:
            own[self._holders(holding) & volume.holders]["bytes"] += holding.size
        space = {bits: size for bits, size in own.items() if not bits & ~volume.expirable}
        for_minimum = total_of(own).total() - total_of(space).total()
        if volume.info.params.get(BUDGET) == AUTO:  # Setting a minimum must not cost protection.
            for_minimum = 0
        order = self.keeping_order(volume).bits
        return {*order} - spare(space, order, {"bytes": max(0, volume.budget - for_minimum)})

    def expired(self, volume: VolumeHistory, bits: Collection[int]) -> None:
        """Note that these restore points are gone."""
        left = ~holders_of(bits)
        holdings = [holding for holding in volume.holdings if self._holders(holding) & left]
        gone = set()
        for bit in bits:
            gone.add(volume.points.pop(bit).seq)
            self._listed &= ~(1 << bit)
        volume.history = [state for state in volume.history if state.seq not in gone]
        volume.holders = holders_of(volume.points)
        volume.expirable &= volume.holders
        volume.holdings = []
        volume.anchor_bytes = 0
        for counter in volume.held, volume.reclaimable, volume.expirable_stored:
            counter.clear()
        # The next cycle shows whether a further restore point holds what was meant to be freed.
        self._charge(holdings)


def _before_greatest_loss(
    newest_first: Sequence[int], lost: Mapping[int, int], ends: Mapping[int, int]
) -> int:
    """Return the bit that has lost most since. Days of changes outweigh a small difference."""
    most = max(lost[bit] for bit in newest_first)
    newest = next(bit for bit in newest_first if lost[bit] >= NEARLY * most)
    # That one may already be damaged, in which case a slightly older one has lost more.
    nearby = (bit for bit in newest_first if ends[newest] - ends[bit] < ONSET)
    return max(nearby, key=lost.__getitem__)


def protected_states(info: VolumeInfo, history: Sequence[State], now: int) -> Sequence[State]:
    """The restore points that a volume's minimum protects. An invalid policy protects all."""
    try:
        retention.policy_of(info.params)
        minimum = retention.minimum_of(info.params)
    except InvalidArgument:  # Health reports it.
        return history
    return history[retention.first_protected([state.time for state in history], now, minimum) :]


def _oldest(holders: Holders) -> int:
    return (holders & -holders).bit_length() - 1


def _newest(holders: Holders) -> int:
    return holders.bit_length() - 1


def holders_of(bits: Iterable[int]) -> Holders:
    """Return the set with these distinct bits."""
    return sum(1 << bit for bit in bits)


def total_of[K: Hashable](space: Mapping[Holders, Counter[K]]) -> Counter[K]:
    """The bytes that all restore points together hold."""
    total = Counter[K]()
    for sizes in space.values():
        total.update(sizes)
    return total


def spare[K: Hashable](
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
