"""Rebuilds a volume whose tree has lost nodes, from restore points and the journal.

A lost node is an unreadable range of keys. `read_surviving` finds these ranges, and `GapSalvage`
fills them in two steps:

1. It reconstructs these ranges of the damaged checkpoint. Equal content has equal nodes, so a
   rebuilt node with a lost node's ID is proven correct (`prove`).
2. It derives the current state, as changes to the surviving tree (`catch_up`). Unproven ranges hold
   older data or none, so `reconcile` makes them agree with the items that `read` has picked from
   the rest. The caller repairs names and counts, and `report` gives the age of each affected file.

Only the lost ranges, the journal and the picked items are in memory.

A *gap* is the key range of one lost node, and a *fill* is what one restore point has in such
ranges. An item is *older* if it comes from a fill that the journal does not reach back to, so that
it may lack changes. `GapSalvage._origin` lists these items, and all others are *newer*. `key[:8]`
is the inode number of an item.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from dfs.base.hashing import digest_parts
from dfs.base.ids import SessionId, prefix_of
from dfs.errors import Corrupt
from dfs.volume import effects, items
from dfs.volume.effects import KEY, OP, PATCH, PUT, TYPE_BYTE, Effect
from dfs.volume.extents import Extent, decode, in_chunk
from dfs.volume.fsck.check import Findings
from dfs.volume.fsck.file_splits import FileSplits
from dfs.volume.fsck.inode_names import Link
from dfs.volume.fsck.repair import XATTRS
from dfs.volume.items import (
    DIR,
    EXTENT,
    GROUP_SIZE,
    INODE,
    MAX_EXTENT,
    REG,
    EntryRecord,
    Inode,
)
from dfs.volume.overlay import Item, Overlay
from dfs.volume.trees.node import GetNode, Missing, encode, node_id
from dfs.volume.trees.node import decode as decode_node
from dfs.volume.trees.treeedit import Nodes, build

PASSES = 3  # of planning: what one finds may show more
MAX_LEVELS = 32  # of a tree; each level is at least four times narrower than the one below
# Lost bytes refer to a chunk that cannot exist, so that reading them fails.
LOST_CHUNK = digest_parts(b"dfs lost bytes")
MARKED = 1 << 40  # bytes of a file in one gap (262,144 extents); a file that needs more is split

PARTS = {
    items.INODE: "attributes",
    items.ENTRY: "names in it",
    items.SYMLINK: "target",
    items.XATTR: "extended attributes",
    items.EXTENT: "data",
}


class Span(NamedTuple):
    """The keys above `low`, up to and including `high`; a `high` of None means no upper bound."""

    low: bytes
    high: bytes | None

    def holds(self, key: bytes) -> bool:
        """Whether the span contains the key."""
        return self.low < key and (self.high is None or key <= self.high)


class Gap(NamedTuple):
    """A lost node and its range of keys."""

    node: bytes
    span: Span


EVERYTHING = Span(b"", None)


def read_surviving(
    get_node: GetNode, root: bytes, lost: Container[bytes], span: Span = EVERYTHING
) -> tuple[list[Item], list[Gap]]:
    """Return the readable items and the gaps in a span of a tree, both in key order.

    Raises `Missing` with all needed nodes that are not in `lost`.
    """
    found: list[Item] = []
    gaps: list[Gap] = []
    absent: list[bytes] = []
    pending = [(root, span)] if root else []
    while pending:
        name, (low, high) = pending.pop()
        if name in lost:
            gaps.append(Gap(name, Span(low, high)))
            continue
        try:
            node = get_node(name)
        except Missing as e:
            absent += e.hashes
            continue
        keys = node.keys
        first = bisect_right(keys, low)
        last = len(keys) if high is None else bisect_right(keys, high)
        if node.level == 0:
            found += zip(keys[first:last], node.values[first:last], strict=True)
            continue
        below = []
        for i in range(first, min(last + 1, len(keys))):  # a child holds what is after its left one
            start = max(low, keys[i - 1]) if i else low
            end = keys[i] if high is None else min(high, keys[i])
            if start < end:
                below.append((node.values[i], Span(start, end)))
        pending += reversed(below)
    if absent:
        raise Missing(*absent)
    return found, gaps


def without(span: Span, gaps: Iterable[Gap]) -> list[Span]:
    """Return the parts of a span that lie outside the sorted gaps."""
    left = []
    at = span.low
    for _, (low, high) in gaps:
        if at < low:
            left.append(Span(at, low))
        if high is None:
            return left
        at = high
    if span.high is None or at < span.high:
        left.append(Span(at, span.high))
    return left


def _holds(spans: Sequence[Span], key: bytes) -> bool:
    """Whether one of the sorted spans contains the key."""
    at = bisect_left(spans, key, key=lambda span: span.low) - 1
    return at >= 0 and spans[at].holds(key)


@dataclass(slots=True)
class Fill:
    """One restore point's content for the lost ranges; `time` is 0 for ranges that none covers."""

    seq: int  # of the last journal entry in it
    time: int  # ns
    spans: list[Span] = field(default_factory=list)
    content: dict[bytes, bytes] = field(default_factory=dict)
    sizes: dict[int, int] = field(default_factory=dict)  # of files of which only data is in a span
    # A span's last key -> the nearby offset from which its file had data that `content` lacks.
    next_data: dict[bytes, int] = field(default_factory=dict)

    def size(self, ino: int) -> int:
        """Return a file's size at this restore point, or 0 if it did not exist."""
        inode = _inode(self.content.get(items.inode_key(ino)))
        return self.sizes.get(ino, 0) if inode is None else inode.size


@dataclass(frozen=True, slots=True)
class RevertedFile:
    """A file that is partly or wholly restored from an earlier time."""

    path: str
    time: int  # ns
    what: str


@dataclass(slots=True)
class SalvagedVolume:
    """A consistent volume, and how it differs from the lost one."""

    content: list[Item]  # COMPAT(0.3): empty unless a released function returned it
    findings: Findings
    done: list[tuple[str, str]]  # (invariant, text), as of `dfs.volume.fsck.repair`
    older: list[RevertedFile]
    gone: list[str]  # paths of which nothing is left
    unknown: int  # the number of ranges that no restore point covers


class JournalEffects(NamedTuple):
    """The (seq, effects) of every journal entry after `floor`, in order."""

    floor: int
    entries: Sequence[tuple[int, Sequence[Effect]]]
    sessions: Container[SessionId] = ()  # opened since: all that was done to their files is here


class GapSalvage:
    """A volume during its reconstruction."""

    def __init__(
        self,
        gaps: Sequence[Gap],
        fills: Sequence[Fill],
        journal: JournalEffects,
        covered: int,
    ) -> None:
        """`gaps` are those of the tree at entry `covered`, and `fills` cover all of them."""
        self.gaps = list(gaps)
        self.splits = FileSplits()  # which `reconcile` plans, and the caller carries out
        self._old_holes: set[tuple[int, int]] = set()  # (inode, time) of files that get them back
        self._content: dict[bytes, bytes] = {}  # of the gaps; after `catch_up`, the picked items
        self._near: list[Span] = []  # the unproven gaps, with the extents that may reach into them
        self._inodes: list[Span] = []  # all keys of the inodes in these gaps
        self._distant = b""  # the last picked item, if it only stands for its group
        self._before: list[tuple[int, bytes, int]] = []  # names before the repair
        self._below: dict[int, set[int]] = {}  # see `note_links`
        # Replaying the journal brings a newer restore point up to date, so only these lose changes.
        self._older = [fill for fill in fills if fill.seq < journal.floor]
        self._later = [wanted for seq, wanted in journal.entries if seq > covered]
        self._origin: dict[bytes, Fill] = {}  # key of an older item -> the fill that it is from
        self._sessions = journal.sessions
        for fill in fills:
            overlay = Overlay(fill.content.get)
            written = set[bytes]()
            for seq, wanted in journal.entries:
                if fill.seq < seq <= covered:
                    effects.apply(overlay, wanted)
                    written.update(effect[KEY] for effect in wanted if effect[OP] == PUT)
            for key, value in overlay.merge(sorted(fill.content.items()), b"", None):
                if _holds(fill.spans, key):
                    self._content[key] = value
                    if fill.seq < journal.floor and key not in written:
                        self._origin[key] = fill

    def prove(self, salt: bytes) -> Nodes:
        """Close the gaps whose content yields the lost node; return the nodes of their subtrees."""
        proven: Nodes = {}
        keys = sorted(self._content)
        for lost, (low, high) in self.gaps:
            start = bisect_right(keys, low)
            end = None if high is None else bisect_right(keys, high)
            own = keys[start:end]
            if not own:
                continue
            name, built = build([(key, self._content[key]) for key in own], salt)
            for level in range(decode_node(built[name]).level + 1, MAX_LEVELS):
                if name == lost:
                    proven |= built
                    break
                data = encode(level, own[-1:], [name])  # Unlike a root, it may have a single child.
                name = node_id(data)
                built[name] = data
        self.gaps = [gap for gap in self.gaps if gap.node not in proven]
        return proven

    # ------------------------------------------------------------------------- the state of now

    def catch_up(self, state: Overlay) -> None:
        """Add the gaps' content and the later entries to an overlay of the surviving tree."""
        for key, value in self._content.items():
            state.put(key, value)
        for wanted in self._later:
            effects.apply(state, wanted)
            for effect in wanted:
                if effect[OP] != PATCH:  # what a patch leaves of an older item is still older
                    self._origin.pop(effect[KEY], None)
        lost = [gap.span for gap in self.gaps]
        self._origin = {
            key: fill
            for key, fill in self._origin.items()
            if _holds(lost, key) and state.get(key) is not None
        }
        self._content = {}
        for low, high in lost:
            self._inodes.append(Span(low[:8], high and high[:8] + b"\xff"))
            self._near.append(Span(_moved(low, -MAX_EXTENT), high and _moved(high, MAX_EXTENT)))

    def read(self, page: Iterable[Item]) -> None:
        """Pick what `reconcile` needs from the next items of the state; it must see all in order.

        These are the items in and near the gaps, and the names of their inodes. A file or directory
        at the edge of a gap may be huge, so the last of its other items stands for each group.
        """
        for key, value in page:
            if _holds(self._near, key) or (
                key[TYPE_BYTE] == items.ENTRY
                and any(self._in_gaps(ino) for _, ino, _ in _entries(value))
            ):
                self._content[key] = value
            elif _holds(self._inodes, key):
                if self._distant[:GROUP_SIZE] == key[:GROUP_SIZE]:
                    del self._content[self._distant]
                self._distant = key
                self._content[key] = value

    def _in_gaps(self, ino: int) -> bool:
        return _holds(self._inodes, items.inode_key(ino))

    def reconcile(self, state: Overlay) -> None:
        """Make the older items of the state agree with the newer ones."""
        lost = [gap.span for gap in self.gaps]
        picked = dict(self._content)
        self._drop_deleted(lost)
        if self._has_all_names(lost):
            self._drop_unnamed()
        self._reconcile_data(lost)
        self._announce_items()
        self._before = _links(self._content)
        for key in picked | self._content:
            value = self._content.get(key)
            if value != picked.get(key):
                state.put(key, value)

    def reported_inodes(self) -> set[int]:
        """The inodes whose paths `report` may ask for."""
        older = {*map(_ino, self._origin), *(ino for ino, _ in self._old_holes)}
        return older | {parent for parent, _, _ in self._before}

    def note_links(self, links: Iterable[tuple[int, list[Link]]]) -> Iterator[None]:
        """Learn, in small steps, the children of the older directories in the repaired state."""
        older = {_ino(key) for key in self._origin if key[TYPE_BYTE] == INODE}
        for ino, own in links:
            for parent, _ in own:
                if parent in older:  # Inode 0 stands for all newer children.
                    self._below.setdefault(parent, set()).add(ino if ino in older else 0)
            yield

    def report(
        self,
        state: Overlay,
        path: Callable[[int], str],
        findings: Findings,
        done: list[tuple[str, str]],
    ) -> SalvagedVolume:
        """Describe how the repaired state differs from the lost one."""
        lost = [gap.span for gap in self.gaps]
        gone = [
            f"{path(parent).rstrip('/')}/{name.decode(errors='surrogateescape')}"
            for parent, name, ino in self._before
            if state.get(items.inode_key(ino)) is None
        ]
        unknown = sum(
            _holds(lost, span.low + b"\0")
            for fill in self._older
            if not fill.time
            for span in fill.spans
        )
        older = self._reverted_files(state, path)
        return SalvagedVolume([], findings, done, older, sorted(gone), unknown)

    def _drop_deleted(self, lost: Sequence[Span]) -> None:
        """Drop the leftover items of files that are known to have been deleted since."""
        for key in list(self._origin):
            inode = key[:8] + _INODE
            if key[:8] != _ADMIN and inode not in self._content and not _holds(lost, inode):
                del self._content[key], self._origin[key]

    def _has_all_names(self, lost: Sequence[Span]) -> bool:
        """Whether the lost spans cannot have contained a directory entry."""
        for key, value in self._content.items():
            if key[:8] == _ADMIN:
                continue
            if key[TYPE_BYTE] == items.ENTRY:
                if any(
                    kind == DIR and items.inode_key(ino) not in self._content
                    for _, ino, kind in _entries(value)
                    if key in self._origin or self._in_gaps(ino)
                ):
                    return False  # that directory's entries are unknown
            elif key[8:] == _INODE and (inode := _inode(value)) and inode.kind == DIR:
                names = items.group(_ino(key), items.ENTRY)
                at = bisect_left(lost, items.group_end(names), key=lambda span: span.low) - 1
                high = lost[at].high if at >= 0 else b""
                if high is None or high >= names:
                    return False
        return True

    def _drop_unnamed(self) -> None:
        """Forget older files without a name: they were deleted since."""
        kept = {key[:8] for key in self._content if key not in self._origin}
        kept |= {ino.to_bytes(8) for _, _, ino in _links(self._content)}
        for key in [key for key in self._origin if key[:8] not in kept and key[:8] != _ADMIN]:
            del self._content[key], self._origin[key]

    def _reconcile_data(self, lost: Sequence[Span]) -> None:
        """Let newer data override older data, and mark unknown bytes as lost."""
        data: dict[int, list[Item]] = {}
        for key, value in sorted(self._content.items()):
            if key[TYPE_BYTE] == EXTENT and key[:8] != _ADMIN:
                data.setdefault(int.from_bytes(key[:8]), []).append((key, value))
        with_older_data = (
            int.from_bytes(key[:8]) for key in self._origin if key[TYPE_BYTE] == EXTENT
        )
        for ino in dict.fromkeys(with_older_data):
            data[ino] = self._cut_older(ino, data[ino])
        sizes = self._sizes(data)
        inos = sorted(sizes)
        for fill in self._older:
            for span in fill.spans:
                if not _holds(lost, span.low + b"\0"):
                    continue  # it is proven
                end = len(inos) if span.high is None else bisect_right(inos, _ino(span.high))
                for ino in inos[bisect_left(inos, _ino(span.low)) : end]:
                    # An inode number begins with the ID of the session that allocated it. If that
                    # session began within the journal, no write to the file is unknown.
                    if prefix_of(ino) not in self._sessions:
                        self._mark(ino, span, fill, sizes[ino], data.setdefault(ino, []))

    def _announce_items(self) -> None:
        """Make older inodes say that they have extents or attributes, or clients ignore those."""
        for group in {key[:GROUP_SIZE] for key in self._content}:
            key = group[:8] + _INODE
            if key in self._origin and (inode := _inode(self._content[key])):
                inode.dataver = inode.dataver or int(group[TYPE_BYTE] == EXTENT)
                inode.flags |= XATTRS if group[TYPE_BYTE] == items.XATTR else 0
                self._content[key] = inode.encode()

    def _sizes(self, data: Mapping[int, list[Item]]) -> dict[int, int]:
        """Return the sizes of all files after the repair, which extends them over their data."""
        sizes = {ino: max((e.end for e in _decoded(data[ino])), default=0) for ino in data}
        for key, value in self._content.items():
            if key[8:] == _INODE and key[:8] != _ADMIN:
                inode = _inode(value)
                if inode is not None and inode.kind == REG:
                    sizes[_ino(key)] = max(inode.size, sizes.get(_ino(key), 0))
        return sizes

    def _cut_older(self, ino: int, pieces: list[Item]) -> list[Item]:
        """Remove the parts of a file's older extents that were overwritten or truncated since."""
        key = items.inode_key(ino)
        inode = None if key in self._origin else _inode(self._content.get(key))
        size = items.MAX_OFFSET if inode is None else inode.size
        newer = [(place, value) for place, value in pieces if place not in self._origin]
        taken = [(extent.offset, extent.end) for extent in _decoded(newer)]
        left = dict(newer)
        older = [(self._origin.pop(k), k, v) for k, v in pieces if k in self._origin]
        for _, place, _ in older:
            del self._content[place]
        older.sort(key=lambda piece: -piece[0].seq)  # they may be of several states
        for fill, place, value in older:
            for extent in _decoded([(place, value)]):
                for start, end in list(_uncovered(extent.offset, min(extent.end, size), taken)):
                    insort(taken, (start, end))
                    _, part, new = extent.part(start, end).put(ino)
                    left[part] = self._content[part] = new
                    self._origin[part] = fill
        return sorted(left.items())

    def _mark(self, ino: int, span: Span, fill: Fill, size: int, pieces: list[Item]) -> None:
        """Mark a file's bytes as lost if they were in a lost span and `fill` does not have them."""
        first_key = items.extent_key(ino, 0)
        end_key = items.group_end(items.group(ino, EXTENT))
        if span.high is not None and span.high < first_key:
            return
        taken = [(extent.offset, extent.end) for extent in _decoded(pieces)]
        start = items.suffix_u64(span.low) if span.low >= first_key else 0
        # Bytes without an extent stay holes below this offset, and count as lost from it on.
        known_until = fill.size(ino)
        end = size
        if span.high is not None and span.high < end_key:  # the key of the span's last extent
            begun = items.suffix_u64(span.high)
            starts = (e.offset for e in _decoded(pieces) if e.chunk_id != LOST_CHUNK)
            end = min([size, begun + MAX_EXTENT, *(low for low in starts if low > begun)])
            if any(_uncovered(begun, min(begun + 1, known_until, size), taken)):
                # That extent filled a hole, so the other holes may have had data too.
                known_until = 0
            known_until = min(known_until, fill.next_data.get(span.high, known_until))
        if any(_uncovered(start, min(known_until, end), taken)):
            self._old_holes.add((ino, fill.time))
        budget = MARKED
        unknown = _uncovered(max(start, known_until), end, taken)
        for low, high in sorted(unknown, key=lambda ends: ends[1] - ends[0]):  # shortest first
            stop = high
            if high - low > max(budget, MAX_EXTENT):
                stop = low + MAX_EXTENT
                self.splits.add(ino, stop)
            for at in range(low, stop, MAX_EXTENT):
                length = min(stop - at, MAX_EXTENT)
                _, key, value = in_chunk(at, length, LOST_CHUNK, 0, MAX_EXTENT).put(ino)
                self._content[key] = value
                pieces.append((key, value))
            budget -= stop - low
        pieces.sort()

    def _reverted_files(self, state: Overlay, path: Callable[[int], str]) -> list[RevertedFile]:
        """List the reverted files by path; a wholly reverted directory stands for its subtree."""
        parts: dict[tuple[int, int], dict[int, None]] = {}
        times: dict[int, int] = {}  # of inodes that are older as a whole, as far as is known
        for key, fill in sorted(self._origin.items()):
            if key[TYPE_BYTE] in PARTS and state.get(key) is not None:
                parts.setdefault((_ino(key), fill.time), {})[key[TYPE_BYTE]] = None
                if key[TYPE_BYTE] == INODE:
                    times[_ino(key)] = fill.time
        for ino, time in self._old_holes:
            if state.get(items.inode_key(ino)) is not None:
                parts.setdefault((ino, time), {})[EXTENT] = None
        for ino, time in parts:
            if times.get(ino) != time:
                times.pop(ino, None)
        whole = _uniform(times, self._below)
        covered = {ino for parent in whole for ino in self._below[parent]}
        found = [
            RevertedFile(
                path(ino),
                time,
                "all of it" if ino in whole else ", ".join(PARTS[kind] for kind in kinds),
            )
            for (ino, time), kinds in parts.items()
            if ino not in covered
        ]
        settings = {items.QUOTA_KEY: "quota", items.COPIES_KEY: "copies", items.SECRET_KEY: "key"}
        settings[items.DIRECTORY_QUOTAS_KEY] = "directory quotas"
        found += [
            RevertedFile("/", self._origin[key].time, what)
            for key, what in settings.items()
            if key in self._origin
        ]
        return sorted(found, key=lambda older: (older.path, older.time))


def _uniform(times: Mapping[int, int], below: Mapping[int, set[int]]) -> set[int]:
    """Return the directories whose whole subtree has one time. `below` lists their children."""
    above = {ino: parent for parent, inos in below.items() for ino in inos if ino in below}
    differs = [
        parent
        for parent, inos in below.items()
        if parent not in times or any(times.get(ino) != times[parent] for ino in inos)
    ]
    mixed: set[int] = set()
    while differs:  # and so is everything above
        ino = differs.pop()
        if ino not in mixed:
            mixed.add(ino)
            if ino in above:
                differs.append(above[ino])
    return below.keys() - mixed


_INODE = bytes((INODE,))
_ADMIN = items.ADMIN_INO.to_bytes(8)


def _ino(key: bytes) -> int:
    return int.from_bytes(key[:8].ljust(8, b"\0"))


def _moved(key: bytes, by: int) -> bytes:
    """Return the key that lies `by` bytes from that of an extent, or any other key as it is."""
    if len(key) <= GROUP_SIZE or key[TYPE_BYTE] != EXTENT:
        return key
    offset = min(items.suffix_u64(key) + by, items.MAX_OFFSET)
    return items.extent_key(_ino(key), offset) if offset > 0 else key[:GROUP_SIZE]


def _inode(value: bytes | None) -> Inode | None:
    try:
        return None if value is None else Inode.decode(value)
    except Corrupt:
        return None


def _decoded(pieces: Iterable[Item]) -> Iterator[Extent]:
    for item in pieces:
        try:
            yield from decode((item,))
        except Corrupt:
            continue


def _uncovered(start: int, end: int, taken: Sequence[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Yield the parts of [start, end) outside the sorted ranges `taken`."""
    for i in range(max(0, bisect_left(taken, (start,)) - 1), len(taken)):
        low, high = taken[i]
        if start >= end:
            return
        if start < low:
            yield start, min(low, end)
        start = max(start, high)
    if start < end:
        yield start, end


def _links(content: Mapping[bytes, bytes]) -> list[tuple[int, bytes, int]]:
    """(directory, name, inode) of all names that can be read."""
    found = []
    for key, value in content.items():
        if len(key) > GROUP_SIZE and key[TYPE_BYTE] == items.ENTRY and key[:8] != _ADMIN:
            found += [(_ino(key), name, ino) for name, ino, _ in _entries(value)]
    return found


def _entries(value: bytes) -> tuple[EntryRecord, ...]:
    try:
        return items.decode_entries(value)
    except Corrupt:
        return ()
