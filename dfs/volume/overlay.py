"""A layer of changed items on top of a base state.

An overlay holds the journal entries since a `View`'s tree, a `Txn`'s own effects, or the input of a
checkpoint. Deleting a range does not read the base: the overlay stores the range and hides the
base's items in it. An item in the overlay always wins over a range, because deleting the range
dropped all older items.

A *group* is the items whose keys share the first `GROUP_SIZE` bytes, and the rest of a key is its
*suffix*. A group has a *gap* if the leader has omitted some of its effects. Later effects on it are
queued, and a read first *closes* the gap by applying the queue. `Missing` tells the caller to fetch
the omitted effects or a tree node, and to try again.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from dfs.volume import effects
from dfs.volume.items import GROUP_SIZE, group_end

if TYPE_CHECKING:
    from dfs.volume.gaps import Gaps

Item = tuple[bytes, bytes]
Range = tuple[bytes, bytes, int]  # start, end, seq
# Positions in a `Range`.
_RANGE_END: Final = 1
_RANGE_SEQ: Final = 2
# Positions in a value of `Overlay.items`; a deleted item has None.
ITEM_SEQ: Final = 0
ITEM_VALUE: Final = 1

LOOKUP_BATCH = 64  # items that `merge` looks up together where the base has none
FEW_UNSORTED = 32  # new keys that are inserted one by one; a sort compares all keys of the group


class Overlay:
    """Changed items by key and deleted ranges by group; it implements `EffectTarget`.

    New changes get the sequence number `seq`. An index lists the changed keys of each group, and is
    sorted lazily. It omits keys without a suffix, which are alone in their group.
    """

    __slots__ = ("_index", "_unsorted", "base", "gaps", "items", "ranges", "seq", "shadowed")

    def __init__(self, base: Callable[[bytes], bytes | None], seq: int = 0) -> None:
        """An empty overlay over items that `base(key)` reads; it may raise `Missing`."""
        self.base = base
        self.seq = seq
        self.gaps: Gaps | None = None  # effects that a view lacks so far (`dfs.volume.gaps`)
        self.items: dict[bytes, tuple[int, bytes | None]] = {}
        self.ranges: dict[bytes, list[Range]] = {}
        # What scans have learned: the overlay replaces or hides all items of the base that lie
        # strictly between a key and its value. Further changes keep that true, until `drop`.
        self.shadowed: dict[bytes, bytes] = {}
        self._index: dict[bytes, list[bytes]] = {}
        self._unsorted: dict[bytes, int] = {}  # group -> length of the sorted start of its index

    # ----------------------------------------------------------------------- writing

    def put(self, key: bytes, value: bytes | None) -> None:
        """Set or remove an item."""
        items = self.items
        if len(key) > GROUP_SIZE and key not in items:
            group = key[:GROUP_SIZE]
            keys = self._index.get(group)
            if keys is None:
                self._index[group] = [key]
            else:
                if key < keys[-1]:
                    self._unsorted.setdefault(group, len(keys))
                keys.append(key)
        items[key] = (self.seq, value)

    def delete_range(self, start: bytes, end: bytes) -> None:
        """Remove the items in [start, end), which lie in one group."""
        if start >= end:
            return
        if gone := self.keys(start, end):
            self._forget(start[:GROUP_SIZE], gone)
        # A group's ranges stay disjoint and sorted. Where two overlap, the newer one wins, because
        # it is dropped later.
        ranges = self.ranges.setdefault(start[:GROUP_SIZE], [])
        low = bisect_left(ranges, (start,))
        if low and ranges[low - 1][_RANGE_END] > start:
            low -= 1
        high = bisect_left(ranges, (end,), low)
        middle = [(start, end, self.seq)]
        if low < high:
            first_start, _, first_seq = ranges[low]
            _, last_end, last_seq = ranges[high - 1]
            if first_start < start:
                middle.insert(0, (first_start, start, first_seq))
            if last_end > end:
                middle.append((end, last_end, last_seq))
        ranges[low:high] = middle

    def _forget(self, group: bytes, gone: list[bytes]) -> None:
        """Drop consecutive items of a group, whose index `keys` has just sorted."""
        for key in gone:
            del self.items[key]
        if (keys := self._index.get(group)) is not None:
            del keys[bisect_left(keys, gone[0]) : bisect_right(keys, gone[-1])]
            if not keys:
                del self._index[group]

    def absorb(self, other: Overlay) -> None:
        """Merge in an overlay that was based on this one. Its changes get this overlay's `seq`."""
        for ranges in other.ranges.values():
            for start, end, _ in ranges:
                self.delete_range(start, end)
        for key, (_, value) in other.items.items():
            self.put(key, value)

    def copy_group(self, other: Overlay, group: bytes) -> None:
        """Take over the applied changes of one group, whose keys have a suffix."""
        if group in other.ranges:
            self.ranges[group] = other.ranges[group].copy()
        for key in other._index.get(group, ()):
            self.put(key, other.items[key][ITEM_VALUE])

    def drop(self, covered: int) -> None:
        """Drop the changes up to `covered`, which the base now contains."""
        kept = {key: item for key, item in self.items.items() if item[ITEM_SEQ] > covered}
        ranges = {}
        for group, old in self.ranges.items():
            if left := [each for each in old if each[_RANGE_SEQ] > covered]:
                ranges[group] = left
        self.clear()
        self.ranges = ranges
        for key, item in kept.items():
            self.put(key, item[ITEM_VALUE])
        self.items = kept  # with the sequence numbers they had
        if self.gaps is not None:
            self.gaps = self.gaps.after(covered)

    def close_gaps(self, groups: Iterable[bytes]) -> None:
        """Apply the effects that are queued for these groups. Raises `Missing`."""
        gaps = self.gaps
        if not gaps:
            return
        found = [group for group in groups if group in gaps]
        if not found:
            return
        gaps.require(found)
        current = self.seq
        for group in dict.fromkeys(found):
            queued = [*gaps.effects_on(group)]
            del gaps[group]
            for done, (seq, effect) in enumerate(queued):
                self.seq = seq
                try:
                    effects.apply(self, (effect,))
                except Exception:  # A PATCH could not read its item from the tree.
                    gaps[group] = [*queued[done:]]
                    raise
                finally:
                    self.seq = current

    def renumber(
        self, keys: Iterable[bytes], ranges: Sequence[tuple[bytes, bytes]], old: int, new: int
    ) -> None:
        """Change the sequence number of these keys and ranges from `old` to `new`."""
        items = self.items
        for key in keys:
            item = items.get(key)  # a later range may have removed it
            if item is not None and item[ITEM_SEQ] == old:
                items[key] = (new, item[ITEM_VALUE])
        for group in dict.fromkeys(start[:GROUP_SIZE] for start, _ in ranges):
            self.ranges[group] = [
                (start, end, new if seq == old else seq) for start, end, seq in self.ranges[group]
            ]

    def clear(self) -> None:
        """Forget everything."""
        self.items = {}
        self.ranges = {}
        self.shadowed = {}
        self._index = {}
        self._unsorted = {}

    # ----------------------------------------------------------------------- reading

    def get(self, key: bytes) -> bytes | None:
        """Value of an item, or None; may raise `Missing`."""
        if self.gaps and key[:GROUP_SIZE] in self.gaps:
            self.close_gaps((key[:GROUP_SIZE],))
        item = self.items.get(key)
        if item is not None:
            return item[ITEM_VALUE]
        if self.ranges and self.hides(key):
            return None
        return self.base(key)

    def hides(self, key: bytes) -> bool:
        """Whether a removed range hides the base's item of this key."""
        ranges = self.ranges.get(key[:GROUP_SIZE])
        if ranges is None:
            return False
        after = bisect_left(ranges, (key + b"\0",))
        return after > 0 and ranges[after - 1][_RANGE_END] > key

    def next_visible(self, key: bytes, end: bytes | None) -> bytes:
        """Return the first key from `key` on that no removed range hides, or any from `end` on."""
        ranges = self.ranges.get(key[:GROUP_SIZE], [])
        after = bisect_left(ranges, (key + b"\0",))  # the first range that starts after the key
        for at in range(max(after - 1, 0), len(ranges)):
            range_start, range_end, _ = ranges[at]
            if not range_start <= key < range_end:
                break
            if end is not None and key >= end:
                break
            key = range_end
        return key

    def indexed(self, group: bytes) -> list[bytes]:
        """Changed keys of a group that have a suffix, in order; the list is not to be changed."""
        if self.gaps and group in self.gaps:
            self.close_gaps((group,))
        if group in self._unsorted:
            keys = self._index[group]
            in_order = self._unsorted.pop(group)
            if len(keys) - in_order > FEW_UNSORTED:
                keys.sort()
            else:
                new = keys[in_order:]
                keys[in_order:] = ()
                for key in new:
                    insort(keys, key)
        return self._index.get(group) or []

    def keys(self, start: bytes, end: bytes | None) -> list[bytes]:
        """Return the changed keys in [start, end) in order, including deleted ones."""
        if len(start) >= GROUP_SIZE:
            group = start[:GROUP_SIZE]
            if end is not None and (end.startswith(group) or end <= group_end(group)):
                keys = self.indexed(group)
                low = bisect_left(keys, start)
                found = keys[low : bisect_left(keys, end, low)]
                if len(start) == GROUP_SIZE and start < end and start in self.items:
                    found.insert(0, start)  # keys without a suffix are not in the index
                return found
        if self.gaps:
            first = start[:GROUP_SIZE]
            self.close_gaps(g for g in self.gaps if g >= first and (end is None or g < end))
        return sorted(key for key in self.items if key >= start and (end is None or key < end))

    def merge(self, base: Iterable[Item], start: bytes, end: bytes | None) -> Iterator[Item]:
        """Merge the base's items in [start, end), given as `base`, with the changes, in order."""
        keys = self.keys(start, end)  # It may close gaps, which can add ranges.
        if self.ranges:
            base = (pair for pair in base if not self.hides(pair[0]))
        if not keys:
            yield from base
            return
        items = self.items
        at = 0
        count = len(keys)
        for pair in base:
            key = pair[0]
            while at < count and keys[at] < key:
                value = items[keys[at]][ITEM_VALUE]
                if value is not None:
                    yield keys[at], value
                at += 1
            if at < count and keys[at] == key:
                value = items[key][ITEM_VALUE]
                if value is not None:
                    yield key, value
                at += 1
            else:
                yield pair
        for i in range(at, count, LOOKUP_BATCH):
            part = keys[i : i + LOOKUP_BATCH]
            yield from [(k, v) for k in part if (v := items[k][ITEM_VALUE]) is not None]

    def __len__(self) -> int:
        return len(self.items)
