"""Reads what is left of a chain: its items, the key ranges that it has lost, and its chunks.

A chain is a full backup and its increments. Each backup lists its changed items in key order, so
the intact frames around any damage delimit a range of lost keys, a *gap*. A *spare* is a second
copy of a part's metadata (`../spares.py`).

The *depth* orders the backups from the newest to the oldest: 0, 2, 4 and so on. The odd depths are
for gaps between two backups, such as a whole backup that is missing from a rebuilt catalog.
"""

import logging
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from dfs.admin.backups import spares
from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import UNKNOWN_ROOT, Chain, StoredBackup
from dfs.admin.backups.contents import ByteProgress, read_object, read_spare
from dfs.admin.backups.salvage.decrypting import decrypt_damaged
from dfs.base.codec import unpack
from dfs.chunks.format import ChunkHeader
from dfs.client.backup.format import END, HEAD, Change, PartEnd, StreamHead, check_items, parse_head
from dfs.client.backup.scanning import chunks_in, frames_in
from dfs.client.backup.stores import ObjectStore
from dfs.errors import Corrupt, DfsError, NotFound
from dfs.system.scratch import Scratch, ScratchMap, ScratchSorter

log = logging.getLogger(__name__)

END_OF_KEYS = b"\xff" * 10
# What a part yields, in order. None stands for frames that may be lost.
PartEvent = StreamHead | tuple[Change, ...] | PartEnd | None


class LostKeys(NamedTuple):
    """The keys from `low` to before `high`, whose changes in one backup are unknown."""

    low: bytes
    high: bytes
    depth: int  # of the backup


class PartPlace(NamedTuple):
    """A part of a backup."""

    backup: int  # the index in the chain
    number: int


@dataclass(slots=True)
class ChainRemains:
    """What can be read of a chain. The newest backup has the depth 0, and older ones have more."""

    changes: ScratchSorter[tuple[bytes, int, bytes | None]]  # key, depth, value
    chunks: ScratchMap[bytes, PartPlace]
    gaps: list[LostKeys] = field(default_factory=list)
    head: StreamHead | None = None  # of the newest backup that has one
    head_is_current: bool = False  # It is that of the chain's last backup.
    salt: bytes = b""  # of some chunk


class DamagedParts:
    """Fetches the parts and spares of backups, whatever has happened to them."""

    def __init__(self, store: ObjectStore, identities: AgeIdentities) -> None:
        self._store = store
        self._identities = identities

    async def read(self, backup: StoredBackup, number: int) -> bytes:
        """Return what is left of a part, decrypted. Raises errors of the store that may pass."""
        try:
            part = await read_object(self._store, f"{backup.folder}/{backup.name_of_part(number)}")
        except (Corrupt, NotFound) as e:
            log.info("part %d of backup %s is lost: %s", number, backup.name, e)
            return b""
        if not backup.recipients:
            return part
        try:
            return await self._identities.decrypt(part, backup.name)
        except Corrupt:
            keys = self._identities.secret_keys()
            return await trio.to_thread.run_sync(_best_plaintext, part, keys)

    async def events(self, backup: StoredBackup, number: int, part: bytes) -> list[PartEvent]:
        """Return the contents of a part but its chunks, from the spare if the part lacks any."""
        found = await trio.to_thread.run_sync(lambda: [*_events_in(part)])
        if not _belongs(found[0], backup, number):
            found = [None]
        if None in found:
            try:
                content = await read_spare(self._store, backup, number, self._identities)
                spare = spares.read_items(content, part)
                if spare.changes:
                    check_items(spare.changes, spare.head.after)
            except (Corrupt, NotFound) as e:
                log.info("part %d of backup %s has no usable spare: %s", number, backup.name, e)
            else:
                if _belongs(spare.head, backup, number):
                    return [*spare]
        return found


def _best_plaintext(part: bytes, secret_keys: list[str]) -> bytes:
    def intact_bytes(plain: bytes) -> int:
        frames = sum(len(frame.body) for frame in frames_in(plain) if frame)
        return frames + sum(len(chunk.encoded) for chunk in chunks_in(plain))

    return max(decrypt_damaged(part, secret_keys), key=intact_bytes, default=b"")


def _belongs(first: PartEvent, backup: StoredBackup, number: int) -> bool:
    """False if a header shows that the data is of another part or another snapshot."""
    if not isinstance(first, StreamHead):
        return True
    return first.part == number and backup.root in (first.root.hex(), UNKNOWN_ROOT)


def _events_in(part: bytes) -> Iterator[PartEvent]:
    for frame in frames_in(part):
        try:
            if frame is None:
                yield None
            elif frame.kind == HEAD:
                yield parse_head(unpack(frame.body))
            elif frame.kind == END:
                yield PartEnd.decode(frame.body)
            else:
                check_items(changes := unpack(frame.body), b"")
                yield changes
        except (DfsError, TypeError, ValueError, LookupError, AttributeError) as e:
            log.info("a frame is malformed: %s", e)
            yield None


class _BackupCursor:
    """Follows the keys of one backup, and notes the ranges between them that may have been lost."""

    def __init__(self, remains: ChainRemains, depth: int) -> None:
        self.head: StreamHead | None = None
        self._remains = remains
        self._depth = depth
        self._last = b""  # the last key that is accounted for
        self._lost = False  # whether frames after that key may be lost
        self._ended = False

    def add(self, event: PartEvent) -> None:
        if event is None:
            self._lost = True
        elif isinstance(event, StreamHead):
            self.head = self.head or event
            self._skip_to(event.after)
        elif isinstance(event, PartEnd):
            self._skip_to(event.key)
            self._ended = event.last
        elif changes := [change for change in event if change[0] > self._last]:
            if self._lost:
                self._lose(changes[0][0])
            for key, value in changes:
                self._remains.changes.add((key, self._depth, value))
            self._last = changes[-1][0]
            self._lost = False

    def finish(self) -> None:
        if not self._ended:
            self._lose(END_OF_KEYS)

    def _skip_to(self, last: bytes) -> None:
        """Advance to a key that the stream says it has reached. Unseen keys up to it are lost."""
        if last > self._last:
            self._lose(last + b"\0")
        self._last = max(last, self._last)
        self._lost = False

    def _lose(self, high: bytes) -> None:
        # Appending a zero byte gives the next possible key.
        self._remains.gaps.append(LostKeys(self._last + b"\0", high, self._depth))


async def read_remains(
    parts: DamagedParts, chain: Chain, scratch: Scratch, progress: ByteProgress
) -> ChainRemains:
    """Read a chain from its newest backup to the last full one."""
    remains = ChainRemains(ScratchSorter(scratch), ScratchMap(scratch))
    depth, base = 0, b""  # `base` is the root that the next newer backup continues, if known
    for index, backup in reversed([*enumerate(chain)]):
        progress.expect(backup.size)
        cursor = _BackupCursor(remains, depth)
        for number in range(1, backup.part_count + 1):
            part = await parts.read(backup, number)
            for event in await parts.events(backup, number, part):
                cursor.add(event)
            for chunk in await trio.to_thread.run_sync(list, chunks_in(part)):
                remains.chunks[chunk.chunk_id] = PartPlace(index, number)
                remains.salt = ChunkHeader.parse(chunk.encoded).salt
        cursor.finish()
        progress.done(backup.size)
        head = cursor.head
        if base and head is not None and head.root != base:  # A rebuilt catalog lacks a backup.
            remains.gaps.append(LostKeys(b"", END_OF_KEYS, depth - 1))
        if head is None and index and backup.root == UNKNOWN_ROOT:  # It may be a full backup.
            remains.gaps.append(LostKeys(b"", END_OF_KEYS, depth + 1))
        if remains.head is None:
            remains.head, remains.head_is_current = head, head is not None and depth == 0
        if head is not None and head.base is None:
            return remains
        depth = depth + 2
        base = (head.base or b"") if head else b""
    if base:  # The oldest backup is an increment, so its full backup is missing.
        remains.gaps.append(LostKeys(b"", END_OF_KEYS, depth))
    return remains
