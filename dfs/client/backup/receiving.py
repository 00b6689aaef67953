"""Writes the contents of a backup stream into a volume.

An exclusive session commits each frame of items as one transaction, in stream order. Each
transaction also writes the *cursor*, an item that names the target tree and the last key received.
After an interruption, the receiver skips the stream up to that key. The last transaction removes
the cursor, and the volume's root must then equal the root in the header.

If the volume holds part of a different state, a full stream overwrites it. Items that the stream
lacks are removed along the way, and existing chunks are reused.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import NamedTuple

import trio

from dfs.base.codec import pack, unpack
from dfs.chunks.format import ChunkHeader
from dfs.client.backup.format import Change, PartEnd, StreamChunk, StreamHead, StreamReader, effect
from dfs.client.backup.incoming import IncomingChunks
from dfs.client.backup.sending import chunk_uses, inline_size
from dfs.client.data.replication import admit_chunk
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.session import Session
from dfs.client.volumes.settings import VolumeSettings, read_settings
from dfs.errors import Corrupt, DfsError, InvalidArgument, Outdated
from dfs.volume import items
from dfs.volume.view import Txn, View

PUTS = 8  # chunks that are stored at the same time
GROUPS = 2  # frames of items that may wait to be committed
CHECKPOINT_TIMEOUT = 300.0  # seconds for the final checkpoint
SCAN = 1024  # items looked at in one go
CURSOR = items.xattr_key(items.REGISTRY_INO, b"dfs.receiving")  # no file has this inode number


class ReceiveCursor(NamedTuple):
    """The progress of a partly received volume: it has the stream's items up to `key`."""

    root: bytes
    base: bytes | None
    key: bytes
    over: bool  # items of another state follow `key`

    def encode(self) -> bytes:
        """The value of the item CURSOR."""
        return items.encode_xattr(pack(tuple(self)))


def read_cursor(txn: Txn) -> ReceiveCursor | None:
    """The cursor of a volume that has not arrived completely."""
    value = txn.get(CURSOR)
    return None if value is None else ReceiveCursor(*unpack(items.decode_xattr(value)))


@dataclass(slots=True)
class ReceiveResult:
    """The result of receiving a stream. `size` is in uncompressed bytes of file data."""

    items: int = 0
    chunks: int = 0
    size: int = 0
    stored: int = 0  # bytes that the cluster did not have, as they are stored
    seq: int = 0  # of the volume's journal
    resumed: bool = False
    snapshot: str = ""  # under which it is kept
    root: bytes = b""
    before: str = ""  # the snapshot that saved local changes, if there were any
    settings: VolumeSettings = field(default_factory=VolumeSettings)  # in the tree that has arrived
    repeated: bool = False  # the volume had this state already
    applied: bool = True  # False: the volume's files were left as they were
    history: str | None = None  # the source's retention policy, which an increment does not apply
    history_minimum: str | None = None  # likewise
    history_budget: str | int | None = None  # likewise


class _Group(NamedTuple):
    """A frame of items, and the pending puts of the chunks that preceded it."""

    changed: Sequence[Change]
    puts: list[trio.Event]


class StreamReceiver:
    """Fills one volume from one stream."""

    def __init__(
        self,
        session: Session,
        landing: IncomingChunks,
        reader: StreamReader,
        progress: Callable[[int], None] = lambda _: None,
    ) -> None:
        """`session` must be exclusive. `progress` receives each amount of file data."""
        self.received = ReceiveResult()
        self._session = session
        self._landing = landing
        self._reader = reader
        self._progress = progress
        self._at = b""  # the last key that has been committed
        self._over = False  # items of another state follow that key
        self._failure: DfsError | None = None  # of storing

    async def run(self, head: StreamHead) -> ReceiveResult:
        """Receive everything after the first header. Received data stays after an error.

        Raises `Corrupt`, `Cut`, `InvalidArgument` if the stream starts too late, and storage
        errors.
        """
        await self._begin(head)
        error: Exception | None = None
        groups, ready = trio.open_memory_channel[_Group](GROUPS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._commit_all, head, ready, nursery.cancel_scope)
            try:
                await self._read(groups, nursery)
            except (DfsError, OSError) as e:
                error = e
            await groups.aclose()  # what has arrived is committed in any case
        if error := self._failure or error:
            raise error
        await self._finish(head)
        self.received.settings = await read_settings(self._session)
        self.received.stored = self._landing.stored
        return self.received

    async def _begin(self, head: StreamHead) -> None:
        """Determine from the volume's cursor where to start."""

        def look(txn: Txn) -> tuple[ReceiveCursor | None, bool]:
            return read_cursor(txn), next(iter(self._session.view.scan()), None) is None

        await self._session.refresh()
        cursor, empty = await self._session.read(look)
        if cursor is not None and (cursor.root, cursor.base) == (head.root, head.base):
            self._at, self._over = cursor.key, cursor.over
            self.received.resumed = True
        elif head.base is None and not empty:
            self._over = True
        if head.after > self._at:
            raise InvalidArgument(
                "the stream resumes at a later point than this volume has received: send it again"
                " without --resume"
            )
        if self._over and not self.received.resumed:  # the earlier stream can no longer resume
            fresh = ReceiveCursor(head.root, head.base, b"", over=True).encode()
            await self._session.transact(lambda txn: txn.put(CURSOR, fresh))

    # ------------------------------------------------------------------------------------ reading

    async def _read(self, groups: trio.MemorySendChannel[_Group], nursery: trio.Nursery) -> None:
        cap = trio.CapacityLimiter(PUTS)
        puts: list[trio.Event] = []
        while True:
            frame = await self._reader.next()
            if isinstance(frame, StreamChunk):
                await admit_chunk(self._session.cluster, frame.chunk_id)
                done = trio.Event()
                puts.append(done)
                await cap.acquire_on_behalf_of(done)
                nursery.start_soon(self._put, frame, done, cap)
            elif isinstance(frame, PartEnd):
                if frame.last:
                    return
            elif not isinstance(frame, StreamHead):
                await groups.send(_Group(frame, puts))
                puts = []

    async def _put(self, chunk: StreamChunk, done: trio.Event, cap: trio.CapacityLimiter) -> None:
        length = ChunkHeader.parse(chunk.encoded).length
        try:
            await self._landing.put(chunk)
        except DfsError as e:
            self._failure = self._failure or e
        self.received.chunks += 1
        self.received.size += length
        self._progress(length)
        cap.release_on_behalf_of(done)
        done.set()

    # --------------------------------------------------------------------------------- committing

    async def _commit_all(
        self, head: StreamHead, ready: trio.MemoryReceiveChannel[_Group], scope: trio.CancelScope
    ) -> None:
        try:
            async for group in ready:
                for done in group.puts:
                    await done.wait()
                if self._failure is not None:
                    break
                changed = [change for change in group.changed if change[0] > self._at]
                if changed:
                    await self._commit(head, changed)
        except DfsError as e:
            self._failure = self._failure or e
        if self._failure is not None:
            scope.cancel()

    async def _commit(self, head: StreamHead, changed: Sequence[Change]) -> None:
        last = changed[-1][0]
        if self._over:
            await self._clear(last + b"\0", {key for key, _ in changed})
        named = [chunk_id for _, chunk_id in chunk_uses(changed)]
        wanted = [effect(key, value) for key, value in changed]
        cursor = ReceiveCursor(head.root, head.base, last, self._over).encode()

        def write(txn: Txn) -> None:
            txn.extend(wanted)
            txn.put(CURSOR, cursor)

        while True:
            oldest = await self._landing.make_durable(named)
            try:
                await self._session.transact(write, oldest=oldest)
                break
            except Outdated:
                self._landing.mark_outdated(named)
        self._landing.mark_referenced(named)
        self._at = last
        self.received.items += len(changed)
        inline = inline_size(changed)
        self.received.size += inline
        self._progress(inline)

    async def _clear(self, end: bytes | None, spared: set[bytes]) -> None:
        """Remove the items between the current position and `end`, except those in `spared`."""
        start = self._at + b"\0"
        while True:
            found = await self._session.read(partial(_scan, self._session.view, start, end))
            gone = [key for key, _ in found if key not in spared and key != CURSOR]

            def remove(txn: Txn, gone: Sequence[bytes] = gone) -> None:
                for key in gone:
                    txn.delete(key)

            if gone:
                await self._session.transact(remove)
            if len(found) < SCAN:
                return
            start = found[-1][0] + b"\0"

    async def _finish(self, head: StreamHead) -> None:
        """Remove the cursor, and verify the root of the volume."""
        if self._over:
            await self._clear(None, set())
        await self._session.transact(lambda txn: txn.delete(CURSOR))
        now_is = await force_checkpoint(
            self._session.cluster, self._session.volume, deadline=CHECKPOINT_TIMEOUT
        )
        if now_is.root != head.root:
            raise Corrupt(
                f"the received volume has tree root {now_is.root.hex()[:16]}, but the stream"
                f" declares {head.root.hex()[:16]}: the stream was not made from a single restore"
                " point; send it again"
            )
        self.received.seq = now_is.seq


def _scan(view: View, start: bytes, end: bytes | None, _: Txn) -> list[tuple[bytes, bytes]]:
    return [*islice(view.scan(start, end), SCAN)]
