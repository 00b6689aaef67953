"""Compaction: rewriting the parts of a file that many small writes have fragmented.

Only the extents change, not the contents or the times. Ranges that were written during a rewrite
keep their newer extents.

Compacting a window reads 4 MiB and writes it to every replica, however little of it is new. A
window with scattered overwrites therefore waits until they add up (`extents.is_lightly_patched`).
A file that gets bulk writes is also left alone until they pause, or for a bounded time. A session
compacts one window at a time, because files that are written together become due together.

If one commit spans more than 512 MiB of a file, compaction examines the window of only every
sixteenth write. Such a window is thus rewritten about sixteen writes later than otherwise.
"""

import logging
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from functools import partial
from operator import methodcaller

import trio

from dfs.client.data.contents import FileContents, crowded_windows, find_extents, overlapping
from dfs.client.data.file_table import FileTable
from dfs.client.data.openfile import OpenFile
from dfs.client.data.rewriting.moving import ExtentMover, Run, runs_of, span
from dfs.client.data.tasks import BackgroundTasks
from dfs.client.posix.attributes import get_inode
from dfs.client.session.session import Session
from dfs.errors import DfsError
from dfs.volume import ageing, extents
from dfs.volume.items import MAX_EXTENT, extent_key
from dfs.volume.trees.tree import Missing
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

REST_FACTOR = 3.0  # the pause after a window, relative to its duration; shorter if others wait
SESSION_IDLE = 0.1  # seconds without a sync or commit before a window is compacted
SESSION_IDLE_TIMEOUT = 3.0  # seconds after which it is compacted anyway
FILE_IDLE = 2.0  # seconds without a new write before a bulk-written file is compacted
FILE_IDLE_TIMEOUT = 10.0  # seconds after which it is compacted anyway
RECHECK = 32  # further extents after which a waiting window is examined again
MAX_WAITING = 16384  # waiting windows that are remembered; the others are examined more often
MAX_SCHEDULED = 65536  # windows of a file in the queue; the others wait for their next write
STRIDE = 128 << 10  # bytes of a file whose extents are fetched at a time
# Extents of this size are not merged. A window of such extents and the gaps between them still
# stays below `contents.FRAGMENTED`.
LARGE = ageing.SHORT_EXTENT


class Compactor:
    """Compacts the files of one session in background tasks."""

    def __init__(
        self,
        session: Session,
        mover: ExtentMover,
        contents: FileContents,
        table: FileTable,
        tasks: BackgroundTasks,
    ) -> None:
        self._session = session
        self._mover = mover
        self._contents = contents
        self._table = table
        self._tasks = tasks
        self._running: set[int] = set()  # inodes; a file may be closed and opened meanwhile
        self._one_window = trio.Lock()
        self._clock = session.cluster.clock
        self._scheduled: dict[int, set[int]] = {}  # inode -> numbers of windows
        self._recheck_at: dict[tuple[int, int], int] = {}  # (inode, window) -> number of extents

    def schedule(self, file: OpenFile, written: Iterable[tuple[int, int]], *, bulk: bool) -> None:
        """Schedule the compaction of the windows that some (start, end) ranges touch.

        `bulk`: the fragments come from writes that were not synced one by one, and more may follow.
        """
        windows = self._scheduled.setdefault(file.ino, set())
        for start, end in written:
            if len(windows) >= MAX_SCHEDULED:
                break
            windows.update(range(start // MAX_EXTENT, -(-end // MAX_EXTENT)))
        if file.ino not in self._running:
            self._running.add(file.ino)
            self._tasks.start_soon(self._run, file.ino, bulk)

    async def _run(self, ino: int, bulk: bool) -> None:
        try:
            while ino in self._scheduled:
                if bulk:
                    await self._wait_file_idle(ino)
                for window in sorted(self._scheduled.pop(ino)):
                    await self._compact(ino, window)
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

    async def _compact(self, ino: int, window: int) -> None:
        if not await self._plan(ino, window):
            await trio.lowlevel.checkpoint()
            return
        async with self._turn():
            for run in await self._plan(ino, window):
                await self._mover.join(ino, [run])

    async def join_aged(self, ino: int, window: int) -> int:
        """Rewrite a window if it is aged, and return the bytes copied. Raises `DfsError`."""
        if self._session.rights(ino).leased_elsewhere:
            return 0
        async with self._turn():
            runs = [run for run in runs_of(await self._find(ino, window)) if len(run) > 1]
            seams = sum(len(run) - 1 for run in runs)
            if not ageing.is_aged(seams, sum(map(span, runs))):
                return 0
            self._recheck_at.pop((ino, window), None)
            return await self._mover.join(ino, runs)

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        """Wait until a window may be rewritten, and rest afterwards."""
        await self._wait_session_idle()
        async with self._one_window:
            began = trio.current_time()
            yield
            # Leave resources to foreground work: pause in proportion to the time used.
            waiting = self._one_window.statistics().tasks_waiting
            took = trio.current_time() - began
            await trio.sleep(took * REST_FACTOR / (1 + waiting))

    async def _plan(self, ino: int, window: int) -> list[Run]:
        """Return the runs of a window that should each become a chunk now."""
        start = window * MAX_EXTENT
        end = (window + 1) * MAX_EXTENT
        many = self._recheck_at.get((ino, window), extents.FRAGMENTED)
        # Counting keys is much cheaper than decoding extents.
        if not await self._session.read(lambda txn: crowded_windows(txn, ino, start, end, many)):
            return []
        self._recheck_at.pop((ino, window), None)
        found = await self._find(ino, window)
        if not extents.is_lightly_patched(found):
            gap = extents.SMALL_GAP if self._contents.may_fill_holes else 0
            ranges = extents.plan_compact(found, gap=gap)
            return [overlapping(found, at, at + n) for at, n in ranges]
        if len(self._recheck_at) >= MAX_WAITING:
            self._recheck_at.clear()
        self._recheck_at[ino, window] = len(found) + RECHECK
        return []

    async def _find(self, ino: int, window: int) -> list[extents.Extent]:
        start = window * MAX_EXTENT
        end = (window + 1) * MAX_EXTENT
        found = await self._session.read(partial(_cached_small_extents, ino, start, end))
        if found is None:
            await self._fetch_tree(ino, start, end)
            found = await self._session.read(partial(_small_extents, ino, start, end))
        return found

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


def _small_extents(ino: int, start: int, end: int, txn: Txn) -> list[extents.Extent]:
    """Return the extents that lie within a window and are worth merging."""
    get_inode(txn, ino)
    # Skipping large extents rewrites each byte of a growing file only once.
    found = find_extents(txn, ino, start, end)
    return [e for e in found if e.length < LARGE and start <= e.offset and e.end <= end]


def _cached_small_extents(ino: int, start: int, end: int, txn: Txn) -> list[extents.Extent] | None:
    """`_small_extents`, or None if tree nodes must be fetched first."""
    try:
        return _small_extents(ino, start, end, txn)
    except Missing:
        return None
