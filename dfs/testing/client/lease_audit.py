"""Checks a volume's chosen journal against the rules of leases, independently of the clients.

L1  A write lease overlaps no other lease, and no read or write lease covers a shared directory.
L2  A session changes nothing that another session's lease covers, before or after the change.
L3  The state after each entry is a consistent file system, whose USAGE is exact.
L4  Only the holders of a shared directory change its entries.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from unittest import mock

from dfs.base.ids import ROOT_INO, SessionId
from dfs.metadata.leader.replica import VolumeReplica
from dfs.volume import effects, items
from dfs.volume.effects import OP
from dfs.volume.fsck.check import check
from dfs.volume.grants.leases import LeaseTable
from dfs.volume.records.entry_types import DataEntry, unpack_entry

CHECK_EVERY = 16  # entries; a broken state stays broken
_INO_SIZE = 8  # A key begins with the inode number. The next byte is the kind of the item.

Journals = dict[bytes, dict[int, bytes]]  # volume -> sequence number -> entry


@contextmanager
def recorded_journals() -> Iterator[Journals]:
    """Collect the entries that are chosen inside the block."""
    journals: Journals = {}
    on_chosen = VolumeReplica._on_chosen

    def record(self: VolumeReplica, seq: int, entry: bytes) -> None:
        journals.setdefault(self.volume, {})[seq] = entry
        on_chosen(self, seq, entry)

    with mock.patch.object(VolumeReplica, "_on_chosen", record):
        yield journals


class JournalAudit:
    """Replays a journal on a plain dictionary."""

    def __init__(self) -> None:
        self.items: dict[bytes, bytes] = {}
        self.table = LeaseTable()
        self.created: dict[bytes, int] = {}  # name -> the first entry that contains it
        self.creator: dict[bytes, int] = {}  # name -> the session of that entry
        self.most_writers = 0

    def get(self, key: bytes) -> bytes | None:
        return self.items.get(key)

    def put(self, key: bytes, value: bytes | None) -> None:
        if value is None:
            self.items.pop(key, None)
        else:
            self.items[key] = value

    def delete_range(self, start: bytes, end: bytes) -> None:
        for key in [key for key in self.items if start <= key < end]:
            del self.items[key]

    def violations(self, journal: Mapping[int, bytes], salt: bytes) -> Iterator[str]:
        for seq in range(2, max(journal) + 1):
            entry = unpack_entry(journal[seq])
            if isinstance(entry, DataEntry):
                for sid, _, _, changes in entry.parts:
                    yield from self._apply(seq, sid, changes)
            else:
                self.table.apply(seq, entry)
                self.most_writers = max(self.most_writers, len(self.table.writers))
            if self.table.partitioned:
                yield from self._overlaps(seq)
            if self.items and (seq % CHECK_EVERY == 0 or seq == max(journal)):
                for _, problem in check(sorted(self.items.items()), salt).problems:
                    yield f"L3: after entry {seq}: {problem}"

    def _apply(
        self, seq: int, sid: SessionId, changes: tuple[effects.Effect, ...]
    ) -> Iterator[str]:
        inos = {int.from_bytes(key[:_INO_SIZE]) for _, key, *_ in changes} - {items.ADMIN_INO}
        holders = self._holders(inos)
        effects.apply(self, changes)
        if others := (holders | self._holders(inos)) - {sid}:
            yield f"L2: entry {seq} of session {sid:x} changes what {min(others):x} has leased"
        for effect in changes:
            key = effect[effects.KEY]
            sharers = self.table.shared.get(int.from_bytes(key[:_INO_SIZE]))
            if sharers and sid not in sharers and key[_INO_SIZE] == items.ENTRY:
                yield f"L4: entry {seq} of session {sid:x} changes a directory that others share"
            if effect[OP] == effects.PUT and key[_INO_SIZE] == items.ENTRY:
                for name, _, _ in items.decode_entries(effect[effects.VALUE]):
                    self.created.setdefault(name, seq)
                    self.creator.setdefault(name, sid)

    def _holders(self, inos: Iterable[int]) -> set[int]:
        rows = self.table.by_root
        return {sid for ino in inos for root in self._above(ino) for sid in rows.get(root, ())}

    def _above(self, ino: int) -> list[int]:
        """The inode and its ancestors. An orphan has only its last parent and the root."""
        found = []
        while ino not in found:
            value = self.items.get(items.inode_key(ino))
            if not value:
                break
            found.append(ino)
            inode = items.Inode.decode(value)
            if not inode.nlink:
                return [*found, inode.parent, ROOT_INO]
            ino = inode.parent
        return found

    def _overlaps(self, seq: int) -> Iterator[str]:
        rows = self.table.by_root
        if self._holders(self.table.shared):
            yield f"L1: after entry {seq}, a lease covers a shared directory"
        for root, here in rows.items():
            over = [row for ino in self._above(root) for row in rows.get(ino, {}).values()]
            for row in here.values():
                if any(other.sid != row.sid and (other.write or row.write) for other in over):
                    yield f"L1: after entry {seq}, the lease on {root:x} overlaps another"
