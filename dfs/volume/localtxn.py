"""Transactions that the leader does not validate: reads, and writes under the write lease.

Such a transaction cannot conflict, so it stores its writes as final values instead of effects.
Operations use it exactly like a `Txn`.
"""

from collections.abc import Callable, Sequence
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from dfs.volume import items
from dfs.volume.effects import DELETE, DELETE_RANGE, PUT, SET, Change, Effect, patched
from dfs.volume.overlay import Overlay
from dfs.volume.trees import tree
from dfs.volume.view import Txn, View

if TYPE_CHECKING:
    from dfs.base.codec import Buffer


class CopiedRange(NamedTuple):
    """A range whose extents an operation has taken from a version of the file `source`."""

    source: int
    dataver: int
    source_start: int
    start: int
    end: int


class LocalTxn(Txn):
    """A transaction that records its `changes` by key and the `ranges` deleted before them.

    A change of None is a deletion. `size` is the bytes written. A patch may raise `Missing`.
    `seen` has the values that `get` found in the view, which reveal conflicts after a lost lease.
    An operation may set `on_applied`, which runs only if the changes reach the view. It sets
    `is_staged` if its inline data should be replaced by a chunk before it reaches the journal.
    `new_chunks` and `copied` say where its data is found if garbage collection deletes the chunks.
    """

    __slots__ = (
        "changes", "copied", "is_staged", "new_chunks", "on_applied", "ranges", "seen", "size",
    )  # fmt: skip

    def __init__(self, view: View) -> None:
        """Begin on the view's current state, which must not change until the operation ends."""
        self.view = view
        self.changes: dict[bytes, bytes | None] = {}
        self.ranges: list[tuple[bytes, bytes]] = []
        self.seen: dict[bytes, bytes | None] = {}
        self.size = 0
        self.is_staged = False
        self.new_chunks: tuple[tuple[bytes, Sequence[Buffer]], ...] = ()
        self.copied: CopiedRange | None = None
        self.tally = None
        self.on_applied: Callable[[], None] | None = None

    def get(self, key: bytes) -> bytes | None:
        """Value of an item, or None."""
        changes = self.changes
        if key in changes:
            return changes[key]
        for start, end in self.ranges:
            if start <= key < end:
                return None
        value = self.seen[key] = self.view._overlay.get(key)
        return value

    def note_scanned(self, key: bytes, value: bytes) -> None:
        """Record an item that a scan has found, as `get` would, but without needing its leaf."""
        if key not in self.changes:
            self.seen[key] = value

    def final_effects(self) -> list[Effect]:
        """The changes as the effects that a commit carries."""
        found: list[Effect] = [(DELETE_RANGE, start, end) for start, end in self.ranges]
        for key, value in self.changes.items():
            found.append((DELETE, key) if value is None else (PUT, key, value))
        return found

    def usage_of_inodes(self) -> tuple[int, int]:
        """The (bytes, inodes) that the changed INODE items add to the view's. Raises `Missing`."""
        size = count = 0
        for key, after in self.changes.items():
            if key[8] == items.INODE:
                for sign, value in ((1, after), (-1, self.view.get(key))):
                    if value is not None:
                        inode = items.Inode.decode(value)
                        size += sign * inode.size if inode.kind == items.REG else 0
                        count += sign
        return size, count

    def reads(self, group: bytes) -> None:
        """Do nothing, because reads are not validated."""

    def _scan(
        self, group: bytes, start: bytes, end: bytes, limit: int | None
    ) -> list[tuple[bytes, bytes]]:
        ahead = (
            tree.PREFETCH_CHILDREN
            if limit is None
            else min(limit // 50 + 1, tree.PREFETCH_CHILDREN)
        )
        found = self.view.scan(start, end, ahead)
        if self.ranges or any(start <= key < end for key in self.changes):
            own = Overlay(self.view.get)
            for begin, stop in self.ranges:
                own.delete_range(begin, stop)
            for key, value in self.changes.items():
                own.put(key, value)
            found = own.merge(found, start, end)
        return list(found if limit is None else islice(found, limit))

    def put(self, key: bytes, value: bytes) -> None:
        """Create or replace an item."""
        self.changes[key] = value
        self.size += len(value)

    def delete(self, key: bytes) -> None:
        """Remove an item if it exists."""
        self.changes[key] = None

    def patch(self, key: bytes, changes: Sequence[Change]) -> None:
        """Change fields of an item; nothing happens if it is absent."""
        old = self.get(key)
        if old is not None:
            self.changes[key] = patched(old, changes)

    def delete_range(self, start: bytes, end: bytes) -> None:
        """Remove the items with start <= key < end, which lie in one group."""
        if start >= end:
            return
        for key in self.changes:
            if start <= key < end:
                self.changes[key] = None
        self.ranges.append((start, end))


class TrackedTxn(LocalTxn):
    """A `LocalTxn` that also lists what it reads, so that the leases on that can be checked."""

    __slots__ = ("read",)

    def __init__(self, view: View) -> None:
        """See `LocalTxn`."""
        LocalTxn.__init__(self, view)
        self.read: list[bytes] = []  # keys and groups

    def get(self, key: bytes) -> bytes | None:
        """Value of an item, or None."""
        self.read.append(key)
        return LocalTxn.get(self, key)

    def get_ancestor(self, key: bytes) -> bytes | None:
        """See `Txn.get_ancestor`."""
        return LocalTxn.get(self, key)

    def _scan(
        self, group: bytes, start: bytes, end: bytes, limit: int | None
    ) -> list[tuple[bytes, bytes]]:
        self.read.append(group)
        return super()._scan(group, start, end, limit)

    def detach(self, root: int) -> tuple[int, int]:
        """Prepare the changes for the subtree lease on `root`; returns the (bytes, inodes) added.

        Several sessions change USAGE at once, so it leaves the changes and is sent as a sum. New
        orphans stay in the lease even if their directory is removed. Raises `Missing`.
        """
        changes = self.changes
        for key in [
            k for k, value in changes.items() if k[8] == items.ORPHAN and value is not None
        ]:
            self.patch(items.inode_key(items.suffix_u64(key)), ((items.F_PARENT, SET, root),))
        return self.detach_usage()

    def detach_usage(self) -> tuple[int, int]:
        """`detach` for a shared lease, whose orphans keep their directory."""
        changes = self.changes
        if (after := changes.get(items.USAGE_KEY)) is None:
            return 0, 0
        before = self.view.get(items.USAGE_KEY)
        del changes[items.USAGE_KEY]
        new = items.decode_usage(after)
        old = items.decode_usage(before) if before else (0, 0)
        return new[0] - old[0], new[1] - old[1]
