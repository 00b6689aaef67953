"""A client's view of a volume, and transactions on that view.

A view is a tree, whose nodes are fetched on demand, plus an overlay of the later journal entries.
No method waits. One that needs an uncached node raises `Missing` and changes nothing. So does
one that needs effects which the leader has omitted (`dfs.volume.gaps`).

The holder of a write lease commits to its own view first (`commit_local`), in batches that it sends
later. `confirm_local` records which entry a batch became. Entries that are applied in between must
not change the same items.

An operation is a function on a `Txn`. It runs without yielding, so it sees one state, and after
`Missing` it runs again with a new `Txn`. The transaction records its reads and its effects. The
leader commits it if no commit after `Txn.base` wrote anything that it read.

A *group* is the items of one inode and type, such as a directory's entries. A MARK is the journal
entry that begins a cycle of the garbage collector.
"""

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from operator import itemgetter
from typing import Protocol

from dfs.base.codec import Buffer
from dfs.volume import effects, items
from dfs.volume.conflict_window import ConflictWindow
from dfs.volume.effects import (
    CHANGES,
    DELETE,
    DELETE_RANGE,
    KEY,
    OMITTED,
    OP,
    PATCH,
    PUT,
    RANGE_END,
    TYPE_BYTE,
    VALUE,
    Change,
    Effect,
)
from dfs.volume.gaps import Gaps
from dfs.volume.items import GROUP_SIZE, group_end
from dfs.volume.overlay import ITEM_SEQ, ITEM_VALUE, Item, Overlay
from dfs.volume.records.entry_types import CheckpointEntry, MarkEntry, effects_in, unpack_entry
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.validation import RANGES

__all__ = ["Missing", "NodeCache", "Txn", "View"]

WINDOW = 100_000  # writers that `changed_since` remembers
FORMER = 8  # old trees that `evict_old_trees` tracks; nodes of older ones age out
LOCAL = 1 << 62  # sequence numbers from here on stand for batches that are in no entry yet
_operation = itemgetter(0)
# The type bytes of all groups that a file or directory can have.
_TYPES = [bytes((kind,)) for kind in range(items.EXTENT + 1)]


class View:
    """A volume's state after entry `seq`: the tree `root`, up to `root_seq`, plus an overlay.

    `salt` belongs to the volume's family. Views of many volumes can share `nodes`.
    """

    __slots__ = (
        "_complete", "_old_roots", "_overlay", "_window", "local_commits", "nodes", "root",
        "root_seq", "salt", "seq",
    )  # fmt: skip

    def __init__(self, nodes: NodeCache, root: bytes, seq: int, salt: bytes) -> None:
        """Start at the checkpoint `root` of entry `seq`. `b""` is the empty tree."""
        self.nodes = nodes
        self.salt = salt
        self.local_commits = 0  # calls of `commit_local`, which change the state but not `seq`
        self.root = root
        # Earlier trees whose nodes may still be cached.
        self._old_roots: deque[bytes] = deque(maxlen=FORMER)
        self.reset(root, seq)

    def reset(self, root: bytes, seq: int) -> None:
        """Restart from a checkpoint. Comparing the old and new trees yields the changes."""
        self._switch_tree(root, seq)
        self.seq = seq
        self._overlay = Overlay(self._tree_get, seq)
        self._window = ConflictWindow(seq, WINDOW)

    @property
    def gaps(self) -> Gaps:
        """The groups that cannot be read without omitted effects."""
        if self._overlay.gaps is None:
            self._overlay.gaps = Gaps()
        return self._overlay.gaps

    def copy(self) -> View:
        """Return a view of the current state, with its local changes, for reading only."""
        other = View(self.nodes, self.root, self.seq, self.salt)
        other._overlay.absorb(self._overlay)
        other._overlay.gaps = self.gaps.after(0)
        return other

    def copy_content(self, ino: int) -> View:
        """Return a view in which only the extents of this file may be read."""
        other = View(self.nodes, self.root, self.seq, self.salt)
        group = items.group(ino, items.EXTENT)
        other._overlay.copy_group(self._overlay, group)
        if group in self.gaps:
            other.gaps[group] = self.gaps[group].copy()
        return other

    def applied_changes(self) -> tuple[dict[bytes, bytes | None], list[tuple[bytes, bytes]]]:
        """Return the `commit_local` that leads from the tree to this state, apart from `gaps`."""
        overlay = self._overlay
        changes = {key: value for key, (_, value) in overlay.items.items()}
        return changes, [(start, end) for each in overlay.ranges.values() for start, end, _ in each]

    def copy_changes(self) -> Overlay:
        """Return a copy of the changes since the tree. Raises `Missing` if some are omitted."""
        self._overlay.close_gaps(self.gaps)
        return self.copy()._overlay

    # ----------------------------------------------------------------------- following

    def apply_entry(self, seq: int, entry: Buffer) -> list[bytes]:
        """Apply journal entry `seq`, which must be the next, and return the keys that it changed.

        A deleted range is reported as its group (the 9-byte prefix). A checkpoint entry moves the
        view to its tree. `Missing` names all needed nodes known to be uncached, and leaves the view
        unchanged. Also raises `Corrupt`, and `ValueError` for an entry out of order.
        """
        if seq != self.seq + 1:
            raise ValueError(f"entry {seq} is not the next one after {self.seq}")
        decoded = unpack_entry(entry)
        changed = self.apply_effects(seq, effects_in(decoded))
        if isinstance(decoded, CheckpointEntry):
            self.apply_checkpoint(seq, decoded)
        elif isinstance(decoded, MarkEntry):
            self.mark(seq)
        return changed

    def apply_checkpoint(self, seq: int, entry: CheckpointEntry) -> None:
        """Move the view, which has reached entry `seq`, to the tree of that entry."""
        if entry.rolls_back(seq):
            self.reset(entry.root, seq)
        else:
            self.rebase(entry.root, entry.covered)

    def apply_effects(self, seq: int, wanted: Sequence[Effect]) -> list[bytes]:
        """Apply the effects of entry `seq`; as `apply_entry`."""
        overlay = self._overlay
        staged = Overlay(overlay.get)  # so that `Missing` leaves the view unchanged
        has_gaps = overlay.gaps or OMITTED in map(_operation, wanted)
        applicable, deferred = self.gaps.split(wanted) if has_gaps else (wanted, ())
        try:
            effects.apply(staged, applicable)
        except Missing as e:
            raise Missing(*dict.fromkeys((*e.hashes, *self.missing_for(applicable)))) from None
        overlay.seq = self.seq = seq
        overlay.absorb(staged)
        if not deferred:
            self._window.record(seq, wanted)
            return [*staged.items, *staged.ranges]
        self._window.record(seq, [effect for effect in wanted if effect[OP] != OMITTED])
        return [*staged.items, *staged.ranges, *self.gaps.defer(seq, deferred)]

    def mark(self, seq: int) -> None:
        """Record that entry `seq`, which was just applied, is a MARK."""
        self._window.mark(seq)

    def note_lease_granted(self, seq: int) -> None:
        """Record that entry `seq`, which was just applied, grants a subtree lease."""
        self._window.leased(seq)

    def missing_for(self, wanted: Sequence[Effect]) -> tuple[bytes, ...]:
        """Return the uncached tree nodes that these effects need. Fetching may reveal more."""
        overlay = self._overlay
        keys = {e[KEY] for e in wanted if e[OP] == PATCH and e[KEY] not in overlay.items}
        return tree.missing(self.nodes.get, self.root, sorted(keys))

    def rebase(self, root: bytes, seq: int) -> None:
        """Switch to the checkpoint tree `root`, which contains all entries up to `seq`.

        The visible state does not change. Does nothing if the current tree already covers `seq`.
        """
        if seq <= self.root_seq:
            return
        if seq > self.seq:
            raise ValueError(f"checkpoint of entry {seq}, but the view is at {self.seq}")
        self._switch_tree(root, seq)
        self._overlay.drop(seq)

    def _switch_tree(self, root: bytes, seq: int) -> None:
        if root != self.root:
            with suppress(Missing):  # the nodes are not cached; try again at the next switch
                self.evict_old_trees()
            self._old_roots.append(self.root)
        self.root = root
        self.root_seq = seq
        self._complete: set[bytes] = set()  # INODE keys that `prepare_local` has dealt with

    def evict_old_trees(self) -> None:
        """Evict the nodes that only earlier trees use; raises `Missing` for nodes of this tree.

        Otherwise a few frequently changed files would fill the cache with obsolete nodes.
        """
        nodes = self.nodes
        for old_root in self._old_roots:
            nodes.drop(tree.left_behind(nodes.get, old_root, self.root))
        self._old_roots.clear()

    def changed_until(self, seq: int) -> list[bytes]:
        """Return the sorted keys that a `rebase` to entry `seq` would drop from the overlay."""
        return sorted(key for key, (at, _) in self._overlay.items.items() if at <= seq)

    def changed_since(self, base: int, keys: Collection[bytes], groups: Collection[bytes]) -> bool:
        """Whether an entry after `base` wrote one of the keys or groups; True when unknown."""
        return self._window.changed_since(base, keys, groups) or self.gaps.changed_since(
            base, keys, groups
        )

    # ----------------------------------------------------------------------- ahead of the journal

    def prepare_local(self, written: Iterable[bytes], seen: Mapping[bytes, bytes | None]) -> None:
        """Close the gaps that a `commit_local` of these keys depends on. Raises `Missing`.

        Older effects must not be applied after the local ones. If the lease is lost, reintegration
        also reads all items of the inodes that the operation has `seen`, and of their ancestors.
        The journal may no longer have the omitted effects by then.
        """
        overlay = self._overlay
        overlay.close_gaps([key[:GROUP_SIZE] for key in written])
        found: set[bytes] = set()
        todo = [key for key in seen if key[TYPE_BYTE] == items.INODE]
        while todo:
            key = todo.pop()
            if key not in self._complete and key not in found:
                found.add(key)
                overlay.close_gaps([key[:8] + kind for kind in _TYPES])
                if (value := overlay.get(key)) is not None:
                    parent = items.inode_fields(value)[items.F_PARENT]
                    todo.append(items.inode_key(parent))
        self._complete |= found

    def note_leases_changed(self) -> None:
        """Record that other sessions may now change what `prepare_local` has dealt with."""
        self._complete.clear()

    def commit_local(
        self,
        changes: Mapping[bytes, bytes | None],
        ranges: Iterable[tuple[bytes, bytes]],
        number: int,
    ) -> None:
        """Apply the changes of a `LocalTxn` to the view, as part of batch `number`."""
        self.local_commits += 1
        overlay = self._overlay
        overlay.seq = LOCAL + number
        for start, end in ranges:
            overlay.delete_range(start, end)
        put = overlay.put
        for key, value in changes.items():
            put(key, value)
        overlay.seq = self.seq

    def changed(self, key: bytes) -> bytes | None:
        """The current value of an item that has changed since the tree."""
        return self._overlay.items[key][ITEM_VALUE]

    def changed_between(self, start: bytes, end: bytes) -> list[bytes]:
        """Keys in [start, end) of the items that were changed since the tree."""
        return self._overlay.keys(start, end)

    def journaled(self, key: bytes) -> bool:
        """Whether the view's value of an item is already in the journal."""
        known = self._overlay.items.get(key)
        return known is None or known[ITEM_SEQ] < LOCAL

    def pass_over(self, seq: int) -> None:
        """Advance past the next entry, `seq`, whose changes are already applied locally."""
        if seq != self.seq + 1:
            raise ValueError(f"entry {seq} is not the next one after {self.seq}")
        self.seq = seq
        # Earlier reads cannot be checked against these entries, so they count as conflicts.
        self._window.forget(seq)

    def confirm_local(
        self, seq: int, keys: Iterable[bytes], ranges: Sequence[tuple[bytes, bytes]], number: int
    ) -> None:
        """Record that the entries up to `seq`, which the view has passed, hold batch `number`."""
        self._overlay.renumber(keys, ranges, LOCAL + number, max(seq, self.root_seq))

    def jump(self, root: bytes, seq: int) -> None:
        """Like `reset`, but keep the local changes that are not in the journal yet.

        They remain valid because no other session has written those items. The checkpoint may
        already contain a batch, with the same values.
        """
        overlay = self._overlay
        overlay.drop(LOCAL - 1)
        self._switch_tree(root, seq)
        overlay.seq = self.seq = seq
        self._window = ConflictWindow(seq, WINDOW)

    # ----------------------------------------------------------------------- reading

    def begin(self) -> Txn:
        """Begin a transaction on the current state."""
        return Txn(self)

    def get(self, key: bytes) -> bytes | None:
        """Value of an item, or None; records nothing.  May raise `Missing`."""
        return self._overlay.get(key)

    def scan(
        self, start: bytes = b"", end: bytes | None = None, ahead: int = tree.PREFETCH_CHILDREN
    ) -> Iterator[Item]:
        """Items with start <= key < end in order; records nothing.  May raise `Missing`."""
        return self._overlay.merge(self._scan_tree(start, end, ahead), start, end)

    def _scan_tree(self, start: bytes, end: bytes | None, ahead: int) -> Iterator[Item]:
        """Scan the tree, but jump over deleted ranges, which may hide millions of its items.

        Leaves that many separate changes have emptied are read only once. A scan that starts again
        after `Missing` thus advances, even if those leaves do not fit into the cache.
        """
        overlay = self._overlay
        root = self.root
        shadowed = overlay.shadowed
        # The overlay replaces or hides all tree items that the scan has passed after this key. It
        # is empty until the first leaf is read.
        since = b""
        while end is None or start < end:
            for keys, values in tree.leaves(self.nodes.get, root, start, end, ahead):
                yield from zip(keys, values, strict=True)
                if not keys:
                    continue
                if since and all(key in overlay.items or overlay.hides(key) for key in keys):
                    shadowed[since] = keys[-1] + b"\0"
                else:
                    since = keys[-1]
                if keys[-1] in shadowed:
                    start = shadowed[keys[-1]]
                    break
                if overlay.ranges and overlay.hides(keys[-1]):
                    start = overlay.next_visible(keys[-1], end)
                    break
            else:
                return

    def statistics(self) -> dict[str, int]:
        """Counters for status output and metrics."""
        return {
            "seq": self.seq,
            "root_seq": self.root_seq,
            "overlay": len(self._overlay),
            "window": len(self._window),
            "window_floor": self._window.floor,
        }

    def _tree_get(self, key: bytes) -> bytes | None:
        return tree.get(self.nodes.get, self.root, key)


class Tally(Protocol):
    """Counts something for a transaction, which may run often but takes effect at most once."""

    def applied(self) -> None:
        """The transaction has taken effect in the view."""

    def journaled(self, seq: int) -> None:
        """The journal up to entry `seq` has the applied transaction. 0: it was lost."""


class Txn:
    """A transaction: reads are recorded in `keys` and `groups`, writes are kept in `effects`.

    Reads see the transaction's own effects.  `base` is the sequence number that it read at.
    All reads may raise `Missing`; then run the operation again, on a new transaction.
    """

    __slots__ = ("_own", "_patches", "base", "effects", "groups", "keys", "tally", "view")

    def __init__(self, view: View) -> None:
        self.view = view
        self.base = view.seq
        self.keys: dict[bytes, None] = {}  # in order, as sets are not
        self.groups: dict[bytes, None] = {}
        self.effects: list[Effect] = []
        self.tally: Tally | None = None  # set by the operation
        self._own: Overlay | None = None  # its own changes; None until the first write
        # Patches are applied only when their item is read, which is rare.
        self._patches: dict[bytes, list[Effect]] = {}

    def get(self, key: bytes) -> bytes | None:
        """Return the value of an item, or None, and record the read.

        If the item can be deleted by range, its group is recorded, because a range lists no keys.
        """
        self.keys[key] = None
        if key[TYPE_BYTE] in RANGES:
            self.groups[key[:GROUP_SIZE]] = None
        own = self._own
        if own is None:
            return self.view._overlay.get(key)
        if key in self._patches:
            self._apply_patches(key, own)
        return own.get(key)

    def get_ancestor(self, key: bytes) -> bytes | None:
        """`get`, for an INODE that is only read to rule out a loop of directories.

        An operation under a subtree lease may do that beyond the lease: its directories cannot be
        among the ancestors of the lease's root.
        """
        return self.get(key)

    def reads(self, group: bytes) -> None:
        """Record a dependency on a group without reading it."""
        self.groups[group] = None

    def scan(
        self, group: bytes, after: bytes = b"", limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        """Items of a group in order, at most `limit`, beginning after the key `after`."""
        start = after + b"\0" if after else group
        return self._scan(group, start, group_end(group), limit)

    def scan_range(
        self, start: bytes, end: bytes, limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        """Items with start <= key < end, which lie in one group; the whole group counts as read."""
        return self._scan(start[:GROUP_SIZE], start, end, limit)

    def _scan(
        self, group: bytes, start: bytes, end: bytes, limit: int | None
    ) -> list[tuple[bytes, bytes]]:
        if start < group or end > group_end(group):
            raise ValueError(f"scan leaves its group {group!r}: {start!r} to {end!r}")
        self.groups[group] = None
        # A leaf holds at least about 50 items. Do not prefetch beyond the limit.
        ahead = (
            tree.PREFETCH_CHILDREN
            if limit is None
            else min(limit // 50 + 1, tree.PREFETCH_CHILDREN)
        )
        found = self.view.scan(start, end, ahead)
        own = self._own
        if own is not None:
            for key in [k for k in self._patches if start <= k < end]:
                self._apply_patches(key, own)
            found = own.merge(found, start, end)
        return list(found if limit is None else islice(found, limit))

    def put(self, key: bytes, value: bytes) -> None:
        """Create or replace an item."""
        self.effects.append((PUT, key, value))
        self._change(key, value)

    def delete(self, key: bytes) -> None:
        """Remove an item if it exists."""
        self.effects.append((DELETE, key))
        self._change(key, None)

    def patch(self, key: bytes, changes: Sequence[Change]) -> None:
        """Change fields of an item: (field, SET | ADD | LAST, operand) each.  Reads nothing."""
        effect: Effect = (PATCH, key, tuple(changes))
        self.effects.append(effect)
        self._overlaid()
        self._patches.setdefault(key, []).append(effect)

    def delete_range(self, start: bytes, end: bytes) -> None:
        """Remove the items with start <= key < end, which lie in one group."""
        if start >= end:
            return
        self.effects.append((DELETE_RANGE, start, end))
        for key in [k for k in self._patches if start <= k < end]:
            del self._patches[key]
        self._overlaid().delete_range(start, end)

    def extend(self, wanted: Sequence[Effect]) -> None:
        """Add effects that a planner made, in order."""
        for effect in wanted:
            if effect[OP] == PUT:
                self.put(effect[KEY], effect[VALUE])
            elif effect[OP] == DELETE:
                self.delete(effect[KEY])
            elif effect[OP] == PATCH:
                self.patch(effect[KEY], effect[CHANGES])
            elif effect[OP] == DELETE_RANGE:
                self.delete_range(effect[KEY], effect[RANGE_END])
            else:
                raise ValueError(f"a transaction cannot contain the effect {effect!r:.80}")

    def _overlaid(self) -> Overlay:
        own = self._own
        if own is None:
            own = self._own = Overlay(self.view.get)
        return own

    def _change(self, key: bytes, value: bytes | None) -> None:
        self._patches.pop(key, None)
        self._overlaid().put(key, value)

    def _apply_patches(self, key: bytes, own: Overlay) -> None:
        effects.apply(own, self._patches[key])
        del self._patches[key]
