"""Writes the final state of an intact chain into a new volume, without any earlier state.

The backups are read from the newest to the oldest, so the first change of a key is its final one.
A chunk is stored only if a final item refers to it. The cluster thus needs room for the result,
however much the volume was rewritten between its backups. A repeated restore reads the chain again,
but stores no chunk twice.

A chunk precedes the first item of its backup that refers to it. If that item is outdated and a
later one is not, the chunk has already been passed over, and its part is read again at the end.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

import trio

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import Chain
from dfs.admin.backups.chunk_loader import ChunkLoader
from dfs.admin.backups.contents import BackupReader, ByteProgress
from dfs.admin.backups.salvage.reading import DamagedParts, PartPlace
from dfs.client.backup.format import Change, PartEnd, StreamChunk, StreamHead, StreamReader
from dfs.client.backup.incoming import MAX_BUFFERED
from dfs.client.backup.receiving import CHECKPOINT_TIMEOUT, CURSOR
from dfs.client.backup.sending import chunk_uses
from dfs.client.backup.stores import ObjectStore
from dfs.client.backup.target import MakeChunks, create_with
from dfs.client.registry import Registry
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.session import Session
from dfs.errors import Corrupt, DfsError
from dfs.system.scratch import Scratch, ScratchMap, ScratchSet


class _FrameGroup(NamedTuple):
    """A frame of items, and the chunks that have preceded it."""

    place: PartPlace
    chunks: list[StreamChunk]
    changes: Sequence[Change]


async def write_final_state(
    volumes: Registry,
    staging: str,
    store: ObjectStore,
    chain: Chain,
    make_chunks: MakeChunks,
    identities: AgeIdentities,
    *,
    by: str,
    final_name: str,
    progress: ByteProgress,
) -> None:
    """Create the volume `staging`, or complete it if it has a part of the same state.

    Raises `Corrupt` if a backup is damaged, and the errors of the store and the cluster.
    """
    backups = _ChainReader(store, chain, identities, progress)
    head = await backups.open_newest()

    async def write(session: Session) -> None:
        with Scratch() as scratch:
            loader = ChunkLoader(session, make_chunks({"salt": head.salt}), scratch)
            merger = _StateMerger(loader, scratch)
            await _pipe(backups, merger.add)
            await loader.finish(DamagedParts(store, identities), chain, merger.passed_over)
        await session.transact(lambda txn: txn.delete(CURSOR))  # of an interrupted full stream
        written = await force_checkpoint(
            session.cluster, session.volume, deadline=CHECKPOINT_TIMEOUT
        )
        if written.root != head.root:
            raise Corrupt(f"the backups do not add up to the state of backup {chain[-1].name}")

    full_head = replace(head, base=None)
    await create_with(volumes, staging, full_head, write, by=by, final_name=final_name)


async def measure_chunks(
    store: ObjectStore,
    chain: Chain,
    identities: AgeIdentities,
    progress: ByteProgress,
    sizes: ScratchMap[bytes, int],
    *,
    every_state: bool,
) -> bytes:
    """Add the stored size of each chunk of the final state to `sizes`, and return the salt.

    Raises `Corrupt` if a backup is damaged, and the errors of the store.
    """
    backups = _ChainReader(store, chain, identities, progress)
    head = await backups.open_newest()
    with Scratch() as scratch:
        keys = _DecidedKeys(scratch)
        found = ScratchMap[bytes, int](scratch)
        needed = ScratchSet[bytes](scratch)

        async def note(group: _FrameGroup) -> None:
            for chunk in group.chunks:
                found[chunk.chunk_id] = len(chunk.encoded)
            final: list[Change] = [*keys.final_items(group)]
            needed.update(chunk_id for _, chunk_id in chunk_uses(final))

        await _pipe(backups, note)
        for chunk_id, size in found.items():
            if every_state or chunk_id in needed:
                sizes[chunk_id] = size
    return head.salt


class _ChainReader:
    """Reads and verifies the backups of a chain, the newest first."""

    def __init__(
        self, store: ObjectStore, chain: Chain, identities: AgeIdentities, progress: ByteProgress
    ) -> None:
        self._readers = [BackupReader(store, backup, progress) for backup in chain]
        self._identities = identities
        self._streams: dict[int, StreamReader] = {}  # by index, while they are being read

    async def open_newest(self) -> StreamHead:
        return await self._open(len(self._readers) - 1)

    async def _open(self, index: int) -> StreamHead:
        stream = self._streams[index] = self._readers[index].stream(self._identities)
        head = await stream.head()
        self._readers[index].check_root(head.root)
        return head

    async def send_all(self, groups: trio.MemorySendChannel[_FrameGroup]) -> None:
        for index in reversed(range(len(self._readers))):
            if index not in self._streams:
                await self._open(index)
            await _send_groups(self._streams.pop(index), index, groups)


async def _send_groups(
    stream: StreamReader, index: int, groups: trio.MemorySendChannel[_FrameGroup]
) -> None:
    """Send the rest of a stream whose first header has been read."""
    place = PartPlace(index, 1)
    chunks: list[StreamChunk] = []
    size = 0
    while True:
        frame = await stream.next()
        if isinstance(frame, StreamHead):
            place = PartPlace(index, frame.part)
            continue
        if isinstance(frame, StreamChunk):
            chunks.append(frame)
            size += len(frame.encoded)
            if size < MAX_BUFFERED:  # No sender reaches this, but a stream is untrusted input.
                continue
        changes = () if isinstance(frame, StreamChunk | PartEnd) else frame
        await groups.send(_FrameGroup(place, chunks, changes))
        chunks = []
        size = 0
        if isinstance(frame, PartEnd) and frame.last:
            return


class _DecidedKeys:
    """Selects the first change of each key."""

    def __init__(self, scratch: Scratch) -> None:
        self._scratch = scratch
        self._decided = ScratchSet[bytes](scratch)  # tags of keys, since a key can contain a name

    def final_items(self, group: _FrameGroup) -> list[tuple[bytes, bytes]]:
        final = []
        for key, value in group.changes:
            tag = self._scratch.tag(key)
            if tag in self._decided:
                continue
            if group.place.backup > 0:  # Nothing follows the full backup, which is the largest.
                self._decided.add(tag)
            if value is not None:
                final.append((key, value))
        return final


class _StateMerger:
    """Commits the final items, and stores their chunks."""

    def __init__(self, loader: ChunkLoader, scratch: Scratch) -> None:
        self.passed_over = ScratchMap[bytes, PartPlace](scratch)  # by chunk ID
        self._loader = loader
        self._keys = _DecidedKeys(scratch)

    async def add(self, group: _FrameGroup) -> None:
        if final := self._keys.final_items(group):
            await self._loader.commit(final)
        for chunk in group.chunks:
            if not self._loader.needs(chunk.chunk_id):
                self.passed_over[chunk.chunk_id] = group.place
        await self._loader.store(group.chunks)


async def _pipe(backups: _ChainReader, consume: Callable[[_FrameGroup], Awaitable[None]]) -> None:
    """Read the next group while the previous one is consumed. Raises the first error of either."""
    errors: list[DfsError | OSError] = []
    groups, ready = trio.open_memory_channel[_FrameGroup](0)

    async def read() -> None:
        with groups:
            try:
                await backups.send_all(groups)
            except (DfsError, OSError) as e:
                errors.append(e)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        try:
            async for group in ready:
                await consume(group)
        except (DfsError, OSError) as e:
            errors.append(e)
            nursery.cancel_scope.cancel()
    if errors:
        raise errors[0]
