"""Encodes the difference between two trees of a volume as a backup stream.

One task walks the difference in key order and starts fetching the chunks. Another task writes the
results in the same order. At most `PREFETCH_CHUNKS` pieces are queued between them, so memory use
is bounded and a slow consumer slows the sender.

A stream has each chunk once, even if it is resumed. An increment also leaves out the chunks of its
base. The changed extents name most of those, but a copy can share chunks with any unchanged file.
Searching the whole base for them would make a small increment of a large volume expensive. The
sender therefore reads `BASE_ALLOWANCE` bytes of the base's items, and one more for each byte of the
chunks that it is about to send. What it sends needlessly is thus smaller than the base's tree.
"""

import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

import trio

from dfs.base.codec import Buffer
from dfs.base.formatting import printable
from dfs.base.ids import is_paged
from dfs.client.backup.format import Change, StreamHead, StreamWriter
from dfs.client.backup.known_chunks import KnownChunks
from dfs.client.backup.lost_nodes import SkippedKeys, SurvivingDiff
from dfs.client.backup.yielding import BackupPacer
from dfs.client.history.tree_paths import TreePaths
from dfs.client.scheduler.demand import Urgency, transferring
from dfs.client.scheduler.scheduler import scheduler_of
from dfs.client.session.view.fixed import FixedSession
from dfs.errors import Corrupt, DfsError, FsError, NoQuorum, NotFound
from dfs.volume import items
from dfs.volume.effects import TYPE_BYTE
from dfs.volume.items import IN_CHUNK
from dfs.volume.trees.node import Missing
from dfs.volume.trees.paged_diff import changes
from dfs.volume.trees.tree import EMPTY, Difference
from dfs.wire.methods.chunk_rpc import DAMAGED

log = logging.getLogger(__name__)

BATCH_ITEMS = 1024  # items looked at in one go
ITEMS = 800  # in one frame, which becomes a transaction
ITEM_BYTES = 256 << 10
CHUNK_BYTES = 32 << 20  # before the items that name them
PREFETCH_CHUNKS = 8  # chunks that are fetched while others are written
MAX_UNAVAILABLE = 64  # chunks in a row that a sender may skip although they are not lost
BASE_ALLOWANCE = 8 << 20  # bytes of the base's items that even a small increment searches
MAX_REMEMBERED = 100_000  # COMPAT(0.5): unused


class EncodedChunkSource(Protocol):
    """The source from which the sender reads chunks."""

    async def read_encoded(self, chunk_id: bytes) -> Buffer:
        """A whole chunk as it is stored, verified."""
        ...


class StreamSink(Protocol):
    """The destination of a stream."""

    async def write(self, buffers: Sequence[Buffer]) -> None:
        """Write all the buffers."""
        ...

    @property
    def full(self) -> bool:
        """Whether another part should begin."""
        ...

    async def next_part(self, number: int) -> None:
        """Direct further writes to the part `number`."""
        ...


@dataclass(slots=True)
class SendResult:
    """The totals of a stream. `size` is in uncompressed bytes of file data."""

    items: int = 0
    chunks: int = 0
    size: int = 0


@dataclass(slots=True)
class _Fetched:
    """A chunk that is being fetched."""

    chunk_id: bytes
    length: int
    ino: int  # of the file that needs it
    done: trio.Event
    encoded: Buffer = b""
    error: DfsError | None = None


class _PagedAhead:
    """Says that the next frame of items brings a paged chunk."""


# What the reading task passes to the writing task.
_Piece = _Fetched | list[Change] | SkippedKeys | _PagedAhead | DfsError
_ReadDifferences = Callable[[bytes], Awaitable[list[Difference] | SkippedKeys]]


class StreamSender:
    """Sends the difference between two trees as one stream."""

    def __init__(
        self,
        there: FixedSession,
        chunks: EncodedChunkSource,
        sink: StreamSink,
        *,
        alive: Callable[[], Awaitable[None]],
        progress: Callable[[int], None] = lambda _: None,
        skip_unreadable: bool = False,
        follows_partial: bool = False,
    ) -> None:
        """`there` reads the trees of the volume.

        `alive` is awaited after each frame of items. `progress` receives each amount of file data.
        With `skip_unreadable`, the stream lacks the chunks that cannot be read. It also lacks the
        items of lost tree nodes: a part then begins after a later key than the previous one had.
        `follows_partial` means that the base, or the stream before `head.after`, has such gaps.
        """
        self.sent = SendResult()
        self.is_paged = False  # whether the current part, and all later ones, allow paged chunks
        self.unreadable: list[tuple[bytes, bytes]] = []  # the key and chunk ID of each such extent
        self.gaps: list[bytes] = []  # the last key of each lost tree node
        self._skip_unreadable = skip_unreadable
        self._skipped: set[bytes] = set()
        self._unavailable = 0  # chunks in a row whose servers did not answer
        self._there = there
        self._chunks = chunks
        self._sink = sink
        self._alive = alive
        self._alive_turn = trio.Lock()
        self._progress = progress
        self._follows_partial = follows_partial
        self._known = KnownChunks()
        # The last key of the base that was searched for chunks; None when that search has ended.
        self._searched: bytes | None = None if follows_partial else b""
        self._search_budget = BASE_ALLOWANCE

    async def run(self, head: StreamHead) -> SendResult:
        """Send everything after the key `head.after`. Errors of reads and writes propagate."""
        error: Exception | None = None
        pieces, ahead = trio.open_memory_channel[_Piece](PREFETCH_CHUNKS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._produce, head, pieces, nursery)
            try:
                await self._write(head, ahead)
            except (DfsError, OSError) as e:
                error = e
            nursery.cancel_scope.cancel()
        if error is not None:
            raise error
        return self.sent

    async def _write(self, head: StreamHead, ahead: trio.MemoryReceiveChannel[_Piece]) -> None:
        writer = StreamWriter()
        sink = self._sink
        sent = self.sent
        cluster = self._there.cluster
        pacer = BackupPacer(scheduler_of(cluster.rpc, cluster.clock).down, cluster.get_map)
        first = await anext(ahead, None)
        self.is_paged = isinstance(first, _PagedAhead)
        await sink.write(writer.head(head, paged=self.is_paged))
        full = False  # the part: whatever comes next is in another one
        while piece := first or await anext(ahead, None):
            first = None
            await self._there.refresh()  # Chunks and cached tree nodes need no grant.
            if isinstance(piece, _PagedAhead) and not self.is_paged:
                self.is_paged = full = True  # Only a new part can have another version.
            if isinstance(piece, SkippedKeys):
                self.gaps.append(piece.last)
                head = replace(head, after=piece.last)
                full = True
            if full and not isinstance(piece, DfsError):
                await sink.write(writer.end(last=False))
                head = replace(head, part=head.part + 1)
                writer = StreamWriter()
                await sink.next_part(head.part)
                await sink.write(writer.head(head, paged=self.is_paged))
                full = False
            if isinstance(piece, DfsError):
                raise piece
            if isinstance(piece, SkippedKeys | _PagedAhead):
                continue
            if isinstance(piece, _Fetched):
                await piece.done.wait()
                if piece.error is not None:
                    await self._skip(head, piece, piece.error)
                    continue
                self._unavailable = 0
                await sink.write(writer.chunk(piece.chunk_id, piece.encoded))
                sent.chunks += 1
                sent.size += piece.length
                self._progress(piece.length)
                await pacer.pace(len(piece.encoded))
                continue
            await sink.write(writer.items(piece))
            sent.items += len(piece)
            if self._skipped:
                self.unreadable += [
                    (key, chunk_id)
                    for key, chunk_id in chunk_uses(piece)
                    if chunk_id in self._skipped
                ]
            inline = inline_size(piece)
            sent.size += inline
            self._progress(inline)
            last_key, _ = piece[-1]
            head = replace(head, after=last_key)
            full = sink.full
            await self._keep_alive()
        await sink.write(writer.end(last=True))

    async def _keep_alive(self) -> None:
        """Both tasks call this, and two renewals of one pin must not overlap."""
        async with self._alive_turn:
            await self._alive()

    async def _skip(self, head: StreamHead, piece: _Fetched, error: DfsError) -> None:
        """Leave a chunk out, unless that is not wanted or the whole cluster seems to be down."""
        self._unavailable += not isinstance(error, NotFound | Corrupt)
        if not self._skip_unreadable or self._unavailable > MAX_UNAVAILABLE:
            raise await self._unreadable(head, piece.ino, error) from error
        self._skipped.add(piece.chunk_id)

    # ------------------------------------------------------------------------------------ reading

    async def _produce(
        self, head: StreamHead, pieces: trio.MemorySendChannel[_Piece], nursery: trio.Nursery
    ) -> None:
        """Send all pieces into the channel in order. An error is sent as the last piece."""
        with pieces, closing(self._known):
            try:
                after = head.after
                old = head.base or EMPTY
                new = head.root
                read: _ReadDifferences = partial(differences, self._there, old, new)
                if self._skip_unreadable:
                    read = partial(SurvivingDiff(self._there, old, new).next, limit=BATCH_ITEMS)
                if after and not self._follows_partial:
                    await self._recall_sent(read, after)
                while found := await read(after):
                    if isinstance(found, SkippedKeys):
                        await pieces.send(found)
                        after = found.last
                        continue
                    unknown = await self._unknown_chunks(old, found)
                    self._known.update(unknown)
                    for wanted, changed in _grouped(found, unknown):
                        if any(is_paged(chunk_id) for chunk_id, _, _ in wanted):
                            await pieces.send(_PagedAhead())
                        for chunk_id, length, ino in wanted:
                            fetched = _Fetched(chunk_id, length, ino, trio.Event())
                            nursery.start_soon(self._fetch, fetched)
                            await pieces.send(fetched)
                        await pieces.send(changed)
                    after, _, _ = found[-1]
            except DfsError as e:
                await pieces.send(e)

    async def _fetch(self, fetched: _Fetched) -> None:
        try:
            with transferring(Urgency.BACKGROUND):
                fetched.encoded = await self._chunks.read_encoded(fetched.chunk_id)
        except DfsError as e:
            fetched.error = e
        fetched.done.set()

    async def _recall_sent(self, read: _ReadDifferences, last: bytes) -> None:
        """Note the chunks of the items up to `last`, which an interrupted stream has delivered."""
        after = b""
        while after < last and (found := await read(after)):
            if isinstance(found, SkippedKeys):
                after = found.last
                continue
            self._known.update(_chunk_lengths((key, old) for key, old, _ in found))
            self._known.update(_chunk_lengths((key, new) for key, _, new in found if key <= last))
            after, _, _ = found[-1]
            await self._keep_alive()

    async def _unknown_chunks(self, base: bytes, found: Sequence[Difference]) -> set[bytes]:
        """Return the chunks that must be sent for these differences."""
        self._known.update(_chunk_lengths((key, old) for key, old, _ in found))
        unknown = set()
        for chunk_id, length in _chunk_lengths((key, new) for key, _, new in found).items():
            if chunk_id in self._known:
                continue
            self._search_budget += length
            if not await self._search_base(base, chunk_id):
                unknown.add(chunk_id)
        return unknown

    async def _search_base(self, base: bytes, chunk_id: bytes) -> bool:
        """Note further chunks of the base, within the budget, until this one is among them."""
        while self._searched is not None and self._search_budget > 0:
            try:
                found = await differences(self._there, EMPTY, base, self._searched)
            except FsError as e:  # The stream itself may not need the unreadable node.
                log.warning("the increment may repeat some chunks of its base: %s", e)
                found = []
            if not found:
                self._searched = None
                break
            self._searched, _, _ = found[-1]
            self._search_budget -= sum(len(key) + len(value or b"") for key, _, value in found)
            chunks = _chunk_lengths((key, value) for key, _, value in found)
            self._known.update(chunks)
            if chunk_id in chunks:
                return True
            await self._keep_alive()
        return False

    async def _unreadable(self, head: StreamHead, ino: int, error: DfsError) -> DfsError:
        """Return the error for an unreadable chunk. A partial state must not pass as a backup."""
        try:
            names = await TreePaths(self._there, head.root, {}).path_of(ino)
        except FsError:
            names = None
        file = f"inode {ino:x}" if names is None else os.fsdecode(b"/" + b"/".join(names))
        advice = "start the nodes that do not answer, or " if type(error) is NoQuorum else ""
        volume = head.volume
        if DAMAGED in error.details:
            advice += f"overwrite its damaged pages and run `dfs fsck --repair {volume}`, or "
        return type(error)(
            f"volume {volume} was not sent completely, because {printable(file)} cannot be read:"
            f" {error}; {advice}delete the file or restore an older version (`dfs restore`), and"
            f" then send the current state of the volume; `dfs fsck --lost {volume}` lists all"
            " such files",
            *error.details,
        )


def _grouped(
    found: Sequence[Difference], unsent: set[bytes]
) -> Iterator[tuple[list[tuple[bytes, int, int]], list[Change]]]:
    """Yield the chunks (ID, length, inode) and the items of each frame. Empties `unsent`."""
    wanted: list[tuple[bytes, int, int]] = []
    changed: list[Change] = []
    size = waiting = 0
    for key, _, new in found:
        if unsent and key[TYPE_BYTE] == items.EXTENT and new and (chunk := chunk_of(new)):
            chunk_id, length = chunk
            if chunk_id in unsent:
                unsent.remove(chunk_id)
                ino, _, _ = items.split_key(key)
                wanted.append((chunk_id, length, ino))
                waiting += length
        changed.append((key, new))
        size += len(key) + len(new or b"")
        if len(changed) == ITEMS or size >= ITEM_BYTES or waiting >= CHUNK_BYTES:
            yield wanted, changed
            wanted = []
            changed = []
            size = 0
            waiting = 0
    if changed:
        yield wanted, changed


def _chunk_lengths(changed: Iterable[Change]) -> dict[bytes, int]:
    """Return the plain length of each chunk to which these items refer, by its ID."""
    extents = (value for key, value in changed if key[TYPE_BYTE] == items.EXTENT and value)
    return dict(filter(None, map(chunk_of, extents)))


async def differences(
    there: FixedSession, old: bytes, new: bytes, after: bytes
) -> list[Difference]:
    """Return the next differing items of two trees after a key; empty at the end."""
    while True:
        try:
            return changes(there.nodes.get, old, new, after, BATCH_ITEMS)
        except Missing as e:
            await there.fetch(e.hashes)


def chunk_of(extent: bytes) -> tuple[bytes, int] | None:
    """Return (ID, plain length) of an EXTENT's chunk, or None if the data is inline."""
    fields = items.decode_extent(extent)
    if fields[IN_CHUNK] == 0:  # The data is inline.
        return None
    _, _, chunk_id, _, length = fields
    return chunk_id, length


def chunk_uses(changed: Iterable[Change]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key and the chunk ID of each extent among these items that has a chunk."""
    for key, value in changed:
        if key[TYPE_BYTE] != items.EXTENT or value is None:
            continue
        if chunk := chunk_of(value):
            chunk_id, _ = chunk
            yield key, chunk_id


def inline_size(changed: Sequence[Change]) -> int:
    """Return the bytes of inline file data among these items."""
    extents = [
        items.decode_extent(value)
        for key, value in changed
        if key[TYPE_BYTE] == items.EXTENT and value is not None
    ]
    return sum(length for length, is_in_chunk, *_ in extents if not is_in_chunk)
