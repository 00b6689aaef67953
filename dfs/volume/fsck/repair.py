"""Plans the repair of a damaged volume, as a pure function of its items.

`plan` returns the effects that make the volume consistent, and a message for each repair. It leaves
consistent items alone, and applies these rules in order:

1. An undecodable item is dropped. An undecodable extent is left for an operator to decide.
2. A missing inode is recreated from its entries, extents or link target. Its permissions are lost,
   so only root can access it.
3. A name is dropped if it is a duplicate, leads to no inode, or is not in a directory.
4. A directory with several names keeps the one in its recorded parent, or else the first.
5. An unreachable inode gets a name in `lost+found`. An orphan or a file without links is deleted
   instead, so no other client may have a file open for writing during a repair.
6. Link counts, parents, backlinks, directory sizes and the usage are recomputed. A file is extended
   to cover its last extent.

The repair never guesses. Overlapping extents and lost link targets remain, and
`dfs.volume.fsck.check` still reports them.

`ExcerptRepair` makes the same plan from only the inodes that a check has singled out, so its memory
grows with the damage and not with the volume.

`dfs.volume.fsck.check` defines buckets, links, primary names and orphans. Messages name the
invariant that was violated: V1 for the directory tree, V2 for counts, or "format".
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from dfs.base.ids import ROOT_INO
from dfs.errors import Corrupt
from dfs.volume import items
from dfs.volume.directory_quotas import decode_quotas
from dfs.volume.effects import DELETE, DELETE_RANGE, KEY, OP, PUT, TYPE_BYTE, Effect
from dfs.volume.fsck.check import LOST_FOUND, VolumeChecker, inode_fields
from dfs.volume.fsck.inode_names import Link, path_by_links
from dfs.volume.items import DIR, LNK, REG, EntryRecord, Inode

MODES = {DIR: 0o700, REG: 0o600, LNK: 0o777}
XATTRS = 1  # INODE.flags: it has extended attributes, so they are removed with it
# Positions in a `Link`.
_DIRECTORY: Final = 0
_NAME: Final = 1


@dataclass(slots=True)
class RepairPlan:
    """The repair's effects, creations first, and an (invariant, message) pair for each repair."""

    effects: list[Effect] = field(default_factory=list)
    done: list[tuple[str, str]] = field(default_factory=list)

    @property
    def changes_files(self) -> bool:
        """Whether it drops items or changes the directory tree, instead of correcting counts."""
        return any(invariant != "V2" for invariant, _ in self.done)


def plan(
    content: Iterable[tuple[bytes, bytes]], salt: bytes, now: int, mint: Callable[[], int]
) -> RepairPlan:
    """Plan the repair of the items of a volume, given in key order.

    `salt` hashes names, `now` (ns) dates new inodes, and `mint` allocates inode numbers.
    """
    repair = _Repair(salt, now, mint)
    for key, value in content:
        repair.read(key, value)
    return repair.plan()


class _Repair:
    """The state of a volume during a repair; see `plan`."""

    def __init__(self, salt: bytes, now: int, mint: Callable[[], int]) -> None:
        self.salt = salt
        self.now = now
        self.mint = mint
        self.done: list[tuple[str, str, int]] = []  # (invariant, text, inode that it is about)
        self.before: dict[bytes, bytes] = {}  # items that may be changed, as they are stored
        self.inodes: dict[int, Inode] = {}
        self.names: dict[int, dict[bytes, EntryRecord]] = {}  # directory -> name -> record
        self.links: dict[int, list[Link]] = {}  # inode -> its (directory, name) pairs
        self.extra: dict[int, list[Link]] = {}  # further names, as backlinks say
        self.orphans: dict[int, None] = {}
        self.end: dict[int, int] = {}  # where extents of an inode end
        self.targets: dict[int, int] = {}  # inode -> length of the link's target
        self.attached: dict[int, list[bytes]] = {}  # keys that go when their inode goes
        self.counted: tuple[int, int] | None = None  # what the usage says
        self.usage = b""  # the recounted USAGE value
        self.lost_found = 0  # its inode; 0 until a repair needs it
        self.made: dict[int, None] = {}  # new inodes, whose counts are set without a message
        # The sound parts of the volume that were not loaded. Entries are counted by directory.
        self.other_bytes = self.other_inodes = 0
        self.other_entries: Counter[int] = Counter()
        self.other_subdirs: Counter[int] = Counter()

    def plan(self) -> RepairPlan:
        """Apply the rules to the items that were read."""
        self.revive()
        self.check_names()
        self.check_directories()
        self.check_files()
        self.count()
        return RepairPlan(
            self.difference(), [(kind, self.show(text, ino)) for kind, text, ino in self.done]
        )

    def note(self, invariant: str, text: str, ino: int = 0) -> None:
        """Record the message for a repair; `ino` is 0 if it concerns the whole volume."""
        self.done.append((invariant, text, ino))

    # ------------------------------------------------------------------------------- reading

    def read(self, key: bytes, value: bytes) -> None:
        """Load one item. An undecodable item is dropped, unless it is an extent."""
        try:
            ino, kind, suffix = items.split_key(key)
        except Corrupt:
            return  # nothing that could be asked for
        try:
            self._read(key, ino, kind, suffix, value)
        except (Corrupt, TypeError, ValueError) as e:
            if kind == items.EXTENT:
                self.attached.setdefault(ino, []).append(key)
                self.end[ino] = max(items.suffix_u64(key), self.end.get(ino, 0))
                return
            self.before[key] = value
            self.note("format", f"dropped an unreadable item, key {key.hex()}: {e}", ino)

    def _read(self, key: bytes, ino: int, kind: int, suffix: bytes, value: bytes) -> None:
        if ino == items.ADMIN_INO:
            if kind == items.ORPHAN:
                self.orphans[items.suffix_u64(key)] = None
            elif kind == items.QUOTA:
                items.decode_quota(value)
                return
            elif kind == items.DIRECTORY_QUOTAS:
                decode_quotas(value)
                return
            elif kind == items.COPIES:
                items.decode_copies(value)
                return
            elif kind == items.SECRET:
                items.decode_secret(value)
                return
            elif kind == items.USAGE:
                self.counted = items.decode_usage(value)
            else:
                return  # of a newer version, perhaps
            self.before[key] = value
        elif kind == items.INODE:
            self.inodes[ino] = Inode(*inode_fields(value)[1:])
            self.before[key] = value
        elif kind == items.ENTRY:
            records = items.decode_entries(value)
            names = self.names.setdefault(ino, {})
            bucket = items.suffix_u64(key)
            for name, child, child_kind in records:
                if items.name_hash(self.salt, name) != bucket:
                    self.note("V1", f"moved the name {name!r} to the correct bucket", ino)
                if name in names:
                    self.note("V1", f"dropped the duplicate name {name!r}", ino)
                else:
                    names[name] = (name, child, child_kind)
            if not records:
                self.note("V1", "dropped a bucket without names", ino)
            self.before[key] = value
        elif kind == items.BACKLINK:
            parent = int.from_bytes(suffix[:8], "big")
            further = [(parent, name) for name in items.decode_backlinks(value)]
            bucket = int.from_bytes(suffix[8:16], "big")
            if any(items.name_hash(self.salt, name) != bucket for _, name in further):
                self.note("V2", "moved a backlink to the correct bucket", ino)
            self.extra.setdefault(ino, []).extend(further)
            self.before[key] = value
        elif kind == items.SYMLINK:
            self.targets[ino] = len(items.decode_symlink(value))
            self.attached.setdefault(ino, []).append(key)
        elif kind == items.EXTENT:
            end = items.suffix_u64(key) + items.decode_extent(value)[0]
            self.end[ino] = max(end, self.end.get(ino, 0))
            self.attached.setdefault(ino, []).append(key)
        elif kind == items.XATTR and not key.startswith(items.SITE_KEYS):
            items.decode_xattr(value)
            self.attached.setdefault(ino, []).append(key)

    # ------------------------------------------------------------------------------- inodes

    def revive(self) -> None:
        """Recreate the missing inodes of which other items remain."""
        root = self.inodes.get(ROOT_INO)
        if root is None or root.kind != DIR:
            self._make(ROOT_INO, DIR)
        for ino in sorted({*self.names, *self.end, *self.targets} - self.inodes.keys()):
            if self.names.get(ino):
                self._make(ino, DIR)
            elif ino in self.end:
                self._make(ino, REG, self.end[ino])
            elif ino in self.targets:
                self._make(ino, LNK, self.targets[ino])

    def _make(self, ino: int, kind: int, size: int = 0) -> None:
        now = self.now
        has_xattrs = any(key[TYPE_BYTE] == items.XATTR for key in self.attached.get(ino, ()))
        flags = XATTRS if has_xattrs else 0
        self.inodes[ino] = Inode(
            kind, MODES[kind], size=size, nlink=2 if kind == DIR else 1, atime=now, mtime=now,
            ctime=now, btime=now, parent=ROOT_INO, flags=flags, dataver=int(kind == REG),
        )  # fmt: skip
        self.made[ino] = None
        what = {DIR: "directory", REG: "file", LNK: "symbolic link"}[kind]
        self.note("V1", f"recreated the inode of a {what}, accessible only to root", ino)

    def _remove(self, ino: int) -> None:
        """Drop an inode. Its other items are deleted when the final difference is computed."""
        del self.inodes[ino]
        self.orphans.pop(ino, None)

    # ------------------------------------------------------------------------------- names

    def check_names(self) -> None:
        """Drop names without an inode or a directory, and record the remaining links."""
        for parent in sorted(self.names):
            holder = self.inodes.get(parent)
            records = self.names[parent]
            if holder is None or holder.kind != DIR:
                for name in records:
                    self.note("V1", f"dropped the name {name!r}: this is not a directory", parent)
                del self.names[parent]
                continue
            for name, (_, ino, kind) in list(records.items()):
                inode = self.inodes.get(ino)
                if inode is None or ino == ROOT_INO:
                    what = "no inode" if inode is None else "the root"
                    self.note("V1", f"dropped the name {name!r}, which led to {what}", parent)
                    del records[name]
                    continue
                if inode.kind != kind:
                    self.note("V1", f"corrected the file type of the name {name!r}", parent)
                    records[name] = (name, ino, inode.kind)
                self.links.setdefault(ino, []).append((parent, name))
        for ino in self.made:
            if links := self.links.get(ino):
                self.inodes[ino].parent = links[0][_DIRECTORY]
                self.inodes[ino].nlink = len(links)
                self.extra[ino] = links[1:]
        for ino in sorted(self.attached.keys() | self.extra.keys()):
            if ino not in self.inodes:
                self.note("V2", "dropped what was left of an inode that is gone", ino)

    def _unlink(self, ino: int, link: Link) -> None:
        parent, name = link
        del self.names[parent][name]
        self.links[ino].remove(link)

    def _attach(self, ino: int, why: str) -> None:
        """Give an inode a name in lost+found."""
        holder = self.lost_found or self._find_lost_found()
        names = self.names.setdefault(holder, {})
        name = base = b"#%x" % ino
        again = 0
        while name in names:
            again += 1
            name = b"%s-%d" % (base, again)
        names[name] = (name, ino, self.inodes[ino].kind)
        self.links[ino] = [(holder, name)]
        self.inodes[ino].parent = holder
        self.extra.pop(ino, None)
        self.note("V1", f"{why}: named it {name.decode()} in {LOST_FOUND.decode()}", ino)

    def _find_lost_found(self) -> int:
        names = self.names.setdefault(ROOT_INO, {})
        name = LOST_FOUND
        while name in names:
            _, existing, kind = names[name]
            if kind == DIR:
                self.lost_found = existing
                return self.lost_found
            name += b"_"
        ino = self.lost_found = self.mint()
        self.made[ino] = None
        now = self.now
        self.inodes[ino] = Inode(
            DIR, 0o700, nlink=2, atime=now, mtime=now, ctime=now, btime=now, parent=ROOT_INO
        )
        names[name] = (name, ino, DIR)
        self.links[ino] = [(ROOT_INO, name)]
        return ino

    # ------------------------------------------------------------------------------- directories

    def check_directories(self) -> None:
        """Give each directory one name, a path from the root, and the correct parent."""
        directories = sorted(ino for ino, inode in self.inodes.items() if inode.kind == DIR)
        for ino in directories:
            if ino in self.orphans:
                del self.orphans[ino]
                self.note("V2", "dropped the orphan mark from a directory", ino)
            links = self.links.get(ino, [])
            if len(links) > 1:
                in_parent = [link for link in links if link[_DIRECTORY] == self.inodes[ino].parent]
                kept = in_parent[0] if in_parent else links[0]
                for link in [other for other in links if other != kept]:
                    self.note("V1", f"dropped its extra name {link[_NAME]!r}", ino)
                    self._unlink(ino, link)
        reached = self._reach({ROOT_INO}, [ROOT_INO])
        for ino in directories:
            if ino not in reached and not self.links.get(ino):
                self._attach(ino, "a directory without a name")
                self._reach(reached, [ino])
        for ino in directories:
            if ino not in reached:  # in a loop of directories, or below one: cut that
                first = self._loop(ino)
                self._unlink(first, self.links[first][0])
                self._attach(first, "a directory that was its own ancestor")
                self._reach(reached, [first])
        for ino, inode in self.inodes.items():
            if inode.kind == DIR:
                above = ROOT_INO if ino == ROOT_INO else self.links[ino][0][_DIRECTORY]
                if inode.parent != above:
                    self.note("V1", f"corrected its parent, {inode.parent} to {above}", ino)
                    inode.parent = above

    def _reach(self, reached: set[int], todo: list[int]) -> set[int]:
        """Mark directories and their descendants as reachable."""
        reached.update(todo)
        while todo:
            for _, ino, kind in self.names.get(todo.pop(), {}).values():
                if kind == DIR and ino not in reached:
                    reached.add(ino)
                    todo.append(ino)
        return reached

    def _loop(self, ino: int) -> int:
        """Return the smallest inode number in the cycle among a directory's ancestors."""
        seen: dict[int, None] = {}
        while ino not in seen:
            seen[ino] = None
            ino = self.links[ino][0][_DIRECTORY]
        path = list(seen)
        return min(path[path.index(ino) :])

    # ------------------------------------------------------------------------------- files

    def check_files(self) -> None:
        """Repair the names, orphan markers and backlinks of all inodes but directories."""
        for ino in sorted(self.inodes):
            inode = self.inodes[ino]
            if inode.kind == DIR:
                continue
            links = self.links.get(ino)
            if not links:
                if ino in self.orphans or inode.nlink == 0:
                    self._remove(ino)
                    self.note("V2", "finished the removal of a deleted file", ino)
                    continue
                self._attach(ino, "a file without a name")
                links = self.links[ino]
            elif self.orphans.pop(ino, 0) is None:  # It was marked, since all values are None.
                self.note("V2", "dropped the orphan mark from a file with a name", ino)
            if inode.nlink != len(links):
                self.note("V2", f"corrected nlink {inode.nlink} to {len(links)}", ino)
                inode.nlink = len(links)
            self._choose_primary(ino, inode, links)
            if self.end.get(ino, 0) > inode.size and inode.kind == REG:
                end = self.end[ino]
                self.note(
                    "V2", f"extended it from {inode.size} to {end} bytes to cover its data", ino
                )
                inode.size = end
        for ino in sorted(self.orphans.keys() - self.inodes.keys()):
            del self.orphans[ino]
            self.note("V2", "dropped the orphan mark of an inode that is gone", ino)

    def _choose_primary(self, ino: int, inode: Inode, links: list[Link]) -> None:
        """Choose the primary name, preferably in the inode's parent. The rest become backlinks."""
        extra = self.extra.get(ino, [])
        primary = [link for link in links if link not in extra]
        if (
            len(primary) == 1
            and primary[0][_DIRECTORY] == inode.parent
            and len(extra) == len(links) - 1
            and all(link in links for link in extra)
        ):
            return
        in_parent = [link for link in primary or links if link[_DIRECTORY] == inode.parent]
        chosen = (in_parent or primary or links)[0]
        self.extra[ino] = [link for link in links if link != chosen]
        self.note("V2", f"recorded {chosen[_NAME]!r} as its first name", ino)
        inode.parent = chosen[_DIRECTORY]

    # ------------------------------------------------------------------------------- counting

    def count(self) -> None:
        """Recompute the link counts and sizes of directories, and the volume's usage."""
        total = self.other_bytes
        inodes = self.other_inodes + len(self.inodes)
        for ino in sorted(self.inodes):
            inode = self.inodes[ino]
            if inode.kind == REG:
                total += inode.size
            if inode.kind != DIR:
                continue
            records = self.names.get(ino, {}).values()
            nlink = 2 + self.other_subdirs[ino] + sum(kind == DIR for _, _, kind in records)
            size = self.other_entries[ino] + len(records)
            for what, old, new in (
                ("nlink", inode.nlink, nlink),
                ("its number of entries,", inode.size, size),
            ):
                if old != new and ino not in self.made:
                    self.note("V2", f"corrected {what} {old} to {new}", ino)
            inode.nlink = nlink
            inode.size = size
        self.usage = items.encode_usage(total, inodes)
        if self.counted != (total, inodes):
            previous = "it was not there"
            if self.counted is not None:
                old_bytes, old_inodes = self.counted
                previous = f"it said {old_bytes} bytes in {old_inodes}"
            self.note("V2", f"the usage is {total} bytes in {inodes} inodes; {previous}")

    # ------------------------------------------------------------------------------- the outcome

    def difference(self) -> list[Effect]:
        """Return the effects that turn the stored items into the repaired ones."""
        after = {items.inode_key(ino): inode.encode() for ino, inode in self.inodes.items()}
        after[items.USAGE_KEY] = self.usage
        buckets: dict[bytes, list[EntryRecord]] = {}
        for parent, records in self.names.items():
            for record in records.values():
                name = record[0]
                key = items.entry_key(parent, items.name_hash(self.salt, name))
                buckets.setdefault(key, []).append(record)
        after.update((key, items.encode_entries(tuple(r))) for key, r in buckets.items())
        further: dict[bytes, list[bytes]] = {}
        for ino in self.extra:
            if ino not in self.inodes:
                continue
            for parent, name in self.extra[ino]:
                key = items.backlink_key(ino, parent, items.name_hash(self.salt, name))
                further.setdefault(key, []).append(name)
        after.update((key, items.encode_backlinks(tuple(n))) for key, n in further.items())
        after.update((items.orphan_key(ino), items.ORPHAN_VALUE) for ino in self.orphans)
        effects: list[Effect] = [
            (PUT, key, after[key]) for key in sorted(after) if self.before.get(key) != after[key]
        ]
        gone = [key for key in self.before if key not in after]
        for ino in self.attached:
            if ino not in self.inodes:
                gone += self.attached[ino]
        return effects + [(DELETE, key) for key in sorted(gone)]

    def show(self, text: str, ino: int) -> str:
        """Format a message about an inode, with its path if it has one."""
        if not ino:
            return text
        path = path_by_links(ino, lambda at: next(iter(self.links.get(at, ())), None))
        if not path.startswith("/"):
            return f"inode {ino}: {text}"
        return f"inode {ino} ({path}): {text}"


class ExcerptRepair(_Repair):
    """Plans from the items of `inodes`, which come from `VolumeChecker.involved`.

    It only counts a directory's other entries, and deletes the extents of a file as one range.
    """

    def __init__(
        self, checker: VolumeChecker, inodes: set[int], now: int, mint: Callable[[], int]
    ) -> None:
        super().__init__(checker.salt, now, mint)
        self._found = checker.found
        self._wanted = inodes

    def read_page(self, page: Iterable[tuple[bytes, bytes]]) -> None:
        """Load the next items. Those of other inodes are ignored."""
        for key, value in page:
            if (ino := int.from_bytes(key[:8])) in self._wanted:
                self.read(key, value)
                keys = self.attached.get(ino, [])
                if len(keys) > 1 and keys[-2][TYPE_BYTE] == keys[-1][TYPE_BYTE] == items.EXTENT:
                    keys.pop()  # The first extent stands for all.

    def _read(self, key: bytes, ino: int, kind: int, suffix: bytes, value: bytes) -> None:
        if kind == items.ENTRY and ino != items.ADMIN_INO:
            match items.decode_entries(value):
                case [(bytes(), int(child), int(what))] if child > 0 and child not in self._wanted:
                    self.other_entries[ino] += 1
                    self.other_subdirs[ino] += what == DIR
                    return
        super()._read(key, ino, kind, suffix, value)

    def plan(self) -> RepairPlan:
        """See the function `plan`."""
        loaded = self.inodes.values()
        self.other_inodes = self._found.inodes - len(loaded)
        self.other_bytes = self._found.file_bytes - sum(i.size for i in loaded if i.kind == REG)
        planned = super().plan()
        for at, effect in enumerate(planned.effects):
            if effect[OP] == DELETE and effect[KEY][TYPE_BYTE] == items.EXTENT:
                group = effect[KEY][: items.GROUP_SIZE]
                planned.effects[at] = DELETE_RANGE, group, items.group_end(group)
        return planned
