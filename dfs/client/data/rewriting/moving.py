"""Moving extents into new chunks, for compaction, draining, cleaning and defragmentation.

Contents and times never change. The data is copied without any lock, and the transaction then
replaces only what is still as it was read. Files share no chunk; `../writing/spill.py` says why.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, islice
from typing import NamedTuple

import trio

from dfs.base.disk_limits import CLEANING_SHARE
from dfs.base.ids import is_paged
from dfs.client.chunks.store import ChunkStore, PreparedChunk, prepare_chunk, using_reserve
from dfs.client.data.contents import FileContents
from dfs.client.data.file_table import FileTable
from dfs.client.data.reader import FileReader
from dfs.client.posix.object_marks import renew_mark, valid_mark
from dfs.client.scheduler.demand import Urgency, transferring
from dfs.client.session.commit.retained_chunks import retain
from dfs.client.session.session import Session
from dfs.client.session.state import timeline_of
from dfs.errors import DfsError, DiskFull, FsError, Outdated
from dfs.volume import extents, items
from dfs.volume.ageing import SHORT_EXTENT, KeyRange
from dfs.volume.extents import Extent
from dfs.volume.view import Txn

PAGE = 256  # items in one read
MAX_EXTENTS = 256  # that `move` puts into one chunk, and that a transaction compares by key

Run = list[Extent]  # neighbours that become one extent


class _FileExtent(NamedTuple):
    ino: int
    extent: Extent


@dataclass(slots=True)
class MoveOutcome:
    """The result of `ExtentMover.move`."""

    copied: int = 0  # bytes
    failure: DfsError | None = None  # of extents that were skipped


def is_inline(extent: Extent) -> bool:
    """Whether the data of an extent is in the tree."""
    return extent.data is not None


def runs_of(found: Iterable[Extent]) -> list[Run]:
    """Group sorted extents that are adjacent within a window."""
    runs: list[Run] = []
    for extent in found:
        if runs and runs[-1][-1].end == extent.offset and extent.offset % items.MAX_EXTENT:
            runs[-1].append(extent)
        else:
            runs.append([extent])
    return runs


class ExtentMover:
    """Moves extents for one session. Its methods raise `DfsError`.

    A file under another session's write lease is left alone, unless the caller `takes_leases`.

    After a rollback, nothing is moved before `note_change`. The work that is due by then comes from
    discarded writes, and a rewrite would keep the volume from receiving an incremental stream.
    """

    def __init__(
        self,
        session: Session,
        chunks: ChunkStore,
        reader: FileReader,
        contents: FileContents,
        table: FileTable,
    ) -> None:
        self.extents_saved = 0
        self._session = session
        self._chunks = chunks
        self._reader = reader
        self._contents = contents
        self._table = table
        self._params_at_change = session.params

    def note_change(self) -> None:
        """Record that a program of this client has changed data."""
        self._params_at_change = self._session.params

    @property
    def _is_rolled_back(self) -> bool:
        return timeline_of(self._session.params) != timeline_of(self._params_at_change)

    async def move(
        self,
        ranges: Iterable[KeyRange],
        is_wanted: Callable[[Extent], bool],
        *,
        takes_leases: bool = False,
        frees_chunks: bool = False,
    ) -> MoveOutcome:
        """Move the wanted extents of sorted, disjoint ranges.

        A caller that `frees_chunks` may use a part of the reserve of full disks.
        """
        outcome = MoveOutcome()

        async def move_batch(batch: list[_FileExtent]) -> None:
            if self._is_rolled_back:
                return
            ino = batch[0].ino
            if self._session.rights(ino).leased_elsewhere and not takes_leases:
                return
            runs = runs_of(each.extent for each in batch)
            try:
                pieces = await self._read(runs)
            except FsError as e:  # One lost chunk must not hold up the other files.
                outcome.failure = e
                return
            try:
                outcome.copied += await self._write(
                    ino, runs, pieces, takes_leases=takes_leases, frees_chunks=frees_chunks
                )
            except Outdated as e:  # A GC cycle has begun. A later call copies them again.
                outcome.failure = e

        waiting: list[_FileExtent] = []
        for first, end in ranges:
            start: bytes | None = first
            while start is not None:
                found, start = await self._session.peek(partial(_read_page, start, end))
                for each in found:
                    if is_wanted(each.extent):
                        if waiting and not _fits(waiting, each):
                            await move_batch(waiting)
                            waiting = []
                        waiting.append(each)
                await trio.lowlevel.checkpoint()
        if waiting:
            await move_batch(waiting)
        return outcome

    async def join(self, ino: int, runs: Sequence[Run]) -> int:
        """Copy runs into one chunk, with zeros for their holes. Returns the bytes copied."""
        if self._is_rolled_back:
            return 0
        pieces = await self._read(runs)
        return await self._write(ino, runs, pieces, takes_leases=False, frees_chunks=False)

    async def _read(self, runs: Sequence[Run]) -> list[memoryview]:
        plan = [p for run in runs for p in extents.plan_read(run, run[0].offset, span(run))]
        with transferring(Urgency.BACKGROUND):
            return await self._reader.fetch(plan)

    async def _write(
        self,
        ino: int,
        runs: Sequence[Run],
        pieces: list[memoryview],
        *,
        takes_leases: bool,
        frees_chunks: bool,
    ) -> int:
        session = self._session
        await session.wait_to_retain()
        began = session.cluster.clock.elapsed_ns()
        least = session.min_gc_epoch
        paged = session.allows_format_6 and any(map(_has_pages, runs))
        chunk = await prepare_chunk(self._chunks, pieces, paged=paged)
        put = partial(self._chunks.put_prepared, chunk, durable=True, least=least)
        try:
            with transferring(Urgency.BACKGROUND):
                gc_epoch = await put()
        except DiskFull:
            if not frees_chunks:
                raise
            with using_reserve(self._chunks, CLEANING_SHARE):
                gc_epoch = await put()
        *chunk_offsets, size = accumulate(map(span, runs), initial=0)
        new = [
            extents.in_chunk(run[0].offset, span(run), chunk.chunk_id, chunk_offset, size)
            for run, chunk_offset in zip(runs, chunk_offsets, strict=True)
        ]
        if takes_leases or not session.rights(ino).leased_elsewhere:
            op = partial(self._replace, ino, runs, new, chunk)
            saved = await session.transact(op, oldest=gc_epoch or began)
            self.extents_saved += saved
            if (file := self._table.files.get(ino)) is not None:
                file.cached_extents = None
        return size

    def _replace(
        self, ino: int, runs: Sequence[Run], new: Sequence[Extent], chunk: PreparedChunk, txn: Txn
    ) -> int:
        """Replace what is unchanged of each run, and return the number of extents saved."""
        if self._is_rolled_back:
            return 0
        retain(txn, chunk.chunk_id, chunk.buffers)
        mark = valid_mark(txn, ino)  # Copies of an S3 object keep its ETag.
        saved = 0
        for run, copy in zip(runs, new, strict=True):
            if _replace_by_key(txn, ino, run, copy) or self._contents.replace(
                txn, ino, run, [copy]
            ):
                saved += len(run) - 1
            else:
                saved += self._contents.replace_unchanged(txn, ino, run, [copy])
        renew_mark(txn, ino, mark, removes_old=self._session.allows_format_6)
        return saved


def span(run: Run) -> int:
    """The bytes of the extent that replaces a run."""
    return run[-1].end - run[0].offset


def _has_pages(run: Run) -> bool:
    """Whether a run comes from small writes, so that it is probably read in small pieces too."""
    return any(e.length < SHORT_EXTENT or is_paged(e.chunk_id) for e in run)


def _replace_by_key(txn: Txn, ino: int, run: Run, copy: Extent) -> bool:
    """Replace a short, unchanged run without holes. Writes to other ranges do not conflict."""
    if len(run) > MAX_EXTENTS or sum(e.length for e in run) != copy.length:
        return False
    for extent in run:
        _, key, value = extent.put(ino)
        if txn.get(key) != value:
            return False
    txn.extend(extents.plan_write(ino, run, [copy]))
    return True


def _read_page(start: bytes, end: bytes, txn: Txn) -> tuple[list[_FileExtent], bytes | None]:
    """Return the first extents of a range, and the key at which it continues, if it does."""
    page = list(islice(txn.view.scan(start, end), PAGE))
    found = []
    for key, value in page:
        ino, kind, _ = items.split_key(key)
        if kind == items.EXTENT:
            (extent,) = extents.decode([(key, value)])
            found.append(_FileExtent(ino, extent))
    if len(page) < PAGE:
        return found, None
    last_key, _ = page[-1]
    return found, last_key + b"\0"


def _fits(batch: list[_FileExtent], following: _FileExtent) -> bool:
    """Whether an extent can share a chunk with those before it.

    Pages are read at different times, so an extent may overlap an outdated one before it.
    """
    return (
        following.ino == batch[-1].ino
        and following.extent.offset >= batch[-1].extent.end
        and len(batch) < MAX_EXTENTS
        and sum(each.extent.length for each in batch) + following.extent.length <= items.MAX_EXTENT
    )
