"""Giving the data of a volume another number of copies, after `redundancy.set_copies`.

The number is part of a chunk's id.  So each chunk is stored once more under the id that asks for
the new one, as it is encoded, and then the extents that name it are replaced if they are still in
place.  Whatever interrupts that, the next time goes on with what is left.  What nothing names any
more is collected; past states keep the old copies as long as they are kept.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import NamedTuple

import trio

from dfs.base.ids import copies_of, with_copies
from dfs.chunks.format import ChunkHeader
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.store import PreparedChunk
from dfs.client.data.contents import FileContents
from dfs.client.data.replication import read_copies
from dfs.client.posix.namespace import Namespace
from dfs.client.session.session import Session
from dfs.errors import DfsError, NotFound, Outdated
from dfs.volume import extents, items
from dfs.volume.items import GROUP_SIZE
from dfs.volume.salvage import LOST_CHUNK
from dfs.volume.view import Txn

PAGE = 5000  # items of a volume that are looked at in one go
BATCH = 500  # extents that are replaced in one transaction
BATCH_BYTES = 64 << 20  # of their chunks
AT_ONCE = 8  # chunks that are copied at a time
ATTEMPTS = 5  # of a batch that the collector's rounds are quicker than
PASSES = 5  # through the volume: mounts may hear of the new number a moment late


class ExtentToRecopy(NamedTuple):
    """An extent that names a chunk with another number of copies."""

    ino: int
    extent: extents.Extent


class RecopyResult(NamedTuple):
    """What was done."""

    chunks: int
    bytes: int
    lost: int  # chunks that nobody has; `dfs fsck --lost` names their files


async def recopy(
    session: Session,
    namespace: Namespace,
    chunks: ChunkClient,
    told: Callable[[int], None] = lambda _size: None,
) -> RecopyResult:
    """Have all data of a volume ask for as many copies as what is written now.

    `told(bytes)` is called for each chunk that is done.  Raises what reading and writing raise.
    """
    copies = await read_copies(session)
    work = _Recopying(
        session, FileContents(namespace, clear_privileges=False), chunks, copies, told
    )
    for _ in range(PASSES):
        before = work.chunks
        await work.run()
        if work.chunks == before:
            break
    return RecopyResult(work.chunks, work.bytes, len(work.lost) - 1)


class _Recopying:
    def __init__(
        self,
        session: Session,
        contents: FileContents,
        chunks: ChunkClient,
        copies: int,
        told: Callable[[int], None],
    ) -> None:
        self._session = session
        self._contents = contents
        self._chunks = chunks
        self._copies = copies
        self._told = told
        self.chunks = self.bytes = 0
        self.lost = {LOST_CHUNK}

    async def run(self) -> None:
        """Go through the volume once."""
        waiting: list[ExtentToRecopy] = []
        sizes: dict[bytes, int] = {}
        after = b""
        while page := await self._session.read(partial(_page, after=after)):
            after = page[-1][0]
            for place in self._others(page):
                waiting.append(place)
                sizes[place.extent.chunk_id] = place.extent.chunk_length
                if len(waiting) >= BATCH or sum(sizes.values()) >= BATCH_BYTES:
                    await self._replace(waiting)
                    waiting, sizes = [], {}
        if waiting:
            await self._replace(waiting)

    def _others(self, page: Iterable[tuple[bytes, bytes]]) -> Iterator[ExtentToRecopy]:
        for key, value in page:
            if key[GROUP_SIZE - 1] == items.EXTENT:
                (extent,) = extents.decode([(key, value)])
                chunk_id = extent.chunk_id
                if chunk_id and copies_of(chunk_id) != self._copies and chunk_id not in self.lost:
                    yield ExtentToRecopy(int.from_bytes(key[:8], "big"), extent)

    async def _replace(self, places: list[ExtentToRecopy]) -> None:
        """Store the chunks anew and have the extents name those."""
        for attempt in range(ATTEMPTS):
            began, least = self._session.cluster.clock.elapsed_ns(), self._session.least_stamp
            new, stamps = await self._store({p.extent.chunk_id for p in places}, least)

            def op(txn: Txn, new: dict[bytes, bytes] = new) -> None:
                for ino, extent in places:
                    if extent.chunk_id in new:
                        other = extent._replace(chunk_id=new[extent.chunk_id])
                        self._contents.replace(txn, ino, [extent], [other])

            if not new:
                return
            try:
                await self._session.transact(op, oldest=min(stamps) or began)
            except Outdated:  # a round of the collector has begun since
                if attempt == ATTEMPTS - 1:
                    raise
            else:
                break
        lengths = {p.extent.chunk_id: p.extent.chunk_length for p in places}
        lengths = {chunk_id: n for chunk_id, n in lengths.items() if chunk_id in new}
        self.chunks += len(lengths)
        self.bytes += sum(lengths.values())

    async def _store(
        self, wanted: Iterable[bytes], least: int
    ) -> tuple[dict[bytes, bytes], list[int]]:
        """The new ids of some chunks, which are durable then, and their stamps."""
        new: dict[bytes, bytes] = {}
        stamps: list[int] = []
        errors: list[DfsError] = []
        left = iter(sorted(wanted))

        async def work() -> None:
            for chunk_id in left:
                if errors:
                    return
                try:
                    encoded = await self._chunks.read_encoded(chunk_id)
                    header = ChunkHeader.parse(encoded)
                    other = with_copies(header.chunk_id, self._copies)
                    prepared = PreparedChunk(other, (encoded,), ())
                    stamp = await self._chunks.put_prepared(prepared, durable=True, least=least)
                except NotFound:
                    self.lost.add(chunk_id)
                except DfsError as e:
                    errors.append(e)
                else:
                    new[chunk_id] = other
                    stamps.append(stamp)
                    self._told(header.length)

        async with trio.open_nursery() as nursery:
            for _ in range(AT_ONCE):
                nursery.start_soon(work)
        if errors:
            raise errors[0]
        return new, stamps


def _page(txn: Txn, after: bytes) -> list[tuple[bytes, bytes]]:
    return list(islice(txn.view.scan(after + b"\0" if after else b""), PAGE))
