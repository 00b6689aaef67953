"""Decides what the damage of a chain means for each inode. This module does no I/O.

An item is *uncertain* if a newer backup has lost the key range that contains it, so that the item
may have been changed or deleted.

The *depth* of an item or a lost range is that of its backup: 0 for the newest, and more for older
ones. A key begins with 8 bytes of inode number and one byte of type (`dfs.volume.items`).
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from itertools import groupby
from math import inf
from operator import itemgetter
from typing import NamedTuple

from dfs.admin.backups.salvage.permissions import LastPermissions, is_acl
from dfs.admin.backups.salvage.reading import ChainRemains, LostKeys
from dfs.client.backup.sending import chunk_of
from dfs.volume import items
from dfs.volume.fsck.repair import XATTRS
from dfs.volume.items import DIR, LNK, REG, Inode


class Verdict(Enum):
    """What has happened to an inode. Of several that apply, the first counts."""

    DELETED = auto()  # before the backup, but an uncertain name or item may be left
    MISSING = auto()  # nothing of use is left
    DAMAGED = auto()  # a file with a part of its data
    UNREADABLE = auto()  # the image of a block volume, in which reads of the lost data fail
    NAMELESS = auto()  # no directory entry is left for it
    RESTRICTED = auto()  # its permissions or extended attributes are lost
    INCOMPLETE = auto()  # a directory whose entries may be missing or outdated
    OUTDATED = auto()  # it is whole, but from an older backup of the chain
    MISPLACED = auto()  # it is whole and current, but one of its names is uncertain


class SalvagedItem(NamedTuple):
    """The newest known version of an item."""

    key: bytes
    value: bytes | None  # None if it was deleted
    depth: int
    certain: bool


class LostRanges:
    """Looks up the lost key ranges of a chain."""

    def __init__(self, gaps: Iterable[LostKeys]) -> None:
        by_depth = groupby(sorted(gaps, key=lambda gap: (gap.depth, gap.low)), lambda g: g.depth)
        self._backups = [[*own] for _, own in by_depth]  # The ranges of one backup are disjoint.

    def overlapping(self, low: bytes, high: bytes) -> list[LostKeys]:
        """The ranges that have a key from `low` to before `high`."""
        found = []
        for gaps in self._backups:
            at = bisect_right(gaps, low, key=lambda gap: gap.high)
            while at < len(gaps) and gaps[at].low < high:
                found.append(gaps[at])
                at += 1
        return found

    def has_group(self, ino: int, kind: int) -> bool:
        """Whether items of this type may be lost."""
        start = items.group(ino, kind)
        return bool(self.overlapping(start, items.group_end(start)))


def newest_items(remains: ChainRemains, lost: LostRanges) -> Iterator[SalvagedItem]:
    """Yield the items of the newest backup in key order, as far as they are known."""
    for key, versions in groupby(remains.changes, itemgetter(0)):
        _, depth, value = next(versions)
        certain = all(gap.depth >= depth for gap in lost.overlapping(key, key + b"\0"))
        yield SalvagedItem(key, value, depth, certain)


def ino_of(item: SalvagedItem) -> int:
    """The inode to which an item belongs."""
    return int.from_bytes(item.key[:8])


class InodeEvidence:
    """What the items of one inode say about it."""

    def __init__(
        self,
        ino: int,
        own: Iterable[SalvagedItem],
        lost: LostRanges,
        has_chunk: Callable[[bytes], bool],
    ) -> None:
        self.inode: Inode | None = None
        self._ino = ino
        self._lost = lost
        self._record: SalvagedItem | None = None  # the INODE item
        self._newest: float = inf  # the least depth of an item
        self._covered = 0  # the offset up to which certain extents follow each other
        self._entries = self._readable = 0  # counts of directory entries and of readable extents
        self._lacks_data = self._lacks_certain_data = False
        self._has_target = self._has_uncertain_entry = self._has_acl = False
        for item in own:
            self._add(item, has_chunk)

    def _add(self, item: SalvagedItem, has_chunk: Callable[[bytes], bool]) -> None:
        kind = item.key[8]
        value = item.value
        self._newest = min(self._newest, item.depth)
        if kind == items.INODE:
            self._record = item
            self.inode = None if value is None else Inode.decode(value)
        elif value is None:
            return
        elif is_acl(item.key):
            self._has_acl = True
        elif kind == items.SYMLINK:
            self._has_target = True
        elif kind == items.ENTRY:
            self._entries += len(items.decode_entries(value))
            self._has_uncertain_entry |= not item.certain
        elif kind == items.EXTENT:
            readable = (chunk := chunk_of(value)) is None or has_chunk(chunk[0])
            self._readable += readable
            self._lacks_data |= not readable
            self._lacks_certain_data |= item.certain and not readable
            if item.certain and items.suffix_u64(item.key) == self._covered:
                self._covered += items.decode_extent(value)[0]

    @property
    def has_all_certain_data(self) -> bool:
        """Whether certain extents cover the file, so that any uncertain one was deleted."""
        certain = self._record is not None and self._record.certain
        return certain and self.inode is not None and self._covered == self.inode.size

    @property
    def has_all_extents(self) -> bool:
        """Whether the file's size and the places of its data are those of the newest backup."""
        certain = self._record is not None and self._record.certain
        return certain and not self._lost.has_group(self._ino, items.EXTENT)

    @property
    def has_proven_permissions(self) -> bool:
        """Whether its owner, mode and ACLs are those of the newest backup."""
        return self._record is not None and self._record.certain and not self._may_lack_attributes()

    def last_permissions(self) -> LastPermissions | None:
        """None for a symbolic link, and for an inode without a record."""
        if (inode := self.inode) is None or inode.kind == LNK:
            return None
        # Without its ACL, the mode could admit users whom the ACL has kept out.
        needs_acl = self._has_acl or self._may_lack_attributes()
        return LastPermissions(inode.uid, inode.gid, inode.mode & (0o7700 if needs_acl else 0o7777))

    def _may_lack_attributes(self) -> bool:
        has_some = self._has_acl or (self.inode is not None and bool(self.inode.flags & XATTRS))
        return has_some and self._lost.has_group(self._ino, items.XATTR)

    def verdict(self) -> Verdict | None:
        """None if the inode is intact. Whether it has a name is for the caller to say."""
        record = self._record
        inode = self.inode
        if record is None:  # The INODE item is lost.
            if self._entries:
                return Verdict.RESTRICTED
            return Verdict.DAMAGED if self._readable else Verdict.MISSING
        if inode is None:  # The newest known change deleted the INODE item.
            return Verdict.DELETED
        if inode.kind == LNK and not self._has_target:
            return Verdict.MISSING
        if inode.kind == REG and not self._has_whole_data():
            return Verdict.DAMAGED if self._readable else Verdict.MISSING
        if self._may_lack_attributes() and not self._is_older_version():
            return Verdict.RESTRICTED
        has_all_entries = self._entries == inode.size and not self._has_uncertain_entry
        entries_in_gap = inode.kind == DIR and self._lost.has_group(self._ino, items.ENTRY)
        if entries_in_gap and not (has_all_entries and record.certain):
            return Verdict.INCOMPLETE
        return None if record.certain else Verdict.OUTDATED

    def _has_whole_data(self) -> bool:
        if self.has_all_certain_data:
            return not self._lacks_certain_data
        if self._lacks_data:
            return False
        return self._is_older_version() or self.has_all_extents

    def _is_older_version(self) -> bool:
        """Whether the items form one consistent version of the inode, though maybe not the newest.

        That holds if each lost range that touches the inode is newer than all its items, and covers
        all its keys. No backup's changes to the inode have then been applied only in part.
        """
        low = items.inode_key(self._ino)
        high = self._ino.to_bytes(8) + b"\xff"
        gaps = self._lost.overlapping(low, high)
        return all(g.depth < self._newest and g.low <= low and high <= g.high for g in gaps)
