"""Compaction: rewriting the parts of a file that many small writes have fragmented.

Only the extents change, not the contents or the times. The new extents are committed only if the
old ones are still in place.

Compacting a window reads 4 MiB and writes it to every replica, however little of it is fragmented.
A file that gets bulk writes is therefore left alone until they pause, or for a bounded time. A
session compacts one window at a time, because files that are written together become due together.
"""

import logging
from operator import methodcaller

import trio

from dfs.client.chunks.store import ChunkStore
from dfs.client.data.contents import FileContents, crowded_windows, find_extents, overlapping
from dfs.client.data.file_table import FileTable
from dfs.client.data.openfile import OpenFile
from dfs.client.data.reader import FileReader
from dfs.client.data.tasks import BackgroundTasks
from dfs.client.posix.attributes import get_inode
from dfs.client.session.session import Session
from dfs.errors import DfsError
from dfs.volume import extents
from dfs.volume.items import MAX_EXTENT, extent_key
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

REST_FACTOR = 3.0  # the pause after a window, relative to its duration; shorter if others wait
SESSION_IDLE = 0.1  # seconds without a sync or commit before a window is compacted
SESSION_IDLE_TIMEOUT = 3.0  # seconds after which it is compacted anyway
FILE_IDLE = 2.0  # seconds without a new write before a bulk-written file is compacted
FILE_IDLE_TIMEOUT = 10.0  # seconds after which it is compacted anyway
ATTEMPTS = 6
STRIDE = 128 << 10  # bytes of a file whose extents are fetched at a time
# Extents of this size are not merged. A window of such extents and the gaps between them still
# stays below `contents.FRAGMENTED`.
LARGE = 512 << 10


class Compactor:
    """Compacts the files of one session in background tasks."""

    def __init__(
        self,
        session: Session,
        chunks: ChunkStore,
        reader: FileReader,
        contents: FileContents,
        table: FileTable,
        tasks: BackgroundTasks,
    ) -> None:
        self._session = session
        self._chunks = chunks
        self._reader = reader
        self._contents = contents
        self._table = table
        self._tasks = tasks
        self._running: set[int] = set()  # inodes; a file may be closed and opened meanwhile
        self._one_window = trio.Lock()
        self._clock = session.cluster.clock
        self._scheduled: dict[int, tuple[int, int]] = {}  # inode -> fragmented range
        self.extents_saved = 0

    def schedule(self, file: OpenFile, start: int, end: int, *, bulk: bool) -> None:
        """Schedule the compaction of the windows that a range touches.

        `bulk`: the fragments come from writes that were not synced one by one, and more may follow.
        """
        low, high = self._scheduled.get(file.ino, (start, end))
        self._scheduled[file.ino] = min(low, start), max(high, end)
        if file.ino not in self._running:
            self._running.add(file.ino)
            self._tasks.start_soon(self._run, file.ino, bulk)

    async def _run(self, ino: int, bulk: bool) -> None:
        """Compact a file, with backoff while its extents are being overwritten."""
        try:
            while ino in self._scheduled:
                if bulk:
                    await self._wait_file_idle(ino)
                start, end = self._scheduled.pop(ino)
                for attempt in range(ATTEMPTS):
                    if await self._compact(ino, start // MAX_EXTENT * MAX_EXTENT, end):
                        break
                    await trio.sleep(0.1 * 2**attempt)
        except DfsError as e:
            log.info("inode %x is not compacted now: %s", ino, e)
        finally:
            self._running.discard(ino)
            self._scheduled.pop(ino, None)

    async def _wait_file_idle(self, ino: int) -> None:
        deadline = self._clock.monotonic() + FILE_IDLE_TIMEOUT
        since = deadline - FILE_IDLE_TIMEOUT
        while (now := self._clock.monotonic()) < deadline:
            file = self._table.files.get(ino)
            if file is not None:
                since = max(since, file.dirty_since)
            if (file is None or not file.buffer) and now >= since + FILE_IDLE:
                return
            await trio.sleep(FILE_IDLE / 4)

    async def _compact(self, ino: int, start: int, end: int) -> bool:
        async def small_extents(start: int, end: int) -> list[extents.Extent]:
            await self._fetch_tree(ino, start, end)

            def op(txn: Txn) -> list[extents.Extent]:
                get_inode(txn, ino)
                found = overlapping(find_extents(txn, ino, start, end), start, end)
                # Skipping large extents rewrites each byte of a growing file only once.
                return [e for e in found if e.length < LARGE]

            return await self._session.read(op)

        end = -(-end // MAX_EXTENT) * MAX_EXTENT
        # Count keys only: decoding all extents of a large file would block the event loop.
        windows = await self._session.read(
            lambda txn: crowded_windows(txn, ino, start, end, extents.FRAGMENTED)
        )
        done = True
        for window in windows:
            low, high = window * MAX_EXTENT, (window + 1) * MAX_EXTENT
            found = await small_extents(low, high)
            if not extents.plan_compact(found):
                await trio.lowlevel.checkpoint()
                continue
            await self._wait_session_idle()
            async with self._one_window:
                began = trio.current_time()
                found = await small_extents(low, high)
                for offset, length in extents.plan_compact(found):
                    seen = overlapping(found, offset, offset + length)
                    done = await self._rewrite(ino, seen, offset, length) and done
                # Leave resources to foreground work: pause in proportion to the time used.
                waiting = self._one_window.statistics().tasks_waiting
                took = trio.current_time() - began
                await trio.sleep(took * REST_FACTOR / (1 + waiting))
        return done

    async def _fetch_tree(self, ino: int, start: int, end: int) -> None:
        """Fetch the tree nodes with the extents of a range, a few at a time.

        Inline extents can make them several MiB, and one large scan would restart at each missing
        node.
        """
        for at in range(start, end, STRIDE):
            scan = methodcaller("scan_range", extent_key(ino, at), extent_key(ino, at + STRIDE))
            await self._session.read(scan)

    async def _wait_session_idle(self) -> None:
        """Wait for a pause in syncs and commits, which need the same disks and CPUs.

        Waiting merges more fragments per rewrite. The wait is bounded, because fragments take
        memory.
        """
        session = self._session
        deadline = trio.current_time() + SESSION_IDLE_TIMEOUT
        while True:
            seq = session.view.seq
            await trio.sleep(max(SESSION_IDLE - session.seconds_since_sync, SESSION_IDLE / 2))
            if session.seconds_since_sync >= SESSION_IDLE and session.view.seq == seq:
                return
            if trio.current_time() >= deadline:
                return

    async def _rewrite(
        self, ino: int, seen: list[extents.Extent], offset: int, length: int
    ) -> bool:
        """Replace the extents `seen` by one. Returns False if they have changed in the meantime."""
        pieces = await self._reader.fetch(extents.plan_read(seen, offset, length))
        began, least = self._clock.elapsed_ns(), self._session.min_gc_epoch
        prepared = await self._chunks.prepare(pieces)
        gc_epoch = await self._chunks.put_prepared(prepared, durable=True, least=least)
        new = [extents.in_chunk(offset, length, prepared.chunk_id, 0, length)]
        if self._session.is_leased_elsewhere(ino):  # Its new writer compacts it.
            return True
        if not await self._session.transact(
            lambda txn: self._contents.replace(txn, ino, seen, new), oldest=gc_epoch or began
        ):
            return False
        file = self._table.files.get(ino)
        if file is not None:
            file.cached_extents = None
        self.extents_saved += len(seen) - 1
        return True
