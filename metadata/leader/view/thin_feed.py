"""Chooses, for each session, between the full and the thin form of entries (`dfs.volume.thin`).

All state is a hint and lasts for one term. A full entry is always correct, and so is a thin one
for any session that has asked for thin entries.

A DATA entry has one *part* for each session that committed in it, which is the part's *author*. A
part is (author, request number, results, effects). Its thin form names the changed items, but omits
most of their values. A session that fetches an omitted part *follows* its author from then on, and
gets that author's parts in full, up to a limit in each reply.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from dfs.base.codec import pack
from dfs.base.ids import SessionId
from dfs.metadata.leader.core_view import CoreView
from dfs.metadata.leader.view.tail import ANSWER_BYTES, Numbered, kind_of
from dfs.volume import entries, thin
from dfs.volume.gaps import PartId
from dfs.volume.records.entry_types import (
    DataEntry,
    pack_entry,
    parts_in,
    typed_entry,
    unpack_entry,
)
from dfs.wire.methods.watch_rpc import FullPart

CACHE_BYTES = 1 << 20  # of thin entries
PARTS_BYTES = 512 << 10  # that end a reply; a slow link must carry it within the timeout
# Bytes of followed entries in one reply. Its recalls and commit results arrive only with them.
FOLLOWED_BYTES = 512 << 10
PER_ENTRY = 600  # bytes of memory besides the encoded entry

ReadEntries = Callable[[int, int], tuple[Numbered, ...] | None]  # `VolumeReplica.entries_after`


class _ThinEntry(NamedTuple):
    encoded: bytes
    authors: frozenset[SessionId]  # of the parts that omit something
    unleased: frozenset[SessionId]  # those authors that need their own part back
    parts: int = 0  # the number of all parts, thin or not


class ThinFeed:
    """The entries that one leader sends to its sessions."""

    def __init__(self, core: CoreView, read_one: Callable[[int], bytes]) -> None:
        """`read_one` returns a chosen entry, or b"" if it is trimmed."""
        # The parts that were prepared since the last checkpoint. Each can lengthen a view's gaps.
        self.recent_parts = 0
        self._counted = core.covered  # the last entry in that count
        self._core = core
        self._read_one = read_one
        # The sessions that accept thin entries, each with the authors whose changes it uses.
        self._follows: dict[SessionId, set[SessionId]] = {}
        self._cache: OrderedDict[int, _ThinEntry] = OrderedDict()
        self._cached_bytes = 0

    def start_omitting(self, sid: SessionId) -> None:
        """Send the session thin parts of all authors from now on."""
        known = self._follows | {sid: set[SessionId]()}
        self._follows = {each: known[each] for each in known if each in self._core.sessions}

    def entries_for(
        self, sid: SessionId, have: int, upto: int, read: ReadEntries
    ) -> tuple[Numbered, ...] | None:
        """The entries of `read(have, upto)`, in the form that suits the session."""
        follows = self._follows.get(sid)
        if follows is None:
            return read(have, upto)
        found = []
        # The full entries of a fast writer leave the memory before a paced watch asks for them.
        while have < upto and (entry := self._cache.get(have + 1)):
            if _wanted(entry, sid, follows):
                break
            have += 1
            found.append((have, entry.encoded))
        if (rest := read(have, upto)) is None:
            return None
        followed_bytes = 0
        for seq, full in rest:
            entry = self._cache.get(seq) or self._add(seq, full)
            if entry.authors & follows:
                followed_bytes += len(full)
                if followed_bytes > FOLLOWED_BYTES:
                    follows = set()
            if not (wanted := _wanted(entry, sid, follows)):
                found.append((seq, entry.encoded))
            else:
                whole = wanted == entry.authors
                found.append((seq, full if whole else self._thin(full, wanted).encoded))
        return tuple(found)

    def parts(self, sid: SessionId, wanted: Iterable[PartId]) -> tuple[FullPart, ...]:
        """(seq, author, effects) for the first of these parts, up to one that the journal lacks.

        The session then gets the later parts of their authors in full.
        """
        found = []
        decoded = 0  # bytes of the entries that were read
        size = 0  # bytes of the reply
        for seq, author in wanted:
            full = self._read_one(seq) if 0 < seq <= self._core.seq else b""
            if kind_of(full) != entries.DATA or decoded > ANSWER_BYTES or size > PARTS_BYTES:
                break
            parts = parts_in(unpack_entry(full))
            part = [(seq, author, effects) for writer, _, _, effects in parts if writer == author]
            found += part
            decoded = decoded + len(full)
            size = size + len(pack(part))
            if sid in self._follows and author in self._core.sessions:
                self._follows[sid].add(author)
        return tuple(found)

    def trim(self, covered: int) -> None:
        """Forget the entries that a checkpoint covers, so that an idle volume needs no memory."""
        self.recent_parts, self._counted = 0, max(self._counted, covered)
        for seq in [seq for seq in self._cache if seq <= covered]:
            self._evict(seq)

    def _add(self, seq: int, full: bytes) -> _ThinEntry:
        entry = self._cache[seq] = self._thin(full, ())
        if seq > self._counted:
            self.recent_parts = self.recent_parts + entry.parts
            self._counted = seq
        self._cached_bytes += len(entry.encoded) + PER_ENTRY
        while self._cached_bytes > CACHE_BYTES:
            self._evict(next(iter(self._cache)))
        return entry

    def _evict(self, seq: int) -> None:
        self._cached_bytes -= len(self._cache.pop(seq).encoded) + PER_ENTRY

    def _thin(self, full: bytes, spared: Collection[SessionId]) -> _ThinEntry:
        """Encode an entry in which the parts of all authors but the `spared` ones are thin."""
        if kind_of(full) != entries.DATA:
            return _ThinEntry(full, frozenset(), frozenset())
        entry = entries.decode(full)
        table = self._core.leases
        parts = []
        authors = set()
        unleased = set()
        for sid, number, results, effects in parts_in(typed_entry(entry)):
            if sid in spared:
                kept = effects
            elif thin.is_private(sid, effects, table):
                kept = tuple(thin.without_files(sid, effects, table.by_root))
            else:
                kept = tuple(thin.without_data(sid, effects))
                unleased.add(sid)
            if kept is not effects:
                authors.add(sid)
            parts.append((sid, number, results, kept))
        encoded = pack_entry(DataEntry(tuple(parts)), stamp=entry.stamp) if authors else full
        return _ThinEntry(encoded, frozenset(authors), frozenset(unleased & authors), len(parts))


def _wanted(entry: _ThinEntry, sid: SessionId, follows: set[SessionId]) -> frozenset[SessionId]:
    """The authors whose parts the session should get in full although they could be thin."""
    wanted = entry.authors & follows
    return wanted | {sid} if sid in entry.unleased else wanted
