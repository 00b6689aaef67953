"""Cleaning: copying the live parts of mostly dead chunks, so that the chunks can be freed.

`dfs.volume.dead_space` has the rule. A metadata node knows how much of each chunk is in use
(`dfs.metadata.sums`), and names the chunks. A client asks it only when it has itself overwritten or
removed enough data to make cleaning due. It then scans the volume for the extents of those chunks,
and replaces each that is still unchanged. Contents and times never change.

A client that has discarded nothing never cleans. Otherwise, a look at a received backup would
change the volume's tree, and the next stream would find local changes.
"""

import logging
from collections.abc import Container
from functools import partial
from itertools import accumulate, groupby, islice

import trio

from dfs.base.disk_limits import CLEANING_SHARE
from dfs.client.chunks.store import ChunkStore, using_reserve
from dfs.client.data.file_table import FileTable
from dfs.client.data.reader import FileReader
from dfs.client.data.tasks import BackgroundTasks
from dfs.client.posix.object_marks import mark_converted
from dfs.client.scheduler.demand import Urgency, transferring
from dfs.client.session.session import Session
from dfs.client.volumes.directory_sums import SumsReader
from dfs.errors import DfsError, DiskFull, FsError, Outdated
from dfs.volume import extents, items
from dfs.volume.dead_space import ALLOWANCE, ID_PREFIX, DataSpace
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

PAGE = 500  # items in one read
MAX_EXTENTS = 256  # in one new chunk and its transaction
FIRST_MARGIN = ALLOWANCE // 2  # bytes; see `DataSpace.margin`
MIN_MARGIN = 4 << 20
_STILL_DUE = -1  # a margin that is exceeded even if nothing more is discarded
MAX_PASSES = 8  # in one call
REST_FACTOR = 4.0  # the pause between two requests for sums, relative to their duration
FAILURE_REST, MAX_FAILURE_REST = 30.0, 3600.0  # seconds; the rest doubles with each failure
FIRST_LOOK = 60.0  # seconds after which a mount looks at what earlier writers have left
RECENT = 120.0  # seconds; the age of the sums from which `finish` decides
FINISH_TIMEOUT = 10.0  # seconds

_Found = tuple[int, extents.Extent]  # with its inode


class ChunkCleaner:
    """Cleans the volume of one session."""

    def __init__(
        self,
        session: Session,
        chunks: ChunkStore,
        reader: FileReader,
        table: FileTable,
        tasks: BackgroundTasks,
    ) -> None:
        self.bytes_copied = 0
        self._session = session
        self._chunks = chunks
        self._reader = reader
        self._table = table
        self._tasks = tasks
        self._sums = SumsReader(session.cluster, session.volume)
        self._discarded = 0  # bytes, since the last request for sums began
        self._margin = FIRST_MARGIN  # cleaning may be due once `_discarded` exceeds it
        self._is_scheduled = False
        self._cleaning = trio.Lock()
        self._failure: DfsError | None = None  # of a file that the current pass has skipped
        self._asking_took = 0.0  # seconds

    def note_discarded(self, size: int) -> None:
        """Count data that this client overwrites or removes, and clean if that may be due."""
        self._discarded += size
        if self._discarded > self._margin and not self._is_scheduled:
            self._is_scheduled = True
            self._tasks.start_soon(self._run)

    async def look_later(self) -> None:
        """Clean what earlier writers have left. The cluster cannot do so for every volume."""
        await trio.sleep(FIRST_LOOK)
        self._margin = min(self._margin, 0)  # One discarded byte is now enough.
        self.note_discarded(0)

    async def finish(self) -> None:
        """Clean for a limited time before the session ends.

        The cluster cannot clean an encrypted volume later, because only clients have its key.
        """
        with trio.move_on_after(FINISH_TIMEOUT):
            if self._cleaning.locked() or await self._may_be_due():
                await self._try_clean()

    async def _may_be_due(self) -> bool:
        """Decide from the sums that a node already has. The request makes it keep them."""
        try:
            answer = await self._sums.read((), max_age=RECENT, wait=0.0)
        except DfsError as e:
            log.debug("the dead space of volume %s is unknown: %s", self._session.volume.hex(), e)
            return False
        return self._discarded > max(0, (answer.space or DataSpace()).margin)

    async def _run(self) -> None:
        failure_rest = FAILURE_REST
        try:
            while self._discarded > self._margin:
                while not await self._try_clean():
                    await trio.sleep(failure_rest)
                    failure_rest = min(2 * failure_rest, MAX_FAILURE_REST)
                await trio.sleep(REST_FACTOR * self._asking_took)
        finally:
            self._is_scheduled = False

    async def _try_clean(self) -> bool:
        try:
            await self.clean()
        except DfsError as e:
            log.info(
                "the dead space of volume %s is not freed now: %s", self._session.volume.hex(), e
            )
            return False
        return True

    async def clean(self, *, takes_leases: bool = False) -> None:
        """Free dead space if that is due. Raises `DfsError`.

        Files under another session's write lease are left to it, unless this one `takes_leases`.
        """
        async with self._cleaning:
            for _ in range(MAX_PASSES):
                self._failure = None
                wasteful = await self._ask()
                if wasteful and await self._pass(wasteful, takes_leases):
                    continue
                self._raise_failure()
                return
            self._margin = _STILL_DUE  # Writers make dead space as fast as it is freed.

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure

    async def _ask(self) -> set[bytes]:
        """Return the ID prefixes of the chunks to clean, and start counting to a new margin."""
        self._discarded = 0
        self._margin = max(self._margin, MIN_MARGIN)
        began = trio.current_time()
        await self._session.commit_pending()
        space, wasteful = await self._sums.read_wasteful()
        self._asking_took = trio.current_time() - began
        self._margin = max(space.margin, MIN_MARGIN)
        return set(wasteful)

    async def _pass(self, wasteful: Container[bytes], takes_leases: bool) -> int:
        """Move the extents of these chunks, and return how many have moved."""
        moved = 0
        after = b""
        waiting = list[_Found]()
        while page := await self._session.peek(partial(_page, after=after)):
            after = page[-1][0]
            waiting += _extents_in(page, wasteful)
            batches = _batches(waiting)
            waiting = batches.pop() if batches else []  # The next page may add to the last one.
            for batch in batches:
                moved += await self._move(batch, takes_leases)
            await trio.lowlevel.checkpoint()
        return moved + (await self._move(waiting, takes_leases) if waiting else 0)

    async def _move(self, batch: list[_Found], takes_leases: bool) -> int:
        """Copy extents of one file into a new chunk, and return how many were still unchanged."""
        session = self._session
        ino = batch[0][0]
        if session.rights(ino).leased_elsewhere and not takes_leases:
            return 0
        old = [extent for _, extent in batch]
        plan = [piece for e in old for piece in extents.plan_read([e], e.offset, e.length)]
        try:
            with transferring(Urgency.BACKGROUND):
                pieces = await self._reader.fetch(plan)
        except FsError as e:  # One lost chunk must not keep the other files from being cleaned.
            self._failure = e
            return 0
        began = session.cluster.clock.elapsed_ns()
        min_gc_epoch = session.min_gc_epoch
        chunk = await self._chunks.prepare(pieces)
        put = partial(self._chunks.put_prepared, chunk, durable=True, least=min_gc_epoch)
        try:
            with transferring(Urgency.BACKGROUND):
                gc_epoch = await put()
        except DiskFull:  # Otherwise a cluster that is full of dead space would stay so.
            with using_reserve(self._chunks, CLEANING_SHARE):
                gc_epoch = await put()
        *chunk_offsets, size = accumulate((e.length for e in old), initial=0)
        new = [
            extents.in_chunk(e.offset, e.length, chunk.chunk_id, chunk_offset, size)
            for e, chunk_offset in zip(old, chunk_offsets, strict=True)
        ]
        try:
            op = partial(_replace, ino=ino, old=old, new=new)
            moved = await session.transact(op, oldest=gc_epoch or began)
        except Outdated as e:  # A GC cycle has begun. The next pass copies these extents again.
            self._failure = e
            return 0
        self.bytes_copied += size
        if (file := self._table.files.get(ino)) is not None:
            file.cached_extents = None
        return moved


def _page(txn: Txn, after: bytes) -> list[tuple[bytes, bytes]]:
    return list(islice(txn.view.scan(after + b"\0" if after else b""), PAGE))


def _extents_in(page: list[tuple[bytes, bytes]], chunks: Container[bytes]) -> list[_Found]:
    found = []
    for key, value in page:
        if key[8] == items.EXTENT:
            (extent,) = extents.decode([(key, value)])
            if extent.chunk_id[:ID_PREFIX] in chunks:
                found.append((int.from_bytes(key[:8]), extent))
    return found


def _batches(found: list[_Found]) -> list[list[_Found]]:
    """Group extents by new chunk. Files share none; `../writing/spill.py` says why."""
    batches: list[list[_Found]] = []
    for _, of_file in groupby(found, lambda each: each[0]):
        room = 0
        for ino, extent in of_file:
            if extent.length > room or len(batches[-1]) == MAX_EXTENTS:
                batches.append([])
                room = items.MAX_EXTENT
            batches[-1].append((ino, extent))
            room -= extent.length
    return batches


def _replace(txn: Txn, ino: int, old: list[extents.Extent], new: list[extents.Extent]) -> int:
    originals = {}
    moved = 0
    for before, after in zip(old, new, strict=True):
        _, key, old_value = before.put(ino)
        _, _, new_value = after.put(ino)
        if txn.get(key) == old_value:
            txn.put(key, new_value)
            originals[new_value] = old_value
            moved += 1
    if moved:  # Copies of an S3 object keep its ETag.
        mark_converted(txn, ino, originals)
    return moved
