"""Converting a volume's existing data to a new redundancy class, after `set_copies`.

The class is part of a chunk's ID. Each chunk is therefore stored again under a new ID, without
decoding it, and the extents that reference it are replaced if they are unchanged. An interrupted
run can be repeated and continues with what is left. The old chunks are collected once no restore
point references them.
"""

from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import NamedTuple

import trio

from dfs.base.ids import redundancy_for, redundancy_of
from dfs.chunks.format import ChunkHeader
from dfs.client.chunks.client import ChunkClient
from dfs.client.data.contents import FileContents, find_extents
from dfs.client.data.replication import read_copies
from dfs.client.posix.namespace import Namespace
from dfs.client.posix.object_marks import renew_mark, valid_mark
from dfs.client.session.session import Session
from dfs.env import Buffer
from dfs.errors import DfsError, NotFound, Outdated
from dfs.system.scratch import Scratch, ScratchSet
from dfs.volume import extents, items
from dfs.volume.fsck.salvage import LOST_CHUNK
from dfs.volume.items import GROUP_SIZE
from dfs.volume.view import Txn

PAGE = 5000  # items per read of the volume
BATCH = 500  # extents that are replaced in one transaction
BATCH_BYTES = 64 << 20  # of their chunks
PARALLEL = 8  # chunks that are copied at a time
ATTEMPTS = 5  # per batch, if new GC cycles keep invalidating its chunks
PASSES = 5  # over the volume, because mounts may learn the new class slightly late


class ExtentToRecopy(NamedTuple):
    """An extent whose chunk may have to be stored again."""

    ino: int
    extent: extents.Extent


class RecopyResult(NamedTuple):
    """The totals of a `recopy` run."""

    chunks: int
    bytes: int
    lost: int  # chunks that no server has; `dfs fsck --lost` lists their files


async def recopy(
    session: Session,
    namespace: Namespace,
    chunks: ChunkClient,
    progress: Callable[[int], None] = lambda _size: None,
) -> RecopyResult:
    """Convert all data of the volume to its current replication factor or scheme.

    `progress(bytes)` is called after each chunk. Read and write errors are raised.
    """
    copies = await read_copies(session)
    work = ExtentRecopier(
        session, FileContents(namespace, clear_privileges=False), chunks, copies, progress
    )
    for _ in range(PASSES):
        before = work.chunks
        await work.run()
        if work.chunks == before:
            break
    return RecopyResult(work.chunks, work.bytes, work.lost_chunks)


async def recopy_extents(
    session: Session,
    contents: FileContents,
    chunks: ChunkClient,
    found: list[ExtentToRecopy],
    replaced: Callable[[int], None] = lambda _ino: None,
) -> int:
    """Convert those of the extents that are still current. Returns how many have a lost chunk.

    `replaced(inode)` is called for the files whose extents may have changed.
    """

    def current(txn: Txn) -> list[ExtentToRecopy]:
        return [
            x for x in found if x.extent in find_extents(txn, x.ino, x.extent.offset, x.extent.end)
        ]

    work = ExtentRecopier(session, contents, chunks, await read_copies(session), lambda _size: None)
    try:
        await work.replace(await session.read(current))
    finally:
        for ino, _ in found:
            replaced(ino)
    return sum(extent.chunk_id in work.lost for _, extent in found)


class ChunkExtentScan:
    """An asynchronous iterator over pages of a volume's extents that refer to chunks."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._after = b""

    def __aiter__(self) -> ChunkExtentScan:
        return self

    async def __anext__(self) -> list[ExtentToRecopy]:
        await trio.lowlevel.checkpoint()
        page = await self._session.read(partial(_page, after=self._after))
        if not page:
            raise StopAsyncIteration
        self._after, _ = page[-1]
        found = []
        for key, value in page:
            if key[GROUP_SIZE - 1] == items.EXTENT:
                (extent,) = extents.decode([(key, value)])
                if extent.chunk_id:
                    found.append(ExtentToRecopy(int.from_bytes(key[:8], "big"), extent))
        return found


class ExtentRecopier:
    """Stores chunks under new IDs without decoding them, and updates their extents."""

    def __init__(
        self,
        session: Session,
        contents: FileContents,
        chunks: ChunkClient,
        copies: int,
        progress: Callable[[int], None],
    ) -> None:
        self._session = session
        self._contents = contents
        self._chunks = chunks
        self._copies = copies
        self._progress = progress
        self.chunks = self.bytes = self.lost_chunks = 0
        self.lost = ScratchSet[bytes](Scratch())
        self.lost.add(LOST_CHUNK)

    async def run(self) -> None:
        """Go through the volume once."""
        waiting: list[ExtentToRecopy] = []
        sizes: dict[bytes, int] = {}
        async for found in ChunkExtentScan(self._session):
            for item in filter(self._is_unconverted, found):
                waiting.append(item)
                sizes[item.extent.chunk_id] = item.extent.chunk_length
                if len(waiting) >= BATCH or sum(sizes.values()) >= BATCH_BYTES:
                    await self.replace(waiting)
                    waiting = []
                    sizes = {}
        if waiting:
            await self.replace(waiting)

    def _is_unconverted(self, item: ExtentToRecopy) -> bool:
        chunk_id = item.extent.chunk_id
        wanted = redundancy_for(self._copies, item.extent.chunk_length)
        return redundancy_of(chunk_id) != wanted and chunk_id not in self.lost

    async def read_chunk(self, chunk_id: bytes) -> Buffer:
        """Return the encoded chunk to store in place of one. Raises `NotFound` if it is lost."""
        return await self._chunks.read_encoded(chunk_id)

    def replacement(self, extent: extents.Extent, new_id: bytes) -> list[extents.Extent]:
        """Return what replaces an extent whose chunk has been stored under a new ID."""
        return [extent._replace(chunk_id=new_id)]

    async def replace(self, batch: list[ExtentToRecopy]) -> None:
        """Store the chunks under their new IDs, and update the extents."""
        for attempt in range(ATTEMPTS):
            began = self._session.cluster.clock.elapsed_ns()
            least = self._session.min_gc_epoch
            new, gc_epochs = await self._store({p.extent.chunk_id for p in batch}, least)
            op = partial(self._update_extents, batch, new)
            if not new:
                return
            try:
                await self._session.transact(op, oldest=min(gc_epochs) or began)
            except Outdated:  # a new GC cycle has started
                if attempt == ATTEMPTS - 1:
                    raise
            else:
                break
        lengths = {p.extent.chunk_id: p.extent.chunk_length for p in batch}
        lengths = {chunk_id: n for chunk_id, n in lengths.items() if chunk_id in new}
        self.chunks += len(lengths)
        self.bytes += sum(lengths.values())

    def _update_extents(
        self, batch: list[ExtentToRecopy], new: dict[bytes, bytes], txn: Txn
    ) -> None:
        batch = [each for each in batch if each.extent.chunk_id in new]
        marks = {ino: valid_mark(txn, ino) for ino in dict.fromkeys(ino for ino, _ in batch)}
        for ino, extent in batch:
            others = self.replacement(extent, new[extent.chunk_id])
            self._contents.replace(txn, ino, [extent], others)
        for ino, mark in marks.items():  # Copies of an S3 object keep its ETag.
            renew_mark(txn, ino, mark, removes_old=self._session.allows_format_6)

    async def _store(
        self, wanted: Iterable[bytes], least: int
    ) -> tuple[dict[bytes, bytes], list[int]]:
        """Store chunks durably under new IDs. Returns old ID -> new ID, and their GC epochs."""
        new: dict[bytes, bytes] = {}
        gc_epochs: list[int] = []
        errors: list[DfsError] = []
        lost: list[bytes] = []
        left = iter(sorted(wanted))

        async def work() -> None:
            for chunk_id in left:
                if errors:
                    return
                try:
                    encoded = await self.read_chunk(chunk_id)
                    header = ChunkHeader.parse(encoded)
                    prepared = await self._chunks.prepare_encoded(encoded, self._copies)
                    gc_epoch = await self._chunks.put_prepared(prepared, durable=True, least=least)
                except NotFound:
                    lost.append(chunk_id)
                except DfsError as e:
                    errors.append(e)
                else:
                    new[chunk_id] = prepared.chunk_id
                    gc_epochs.append(gc_epoch)
                    self._progress(header.length)

        async with trio.open_nursery() as nursery:
            for _ in range(PARALLEL):
                nursery.start_soon(work)
        if errors:
            raise errors[0]
        self.lost_chunks += sum(chunk_id not in self.lost for chunk_id in lost)
        self.lost.update(lost)
        return new, gc_epochs


def _page(txn: Txn, after: bytes) -> list[tuple[bytes, bytes]]:
    return list(islice(txn.view.scan(after + b"\0" if after else b""), PAGE))
