"""The consistency check of a volume, which depends only on its items.

It reads every item once and compares redundant information: names with inodes, link counts and
usage with a recount, and extents with sizes. It covers the invariants V1 (every directory has one
parent and reaches the root) and V2 (counts equal a recount). The caller checks V3 (the tree) and C1
(chunk replicas), which need more than the items.

The items of an inode are adjacent, so most checks need only a few counters. Names are stored with
their directory, so they are sorted by inode in scratch space and compared in a second step.

A *bucket* is an ENTRY or BACKLINK item, which holds the names with one hash. A *link* is
(directory, name). A file's *primary* name is in the directory that its inode records as the parent,
and each further hard link has a *backlink*. An *orphan* has no name, but may still be open. The
volume's settings and the orphan marks are items of `ADMIN_INO`, which is no file.
"""

import sys
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter
from typing import Final, Literal

from dfs.base.ids import ROOT_INO
from dfs.errors import Corrupt
from dfs.system.scratch import Scratch, ScratchMap, ScratchSet, ScratchSorter
from dfs.volume import items
from dfs.volume.directory_quotas import decode_quotas
from dfs.volume.effects import TYPE_BYTE
from dfs.volume.fsck.inode_names import InodeNames, Link, path_by_links
from dfs.volume.items import BACKLINK, DIR, ENTRY, EXTENT, IN_CHUNK, INODE, ORPHAN, REG

LOST_FOUND = b"lost+found"

Range = tuple[int, int, int]  # inode, offset, length

# A *fact* is what one item says about an inode. The facts of an inode sort in this order:
#   (inode, INODE, kind, nlink, parent)
#   (inode, ENTRY, parent, name, kind, kind of parent)
#   (inode, BACKLINK, parent, name)
#   (inode, ORPHAN)
_InodeFact = tuple[int, Literal[0], int, int, int]
_EntryFact = tuple[int, Literal[1], int, bytes, int, int]
_Fact = _InodeFact | _EntryFact | tuple[int, Literal[4], int, bytes] | tuple[int, Literal[16]]
_TYPE: Final = 1  # the position in every fact
_INODE_KIND: Final = 2
_INODE_NLINK: Final = 3
_PARENT: Final = 2  # of an ENTRY or BACKLINK, like the name
_NAME: Final = 3
_ENTRY_KIND: Final = 4
_ENTRY_PARENT_KIND: Final = 5


@dataclass(slots=True)
class Findings:
    """The result of a check: counts, chunk references, and a message for each problem."""

    inodes: int = 0
    directories: int = 0
    file_bytes: int = 0
    items: int = 0
    chunks: dict[bytes, int] = field(default_factory=dict)  # chunk id -> plain length
    problems: list[tuple[str, str]] = field(default_factory=list)  # (invariant, text)
    # The file ranges that use each chunk, and the ranges that cannot be repaired.
    references: dict[bytes, list[Range]] = field(default_factory=dict)
    damaged: list[tuple[Range, str]] = field(default_factory=list)
    links: dict[int, set[tuple[int, bytes]]] = field(default_factory=dict)
    redundancy: int = 0  # the volume's setting
    unlisted: int = 0  # problems beyond the checker's limit

    def problem(self, invariant: str, text: str) -> None:
        """Note a problem."""
        self.problems.append((invariant, text))

    def path(self, ino: int) -> str:
        """A path of the inode, or "inode N" if it has none."""
        return path_by_links(ino, lambda at: min(self.links.get(at, ()), default=None))


def check(content: Iterable[tuple[bytes, bytes]], salt: bytes) -> Findings:
    """Check the items of a small volume, given in key order; `salt` is its name-hash salt."""
    with Scratch() as scratch:
        checker = VolumeChecker(salt, scratch)
        checker.read(content)
        for _ in checker.finish():
            pass
        found = checker.found
        for chunk_id, ino, offset, length, chunk_length in checker.uses:
            found.chunks[chunk_id] = chunk_length
            found.references.setdefault(chunk_id, []).append((ino, offset, length))
        found.links = {ino: set(links) for ino, links in checker.links() if links}
        return found


def inode_fields(value: bytes) -> tuple[int, ...]:
    """Parse an INODE value strictly; raises `Corrupt`."""
    fields = items.decode(value, items.INODE_FIELDS)
    if {*map(type, fields)} != {int} or fields[items.F_KIND] not in items.KINDS:
        raise Corrupt("an inode of unknown type")
    return fields


class VolumeChecker:
    """A check in bounded memory: `read` all items in key order, and then exhaust `finish`.

    `found` gets the counts and up to `limit` problems, but no chunks and links. Methods that return
    an iterator of None work in small steps, between which the caller can do something else.
    """

    def __init__(self, salt: bytes, scratch: Scratch, limit: int = sys.maxsize) -> None:
        self.salt = salt
        self.found = Findings()
        # Chunk ID, inode, offset, length, and the length of the chunk.
        self.uses = ScratchSorter[tuple[bytes, int, int, int, int]](scratch)
        self._scratch = scratch
        self._limit = limit
        self._facts = ScratchSorter[_Fact](scratch)
        self._parents = ScratchMap[int, int](scratch)  # as directories record them
        self._orphans = ScratchSet[int](scratch)
        self._usage: tuple[int, int] | None = None
        # What a repair must look at: inodes, and names that it may want to create.
        self._suspects = ScratchSet[int](scratch)
        self._misplaced: set[Link] = set()
        self._lost_found: set[int] = set()
        self._inode: tuple[int, ...]  # the fields of the inode that is being read, if it exists
        self._begin(items.ADMIN_INO)

    def _problem(self, ino: int, invariant: str, text: str) -> None:
        self._suspects.add(ino)
        if len(self.found.problems) < self._limit:
            self.found.problem(invariant, text)
        else:
            self.found.unlisted += 1

    # ------------------------------------------------------------------ the items of one inode

    def read(self, content: Iterable[tuple[bytes, bytes]]) -> None:
        """Check the next items."""
        for key, value in content:
            self.found.items += 1
            try:
                ino, kind, suffix = items.split_key(key)
                if ino != self._ino:
                    self._end()
                    self._begin(ino)
                if ino == items.ADMIN_INO:
                    self._read_setting(key, kind, value)
                elif kind == INODE:
                    self._inode = inode_fields(value)
                elif kind == ENTRY:
                    self._read_entries(ino, items.suffix_u64(key), value)
                elif kind == EXTENT:
                    self._read_extent(ino, items.suffix_u64(key), value)
                else:
                    self._read_other(key, kind, suffix, value)
            except (Corrupt, TypeError, ValueError) as e:
                self._problem(self._ino, "format", f"item {key.hex()}: {e}")
                if len(key) > items.GROUP_SIZE and key[TYPE_BYTE] == EXTENT:
                    where = self._ino, items.suffix_u64(key), 1
                    self.found.damaged.append((where, "what is stored there cannot be read"))

    def _begin(self, ino: int) -> None:
        self._ino = ino
        self._inode = ()
        self._entries = self._subdirs = 0
        self._extent_end = -1  # the highest end of its extents so far; -1 if it has none
        # Whether it has backlinks or extended attributes, and whether it has a symlink target.
        self._attached = self._has_target = False

    def _read_setting(self, key: bytes, kind: int, value: bytes) -> None:
        if kind == ORPHAN:
            ino = items.suffix_u64(key)
            self._orphans.add(ino)
            self._suspects.add(ino)
            self._facts.add((ino, ORPHAN))
        elif kind == items.USAGE:
            self._usage = items.decode_usage(value)
        elif kind == items.QUOTA:
            items.decode_quota(value)
        elif kind == items.DIRECTORY_QUOTAS:
            decode_quotas(value)
        elif kind == items.COPIES:
            self.found.redundancy = items.decode_copies(value)
        elif kind == items.SECRET:
            items.decode_secret(value)
        else:
            self._problem(items.ADMIN_INO, "format", f"unknown administrative item {key.hex()}")

    def _read_other(self, key: bytes, kind: int, suffix: bytes, value: bytes) -> None:
        ino = self._ino
        if kind == BACKLINK:
            parent = int.from_bytes(suffix[:8])
            bucket = int.from_bytes(suffix[8:16])
            names = items.decode_backlinks(value)
            self._attached = True
            if len(names) != 1:
                self._suspects.add(ino)
            if {items.name_hash(self.salt, name) for name in names} - {bucket}:
                self._problem(ino, "V2", f"inode {ino} has a backlink in a wrong bucket")
            for name in names:
                self._facts.add((ino, BACKLINK, parent, name))
        elif kind == items.SYMLINK:
            items.decode_symlink(value)
            self._has_target = True
        elif kind == items.XATTR:
            items.decode_xattr(value)
            self._attached |= not key.startswith(items.SITE_KEYS)
        else:
            self._problem(ino, "format", f"item {key.hex()} has unknown type {kind}")

    def _read_entries(self, parent: int, bucket: int, value: bytes) -> None:
        records = items.decode_entries(value)
        parent_kind = self._inode[items.F_KIND] if self._inode else 0  # 0: its inode is missing
        # A repair rewrites whole buckets, and recreates a directory only if it sees an entry.
        # It drops the entries of an inode that is no directory.
        suspect = (
            len(records) != 1 or not (parent_kind or self._entries) or parent_kind not in (0, DIR)
        )
        for name, ino, kind in records:
            if type(ino) is not int or type(kind) is not int or ino < 0:
                raise Corrupt("a malformed directory entry")
            if items.name_hash(self.salt, name) != bucket:
                self._problem(
                    ino, "V1", f"name {name!r} of directory {parent} is in a wrong bucket"
                )
                self._misplaced.add((parent, name))
            # A repair appends "_" to lost+found while a file has that name. The names that it
            # creates in that directory begin with "#".
            if parent == ROOT_INO and name.rstrip(b"_") == LOST_FOUND:
                self._lost_found.add(ino)
            if suspect or (parent in self._lost_found and name.startswith(b"#")):
                self._suspects.update((ino, parent))
            self._facts.add((ino, ENTRY, parent, name, kind, parent_kind))
            self._entries += 1
            self._subdirs += kind == DIR
        if not records:
            self._problem(parent, "V1", f"directory {parent} has an empty bucket {bucket:x}")
        elif suspect and len({name for name, _, _ in records}) != len(records):
            self._problem(parent, "V1", f"directory {parent} has a name twice in bucket {bucket:x}")

    def _read_extent(self, ino: int, offset: int, value: bytes) -> None:
        extent = items.decode_extent(value)
        damaged = self.found.damaged
        length = extent[0]
        if offset < self._extent_end:
            self._problem(ino, "V2", f"inode {ino} has overlapping extents at offset {offset}")
            where = ino, offset, min(self._extent_end - offset, length)
            damaged.append((where, "two versions of these bytes are stored"))
        self._extent_end = max(offset + length, self._extent_end)
        if extent[IN_CHUNK] == 1:
            _, _, chunk_id, chunk_offset, chunk_length = extent
            if type(chunk_id) is not bytes:
                raise Corrupt("a malformed chunk ID")
            if chunk_offset + length > chunk_length:
                self._problem(ino, "C1", f"inode {ino} at {offset} reads past the end of its chunk")
                where = ino, offset, length
                damaged.append((where, "an extent extends past the end of its chunk"))
            self.uses.add((chunk_id, ino, offset, length, chunk_length))

    def _end(self) -> None:
        ino = self._ino
        inode = self._inode
        found = self.found
        if not inode:
            for present, what in (
                (self._extent_end >= 0, "extents"),
                (self._attached, "attributes or backlinks"),
                (self._has_target, "link target"),
            ):
                if present:
                    self._problem(ino, "V2", f"{what} of inode {ino}, which does not exist")
            return
        kind = inode[items.F_KIND]
        size = inode[items.F_SIZE]
        nlink = inode[items.F_NLINK]
        found.inodes += 1
        self._facts.add((ino, INODE, kind, nlink, inode[items.F_PARENT]))
        if kind == REG:
            found.file_bytes += size
            if max(self._extent_end, 0) > size:
                self._problem(ino, "V2", f"inode {ino} has extents past its size {size}")
        elif kind == DIR:
            found.directories += 1
            self._parents[ino] = max(inode[items.F_PARENT], 0)
            want = 2 + self._subdirs  # its name, its ".", and the ".." of each subdirectory
            if nlink != want and ino not in self._orphans:
                self._problem(
                    ino, "V2", f"directory {ino} has nlink {nlink}, a recount says {want}"
                )
            want = self._entries
            if size != want:
                self._problem(ino, "V2", f"directory {ino} has size {size}, a recount says {want}")
        elif kind == items.LNK and not self._has_target:
            self._problem(ino, "V2", f"symbolic link {ino} has no target")
            found.damaged.append(((ino, 0, size), "the target of the link is gone"))

    # ------------------------------------------------------------------ across inodes

    def finish(self) -> Iterator[None]:
        """Compare the names with the inodes, and check the directory tree and the usage."""
        self._end()
        for ino, group in groupby(self._facts, itemgetter(0)):
            facts = list(group)
            if len(facts) != 2 or not _is_plain(*facts):
                self._check_inode(ino, facts)
            yield
        yield from self._check_directories()
        usage = self._usage
        found = self.found
        if usage is None:
            self._problem(items.ADMIN_INO, "V2", "the usage record is missing")
        elif usage != (found.file_bytes, found.inodes):
            size, inodes = usage
            self._problem(
                items.ADMIN_INO,
                "V2",
                f"usage says {size} bytes in {inodes} inodes, a recount says"
                f" {found.file_bytes} in {found.inodes}",
            )

    def _check_inode(self, ino: int, facts: list[_Fact]) -> None:
        first = facts[0]
        inode = first if first[_TYPE] == INODE else None
        orphan = facts[-1][_TYPE] == ORPHAN
        links = {(fact[_PARENT], fact[_NAME]) for fact in facts if fact[_TYPE] == ENTRY}
        if links and inode:
            self._check_names(inode, facts, links)
        elif links:
            parent, name = min(links)
            text = f"name {name!r} of directory {parent} leads to no inode ({ino})"
            self._problem(ino, "V1", text)
        elif inode and not orphan and ino != ROOT_INO:
            self._problem(ino, "V2", f"inode {ino} has no name and is not marked as an orphan")
        if orphan and links:
            self._problem(ino, "V2", f"inode {ino} is marked as an orphan but has a name")
        elif orphan and not inode:
            self._problem(ino, "V2", f"inode {ino} is marked as an orphan but does not exist")
        elif orphan and inode and inode[_INODE_NLINK]:
            nlink = inode[_INODE_NLINK]
            self._problem(ino, "V2", f"orphan {ino} has nlink {nlink} but no names")

    def _check_names(self, inode: _InodeFact, facts: list[_Fact], links: set[Link]) -> None:
        ino, _, kind, nlink, recorded_parent = inode
        entries = dict.fromkeys(fact for fact in facts if fact[_TYPE] == ENTRY)
        for _, _, parent, name, entry_kind, parent_kind in entries:
            if entry_kind != kind:
                text = f"name {name!r} of directory {parent} records the wrong file type"
                self._problem(ino, "V1", text)
            if parent_kind != DIR:
                text = f"name {name!r} is in inode {parent}, which is not a directory"
                self._problem(parent, "V1", text)
        if kind == DIR:
            if len(links) != 1:
                self._problem(ino, "V1", f"directory {ino} has {len(links)} names")
            if recorded_parent not in {parent for parent, _ in links}:
                self._problem(
                    ino, "V1", f"directory {ino} records the wrong parent {recorded_parent}"
                )
            return
        if nlink != len(links):
            self._problem(ino, "V2", f"inode {ino} has nlink {nlink} but {len(links)} names")
        backlinks = {(fact[_PARENT], fact[_NAME]) for fact in facts if fact[_TYPE] == BACKLINK}
        primary = links - backlinks
        if not backlinks <= links:
            self._problem(ino, "V2", f"inode {ino} has a backlink to a name that is gone")
        if [parent for parent, _ in primary] != [recorded_parent]:
            self._problem(ino, "V2", f"inode {ino} has {len(primary)} primary names")

    def _check_directories(self) -> Iterator[None]:
        if ROOT_INO not in self._parents:
            self._problem(ROOT_INO, "V1", "the root directory is missing")
        rooted = ScratchMap[int, bool](self._scratch)  # of directories that have subdirectories
        rooted[ROOT_INO] = True
        for ino, parent in self._parents.items():
            path: set[int] = set()
            at: int | None = ino if ino == ROOT_INO else parent
            reaches = None  # It stays None if the walk ends in a cycle or at a missing parent.
            while at is not None and at not in path:
                reaches = rooted.get(at)
                if reaches is not None:
                    break
                path.add(at)
                at = self._parents.get(at)
            for above in path:
                rooted[above] = bool(reaches)
            if not reaches and ino not in self._orphans:
                self._problem(ino, "V1", f"directory {ino} does not reach the root")
            yield

    # ------------------------------------------------------------------ after the check

    def links(self) -> Iterator[tuple[int, list[Link]]]:
        """Yield each inode with its names, both in order."""
        for ino, facts in groupby(self._facts, itemgetter(0)):
            yield ino, [(fact[_PARENT], fact[_NAME]) for fact in facts if fact[_TYPE] == ENTRY]

    def name(self, inodes: Container[int], names: InodeNames) -> Iterator[None]:
        """Add what the paths of these inodes need to `names`."""
        for ino, group in groupby(self._facts, itemgetter(0)):
            first, *others = group
            link = next((fact for fact in (first, *others) if fact[_TYPE] == ENTRY), None)
            is_regular_file = first[_TYPE] == INODE and first[_INODE_KIND] == REG
            if link and (ino in inodes or link[_ENTRY_KIND] == DIR or not is_regular_file):
                names[ino] = (link[_PARENT], link[_NAME])
            yield

    def involved(self, inodes: set[int]) -> Iterator[None]:
        """Add the inodes that a repair may change to `inodes`, and all directories above them."""
        suspects = {items.ADMIN_INO, ROOT_INO, *self._suspects, *self._lost_found}
        inodes |= suspects
        for ino, links in self.links():
            if ino in suspects or not self._misplaced.isdisjoint(links):
                inodes.add(ino)
                for parent, _ in links:
                    while parent not in inodes:  # It is no suspect, so its record is right.
                        inodes.add(parent)
                        parent = self._parents.get(parent) or ROOT_INO
            yield


def _is_plain(inode: _Fact, entry: _Fact) -> bool:
    """Whether two facts are a sound inode and its only name, which is the common case."""
    if entry[_TYPE] != ENTRY or entry[_ENTRY_PARENT_KIND] != DIR:
        return False
    nlink = 1
    return inode[_TYPE:] == (INODE, entry[_ENTRY_KIND], nlink, entry[_PARENT])
