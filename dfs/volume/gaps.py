"""The groups of items whose effects a view lacks, because it got thin entries (`thin.py`).

Effects on different groups are independent. From its first omitted effect on, a group therefore
has a *gap*: a queue of steps, which later effects join instead of being applied. A read of the
group first applies the queue. If a step is still absent, the read raises `Missing` with the group
in place of a node's hash, and the session fetches that step. No reader can see an outdated value,
whatever has happened to the leases. A checkpoint replaces the steps that it covers.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain, islice
from operator import attrgetter
from typing import Final

from dfs.base.ids import SessionId
from dfs.volume.effects import (
    DELETE,
    KEY,
    OMITTED,
    OMITTED_GROUPS,
    OMITTED_SID,
    OP,
    PUT,
    TYPE_BYTE,
    Effect,
)
from dfs.volume.items import GROUP_SIZE, INODE
from dfs.volume.thin import changed_keys
from dfs.volume.trees.node import Missing

PartId = tuple[int, SessionId]  # an entry, and the session whose part of it is meant


class OmittedPart:
    """The omitted effects of one part. It is a step in the gap of each of its groups."""

    __slots__ = ("effects", "groups", "seq", "sid")

    def __init__(self, seq: int, sid: SessionId, groups: Sequence[bytes]) -> None:
        self.seq = seq
        self.sid = sid
        self.groups = groups
        self.effects: dict[bytes, list[Effect]] | None = None  # by group, once they are fetched

    def supply(self, effects: Iterable[Effect]) -> None:
        """Provide the effects of the full part."""
        self.effects = defaultdict(list)
        for effect in effects:
            self.effects[effect[KEY][:GROUP_SIZE]].append(effect)


Step = tuple[int, OmittedPart | Effect]  # with the number of its entry
_SEQ: Final = 0  # the position of that number


def is_gap(name: bytes) -> bool:
    """Whether a name in `Missing.hashes` is a group instead of a tree node."""
    return len(name) == GROUP_SIZE


class Gaps(dict[bytes, list[Step]]):
    """The steps that are not applied yet, by group. It is a dict because every read tests it."""

    __slots__ = ("_floor", "_parts")

    def __init__(self) -> None:
        self._parts: list[OmittedPart] = []  # all after entry `_floor`, in order
        self._floor = 0

    def split(self, effects: Iterable[Effect]) -> tuple[list[Effect], list[Effect]]:
        """Divide an entry's effects into those to apply now and those to `defer` afterwards."""
        now: list[Effect] = []
        later: list[Effect] = []
        omitted: set[bytes] = set()
        for effect in effects:
            if effect[OP] == OMITTED:
                omitted.update(effect[OMITTED_GROUPS])
                later.append(effect)
            else:
                group = effect[KEY][:GROUP_SIZE]
                if group in self or group in omitted:
                    later.append(effect)
                else:
                    now.append(effect)
        return now, later

    def defer(self, seq: int, effects: Iterable[Effect]) -> list[bytes]:
        """Queue effects of entry `seq`, and return the keys and groups that they change."""
        changed: list[bytes] = []
        for effect in effects:
            op = effect[OP]
            key = effect[KEY]
            if effect[OP] == OMITTED:
                part = OmittedPart(seq, effect[OMITTED_SID], effect[OMITTED_GROUPS])
                step = seq, part
                self._parts.append(part)
                for group in part.groups:
                    self.setdefault(group, []).append(step)
                changed += changed_keys(effect)
                continue
            steps = self[key[:GROUP_SIZE]]
            if key[TYPE_BYTE] == INODE and op in (PUT, DELETE):
                steps.clear()  # The effect replaces the group's only item.
            steps.append((seq, effect))
            changed.append(key)
        return changed

    def absent(self, groups: Iterable[bytes]) -> dict[PartId, OmittedPart]:
        """The parts that must be fetched before these groups can be read."""
        return {
            (seq, step.sid): step
            for group in groups
            for seq, step in self.get(group, ())
            if isinstance(step, OmittedPart) and step.effects is None
        }

    def absent_near(self, parts: Collection[PartId], limit: int) -> dict[PartId, OmittedPart]:
        """Further absent parts of the same authors: first the later ones, then the earlier ones."""
        known = self._parts
        authors = {sid for _, sid in parts}
        first_seq, _ = min(parts)
        at = bisect_left(known, first_seq, key=attrgetter("seq"))
        found = (
            ((part.seq, part.sid), part)
            for part in chain(known[at:], reversed(known[:at]))
            if part.effects is None and part.sid in authors and (part.seq, part.sid) not in parts
        )
        return dict(islice(found, limit))

    def require(self, groups: Iterable[bytes]) -> None:
        """Raise one `Missing` for all of the groups that lack a part."""
        if lacking := [group for group in groups if self.absent((group,))]:
            raise Missing(*lacking)

    def effects_on(self, group: bytes) -> Iterator[tuple[int, Effect]]:
        """The queued effects of a group that `require` has accepted, each with its entry."""
        for seq, step in self[group]:
            if not isinstance(step, OmittedPart):
                yield seq, step
            elif step.effects is not None:
                yield from ((seq, effect) for effect in step.effects[group])

    def changed_since(self, base: int, keys: Collection[bytes], groups: Collection[bytes]) -> bool:
        """Whether an omitted effect after entry `base` may have written a key or group."""
        if self._parts and self._parts[-1].seq > base:
            read = {*groups, *(key[:GROUP_SIZE] for key in keys)}
            for part in reversed(self._parts):
                if part.seq <= base:
                    break
                if not read.isdisjoint(part.groups):
                    return True
        return base < self._floor

    def after(self, covered: int) -> Gaps:
        """A copy without the steps up to entry `covered`."""
        left = Gaps()
        left._parts = [part for part in self._parts if part.seq > covered]
        left._floor = max((p.seq for p in self._parts if p.seq <= covered), default=self._floor)
        for group, steps in self.items():
            if steps[-1][_SEQ] > covered:
                left[group] = [step for step in steps if step[_SEQ] > covered]
        return left
