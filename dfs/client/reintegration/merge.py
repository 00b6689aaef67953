"""Merging stranded operations into a volume that other clients may have changed. It does no I/O.

An operation has the values of the items before and after it. It can be applied if its names and
files are still as it found them. Directories only have to exist, because their counters
and times commute. README.md has the rules and their reasons.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from operator import attrgetter
from typing import NamedTuple

from dfs.base.ids import ROOT_INO
from dfs.client.data.contents import nearby_runs
from dfs.client.posix.attributes import patch_inode
from dfs.client.posix.namespace import Namespace
from dfs.client.session.commit.stranded import StrandedOperation
from dfs.volume import effects as fx
from dfs.volume import extents, held, holes, items
from dfs.volume.items import DIR, REG, Inode
from dfs.volume.localtxn import CopiedRange
from dfs.volume.view import Txn

_COUNTERS = (items.F_SIZE, items.F_NLINK)
_TIMES = (items.F_ATIME, items.F_MTIME, items.F_CTIME)

CHANGED = "another client has changed"
COLLECTED = "garbage collection has deleted new data of"


class ReplayConflict(Exception):
    """Not all of a lost session's work can be applied. `why` is followed by the path of `ino`."""

    def __init__(self, why: str, *inos: int) -> None:
        self.why = why
        self.ino = min(inos, default=0)


class InodeChange(NamedTuple):
    """An inode before and after an operation. None means that it does not exist."""

    ino: int
    before: Inode | None
    after: Inode | None

    def fields(self) -> Iterator[tuple[int, int, int]]:
        """The (position, old value, new value) of each changed field."""
        if self.before is not None and self.after is not None:
            pairs = zip(self.before.fields(), self.after.fields(), strict=True)
            yield from ((at, old, new) for at, (old, new) in enumerate(pairs, 1) if old != new)


def find_inode(txn: Txn, ino: int) -> Inode | None:
    """Return an inode, or None if it does not exist."""
    return _decode(txn.get(items.inode_key(ino)))


def _decode(value: bytes | None) -> Inode | None:
    return None if value is None else Inode.decode(value)


def same_version(one: Inode | None, other: Inode | None) -> bool:
    """Whether two inodes are equal, apart from what readers and compaction change.

    Those are the access time and the count of holes.
    """
    if one is None or other is None:
        return one is other
    return all(
        at == items.F_ATIME or (at == items.F_FLAGS and holes.plain(old) == holes.plain(new))
        for at, old, new in InodeChange(0, one, other).fields()
    )


def inode_changes(op: StrandedOperation) -> list[InodeChange]:
    """The inodes that an operation changes."""
    return [
        InodeChange(int.from_bytes(key[:8]), _decode(op.txn.seen.get(key)), _decode(value))
        for key, value in op.txn.changes.items()
        if key[8] == items.INODE
    ]


def subjects(op: StrandedOperation) -> set[int]:
    """The inodes of an operation, without the directories in which it only changes names."""
    parents = {int.from_bytes(key[:8]) for key in op.txn.changes if key[8] == items.ENTRY}
    return {
        ino
        for ino, before, after in inode_changes(op)
        if before is None or before.kind != DIR or (ino not in parents and before != after)
    }


def written_extents(op: StrandedOperation) -> dict[int, list[extents.Extent]]:
    """The extents that an operation writes, by inode and in order.

    The rest of an extent that the operation has cut is left out. The file still has these bytes,
    but background rewriting may have moved them, and their old chunk may be collected.
    """
    seen = _extents_among(op.txn.seen)
    return {
        ino: new
        for ino, found in _extents_among(op.txn.changes).items()
        if (new := [e for e in found if not _is_rest(op, ino, e, seen.get(ino, []))])
    }


def _is_rest(
    op: StrandedOperation, ino: int, extent: extents.Extent, seen: list[extents.Extent]
) -> bool:
    """Whether the file had this extent within one of `seen`, and no deleted range touches it."""
    after = bisect_right(seen, extent.offset, key=attrgetter("offset"))
    if not after or (old := seen[after - 1]).end < extent.end:
        return False
    if after < len(seen) and seen[after].offset < extent.end:
        return False  # Logged operations that are rebuilt after a rewrite see overlapping extents.
    first = items.extent_key(ino, extent.offset)
    behind = items.extent_key(ino, extent.end)
    is_deleted = any(start < behind and first < end for start, end in op.txn.ranges)
    return not is_deleted and old.part(extent.offset, extent.end) == extent


def _extents_among(values: Mapping[bytes, bytes | None]) -> dict[int, list[extents.Extent]]:
    found = defaultdict(list)
    for key, value in values.items():
        if key[8] == items.EXTENT and value is not None:
            found[int.from_bytes(key[:8])].append((key, value))
    return {ino: extents.decode(sorted(pairs)) for ino, pairs in found.items()}


def destroyed(op: StrandedOperation) -> Iterator[int]:
    """The inodes of which an operation removes a name, or cuts or overwrites data."""
    keys = [*op.txn.changes, *(start for start, _ in op.txn.ranges)]
    for ino, before, after in inode_changes(op):
        if before is None or (after is not None and after.kind == DIR):
            continue
        start, end = items.group(ino, items.EXTENT), items.extent_key(ino, before.size)
        shrunk = after is None or after.nlink < before.nlink or after.size < before.size
        if shrunk or (before.size and any(start <= key < end for key in keys)):
            yield ino


def is_housekeeping(op: StrandedOperation) -> bool:
    """Whether an operation only rearranges extents, sets access times or purges orphans."""
    kinds = {key[8] for key in op.txn.changes}
    changes = inode_changes(op)
    if items.EXTENT in kinds and all(same_version(before, after) for _, before, after in changes):
        # A rewrite may also add the mark of an S3 object. It must never be replayed, because only
        # an inode would show that another client has written to the file since.
        return True
    return kinds <= {items.INODE, items.EXTENT, items.ORPHAN, items.USAGE} and all(
        same_version(before, after) or (after is None and before is not None and not before.nlink)
        for _, before, after in changes
    )


def left_its_mark(txn: Txn, op: StrandedOperation) -> bool:
    """Whether the volume proves that an operation was committed."""
    return any(
        (current := find_inode(txn, ino)) is not None
        and not same_version(before, after)
        and (before is None or same_version(current, after))
        for ino, before, after in inode_changes(op)
    )


def left_no_mark(txn: Txn, op: StrandedOperation) -> bool:
    """Whether the volume proves that an operation was not committed."""
    return any(
        before is not None
        and not same_version(before, after)
        and same_version(find_inode(txn, ino), before)
        for ino, before, after in inode_changes(op)
    )


def merge(txn: Txn, namespace: Namespace, operations: Sequence[StrandedOperation]) -> None:
    """Apply operations in order. Raises `ReplayConflict`, after which `txn` must be discarded."""
    for op in operations:
        changes = inode_changes(op)
        if conflicts(txn, op, changes):
            raise ReplayConflict(CHANGED, *(subjects(op) or (change.ino for change in changes)))
        _apply(txn, namespace, op, changes)


def _ancestry(txn: Txn, ino: int) -> set[int]:
    found = {ROOT_INO}
    while ino not in found:
        found.add(ino)
        ino = inode.parent if (inode := find_inode(txn, ino)) else ROOT_INO
    return found


def conflicts(txn: Txn, op: StrandedOperation, changes: list[InodeChange]) -> bool:
    """Whether an operation would overwrite or depend on something that has changed since."""
    unchanged = set()
    for change in changes:
        ino, before, after = change
        current = find_inode(txn, ino)
        if same_version(current, before):
            unchanged.add(ino)
        elif current is None or before is None or before.kind != DIR:
            return True
        if current is None or current.kind != DIR:
            continue
        if after is None and txn.scan(items.group(ino, items.ENTRY), limit=1):
            return True
        for at, old, new in change.fields():
            if at not in (*_COUNTERS, *_TIMES) and current.fields()[at - 1] not in (old, new):
                return True
            if at == items.F_PARENT and ino in _ancestry(txn, new):
                return True
    for key in op.txn.changes:
        ino, kind, _ = items.split_key(key)
        # Every change of these items also changes an inode, which was compared above.
        implied = kind in (items.INODE, items.EXTENT, items.ORPHAN, items.USAGE) or (
            kind in (items.XATTR, items.SYMLINK) and ino in unchanged
        )
        if not implied and txn.get(key) != op.txn.seen.get(key):
            return True
    return False


def _apply(
    txn: Txn, namespace: Namespace, op: StrandedOperation, changes: list[InodeChange]
) -> None:
    written = written_extents(op)
    if op.copies_again and (copied := op.txn.copied):
        written = {ino: _copy_again(txn, copied, ino, new) for ino, new in written.items()}
    orphaned = set()
    for stranded in changes:
        change = _with_current_holes(txn, stranded)
        ino, before, after = change
        if after is None and before is not None and before.kind == REG:
            orphaned.add(ino)  # Another client may have opened the file since.
            patch_inode(txn, ino, (items.F_NLINK, fx.SET, 0))
            txn.put(items.orphan_key(ino), items.ORPHAN_VALUE)
        else:
            _apply_inode(txn, change)
            count = (after is not None) - (before is not None)
            size = _bytes(after) - _bytes(before)
            data = _data_bytes(after) - _data_bytes(before)
            namespace.charge(txn, size, count, held=data, admitted=True)
    for start, end in op.txn.ranges:
        ino, kind, _ = items.split_key(start)
        if ino not in orphaned:
            if kind == items.EXTENT:
                _punch(txn, ino, start, end)
            else:
                txn.delete_range(start, end)
    # Compaction moves the borders of extents and leaves the inode alone, so writes are planned
    # again. An extent that the operation deletes lies in one of its ranges or new extents.
    for ino, new in written.items():
        write_extents(txn, ino, new)
    for key, value in op.txn.changes.items():
        if key[8] not in (items.INODE, items.EXTENT, items.USAGE):
            txn.extend([(fx.DELETE, key) if value is None else (fx.PUT, key, value)])


def plan_extents(txn: Txn, op: StrandedOperation) -> None:
    """Apply only an operation's changes of extents, to files whose extents have other borders."""
    for start, end in op.txn.ranges:
        ino, kind, _ = items.split_key(start)
        if kind == items.EXTENT:
            _punch(txn, ino, start, end)
    for ino, new in written_extents(op).items():
        write_extents(txn, ino, new)
    for ino, before, after in inode_changes(op):
        if after is None and before is not None and before.kind == REG:
            group = items.group(ino, items.EXTENT)
            txn.delete_range(group, items.group_end(group))


def _copy_again(
    txn: Txn, copied: CopiedRange, ino: int, stale: list[extents.Extent]
) -> list[extents.Extent]:
    """Return the extents of a copy as its source has them now, after a rewrite.

    The transaction reads them from the volume, so their chunks need no renewal.
    """
    source = find_inode(txn, copied.source)
    if source is None or source.dataver != copied.dataver:
        raise ReplayConflict(COLLECTED, ino)
    shift = copied.start - copied.source_start
    current = _extents_near(txn, copied.source, copied.source_start, copied.end - shift)
    moved = [extent._replace(offset=extent.offset + shift) for extent in current]
    # The other extents are the rests of those that the copy has cut, which the file still has.
    wanted = [extent for extent in stale if copied.start <= extent.offset < copied.end]
    parts = [
        new.part(max(old.offset, new.offset), min(old.end, new.end))
        for old in wanted
        for new in moved
        if new.offset < old.end and old.offset < new.end
    ]
    if sum(part.length for part in parts) != sum(old.length for old in wanted):
        raise ReplayConflict(COLLECTED, ino)  # The source is an orphan that is being deleted.
    return parts


def _with_current_holes(txn: Txn, change: InodeChange) -> InodeChange:
    """Adapt the change of a file to a compaction that only the volume or the lost session has.

    The operation may write to the same holes, so the exact count would need a scan of the file.
    This one errs towards fewer holes, because programs skip a file that seems to have no data.
    """
    ino, before, after = change
    if before is None or after is None or after.kind != REG:
        return change
    current = find_inode(txn, ino)
    filled = _data_bytes(current) - _data_bytes(before)
    if filled > 0:
        after = copy(after)
        left = holes.known(after.flags, after.dataver) - filled
        after.flags = holes.noted(after.flags, after.dataver, left)
    return InodeChange(ino, current, after)


def write_extents(txn: Txn, ino: int, new: Sequence[extents.Extent]) -> int:
    """Write sorted extents over those of a file, and leave its inode alone.

    Returns the number of bytes that no extent had covered.
    """
    added = 0
    for run in nearby_runs(new):
        old = _extents_near(txn, ino, run[0].offset, run[-1].end)
        added += sum(extent.length for extent in run) - extents.shared(run, old)
        txn.extend(extents.plan_write(ino, old, run))
    return added


def _bytes(inode: Inode | None) -> int:
    return inode.size if inode is not None and inode.kind == REG else 0


def _data_bytes(inode: Inode | None) -> int:
    return 0 if inode is None else held.data_bytes(inode)


def _apply_inode(txn: Txn, change: InodeChange) -> None:
    ino = change.ino
    after = change.after
    current = find_inode(txn, change.ino)
    if after is None:
        txn.delete(items.inode_key(ino))
        xattrs = items.group(ino, items.XATTR)
        txn.delete_range(xattrs, items.group_end(xattrs))
    elif current is None or current.kind != DIR:
        txn.put(items.inode_key(ino), after.encode())
        if current is not None and after.nlink and after.parent != current.parent:
            # Leases must see the file arrive. Under a shared lease, the operation may omit this.
            patch_inode(txn, after.parent, (items.F_SIZE, fx.ADD, 0))
    else:
        patch: list[fx.Change] = [(items.F_SIZE, fx.ADD, 0)]  # Leases must see every change.
        for at, old, new in change.fields():
            if at in _COUNTERS:
                patch.append((at, fx.ADD, new - old))
            elif at not in _TIMES:
                patch.append((at, fx.SET, new))
            elif (time := current.fields()[at - 1]) == old:
                patch.append((at, fx.LAST, new))
            else:  # The time must change, or caches of the listing would stay valid.
                patch.append((at, fx.LAST, min(max(new, time + 1), fx.INT_MAX)))
        patch_inode(txn, ino, *patch)


def _punch(txn: Txn, ino: int, first_key: bytes, end_key: bytes) -> None:
    start = items.suffix_u64(first_key) if len(first_key) > items.GROUP_SIZE else 0
    if len(end_key) == items.GROUP_SIZE:
        cut_extents(txn, ino, start)
    else:
        end = items.suffix_u64(end_key)
        txn.extend(extents.plan_punch(ino, _extents_near(txn, ino, start, end), start, end))


def cut_extents(txn: Txn, ino: int, size: int) -> None:
    """Remove a file's data from this offset on, and leave its inode alone."""
    txn.extend(extents.plan_truncate(ino, _extents_near(txn, ino, size, size), size))


def _extents_near(txn: Txn, ino: int, start: int, end: int) -> list[extents.Extent]:
    """The extents that begin in a range, and the one before them."""
    low, high = extents.bounds(ino, start, end)
    first = items.extent_key(ino, start)
    return extents.decode([*txn.scan_range(low, first)[-1:], *txn.scan_range(first, high)])
