"""The recent writes of a volume, in bounded memory, for optimistic concurrency control.

The window stores the last sequence number that wrote each key and group. When it is full, it drops
its older half and raises `floor`. A transaction that read below the floor counts as conflicting.
Two windows with the same journal, floor and limit give the same answers.

Most writes are never queried, because a lease holder's commits are not validated and checkpoints
raise the floor. Entries are therefore indexed lazily: on a query, or when many have accumulated. No
answer depends on when that happens.

A *group* is the items of one inode and type, such as a directory's entries, and is named by their
common key prefix. A transaction that lists a group conflicts with a write of any key in it.
"""

from collections.abc import Iterable, Sequence
from operator import itemgetter

from dfs.volume.effects import DELETE_RANGE, KEY, OP, PATCH, PUT, Effect, commutes
from dfs.volume.items import COMPANY_KEY, GROUP_SIZE, LEASES_KEY, ROUND_KEY

WAITING = 512  # the most effects that stay unindexed
HELD = 1 << 20  # the most bytes of values in unindexed effects
_operand = itemgetter(-1)
# These keys are never stored. A transaction reads one in order to conflict with an event, which the
# window records as a write of that key.
_MARKED: tuple[Effect] = ((PUT, ROUND_KEY, b""),)
_OPENED: tuple[Effect] = ((PUT, COMPANY_KEY, b""),)
_LEASED: tuple[Effect] = ((PUT, LEASES_KEY, b""),)


class ConflictWindow:
    """The last write above `floor` of each key and group.

    An item without a suffix, such as an INODE, is alone in its group and is recorded only as a key.
    """

    __slots__ = (
        "_brief", "_entries", "_groups", "_held", "_keys", "_ranges", "_waiting",
        "floor", "limit", "seq",
    )  # fmt: skip

    def __init__(self, floor: int, limit: int = 200_000, *, brief: bool = False) -> None:
        """Start empty at `floor`, with room for `limit` keys and groups.

        A `brief` window is short-lived, so it has no limit and indexes only on a query.
        """
        self._brief = brief
        self.floor = floor
        self.seq = floor
        self.limit = limit
        self._keys: dict[bytes, int] = {}
        self._groups: dict[bytes, int] = {}
        self._ranges: dict[bytes, int] = {}  # groups with a range deletion
        self._entries: list[tuple[int, Sequence[Effect]]] = []  # those that are not indexed
        self._waiting = 0  # effects of them
        self._held = 0  # bytes of their values

    def record(self, seq: int, effects: Iterable[Effect]) -> None:
        """Record the writes of entry `seq`. Sequence numbers never decrease."""
        effects = tuple(effects)
        self.seq = seq
        self._entries.append((seq, effects))
        if self._brief:
            return
        self._waiting += len(effects)
        self._held += sum(map(len, map(_operand, effects)))
        # An effect adds at most three keys or groups. Near the limit, `floor` must be exact after
        # each entry, so each entry is indexed at once.
        if (
            self._waiting > WAITING
            or self._held > HELD
            or self._indexed() + 3 * self._waiting > self.limit
        ):
            self._index()

    def mark(self, seq: int) -> None:
        """Record a MARK, which conflicts with transactions that depend on the GC cycle."""
        self.record(seq, _MARKED)

    def opened(self, seq: int) -> None:
        """Record a new session, which conflicts with transactions that assume no other writer."""
        self.record(seq, _OPENED)

    def leased(self, seq: int) -> None:
        """Record a new subtree lease, which conflicts with transactions that did not know of it."""
        self.record(seq, _LEASED)

    def _index(self) -> None:
        keys: dict[bytes, int] = {}
        groups: dict[bytes, int] = {}
        ranges: dict[bytes, int] = {}
        for seq, effects in reversed(self._entries):  # the last writer counts
            for effect in effects:
                key = effect[KEY]
                if effect[OP] == PATCH and commutes(effect):
                    continue
                name = key[:GROUP_SIZE]
                if name not in groups:
                    groups[name] = seq
                if effect[OP] != DELETE_RANGE:
                    if key not in keys:
                        keys[key] = seq
                elif name not in ranges:
                    ranges[name] = seq
        self._entries = []
        self._waiting = self._held = 0
        # Popping first keeps the dicts in the order of last writing, which forgetting relies on.
        for table, new in ((self._keys, keys), (self._groups, groups), (self._ranges, ranges)):
            for name in reversed(new):
                table.pop(name, None)
                # A key without a suffix equals the name of its group, and is not stored twice.
                if new is not groups or self._keys.get(name) != new[name]:
                    table[name] = new[name]
        if self._indexed() > self.limit and not self._brief:
            self._forget()

    def _indexed(self) -> int:
        return len(self._keys) + len(self._groups) + len(self._ranges)

    def changed_since(self, base: int, keys: Iterable[bytes], groups: Iterable[bytes] = ()) -> bool:
        """Whether a commit after `base` wrote one of the keys or groups; True when unknown."""
        if base < self.floor:
            return True
        if base >= self.seq:
            return False
        if self._entries:
            self._index()
        written = self._keys
        ranges = self._ranges
        for key in keys:
            if written.get(key, 0) > base:
                return True
            if ranges and ranges.get(key[:GROUP_SIZE], 0) > base:
                return True
        lists = self._groups
        return any(lists.get(name, 0) > base or written.get(name, 0) > base for name in groups)

    def forget(self, floor: int) -> None:
        """Forget writers up to `floor`; transactions that read before it conflict from now on."""
        if floor <= self.floor:
            return
        old_floor = self.floor
        self.floor = floor
        unindexed = self._entries
        if unindexed and unindexed[0][0] <= floor:
            self._entries = [entry for entry in unindexed if entry[0] > floor]
            self._waiting = sum(len(effects) for _, effects in self._entries)
            self._held = sum(len(e[-1]) for _, effects in self._entries for e in effects)
        if not self._indexed():
            return
        tables = self._keys, self._groups, self._ranges
        if self.seq - floor < floor - old_floor:  # few entries stay, and probably few names
            self._keys, self._groups, self._ranges = (_newer(table, floor) for table in tables)
            return
        for table in tables:
            stale = []
            for name, seq in table.items():
                if seq > floor:
                    break
                stale.append(name)
            for name in stale:
                del table[name]

    def _forget(self) -> None:
        """Forget the older half of the window."""
        seqs = [*self._keys.values(), *self._groups.values(), *self._ranges.values()]
        seqs.sort()
        self.forget(seqs[len(seqs) // 2])

    def __len__(self) -> int:
        if self._entries:
            self._index()
        return self._indexed()


def _newer(table: dict[bytes, int], floor: int) -> dict[bytes, int]:
    """Return the part of a table that was written after `floor`. Tables are in write order."""
    kept = []
    for item in reversed(table.items()):
        if item[1] <= floor:
            break
        kept.append(item)
    return dict(reversed(kept))
