"""The data path of one client: its components, and the life cycle of open files.

README.md in this package lists the components and states their concurrency contract.
"""

import errno
import logging
from collections.abc import Iterable
from typing import TypedDict

import trio

from dfs.base.codec import Buffer
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.store import ChunkStore
from dfs.client.chunks.waiting import without_waiting
from dfs.client.data.cache import ChunkCache, ChunkCacheStatistics
from dfs.client.data.contents import FileContents
from dfs.client.data.file_table import FileTable
from dfs.client.data.handles import FileHandle, HandleTable
from dfs.client.data.listener import DataListener
from dfs.client.data.openfile import BufferCover, OpenFile
from dfs.client.data.orphans import OrphanPurger
from dfs.client.data.page_reader import PageReader
from dfs.client.data.quotas.quota import Quota
from dfs.client.data.reader import FileReader
from dfs.client.data.rewriting.cleaning import ChunkCleaner
from dfs.client.data.rewriting.compaction import Compactor
from dfs.client.data.rewriting.defragmenting import Defragmenter
from dfs.client.data.rewriting.draining import InlineDrainer
from dfs.client.data.rewriting.moving import ExtentMover
from dfs.client.data.stray_extents import StrayExtents
from dfs.client.data.tasks import BackgroundTasks
from dfs.client.data.truncation import Truncator
from dfs.client.data.writing.change_queue import ChangeQueues
from dfs.client.data.writing.commits import FileCommitter
from dfs.client.data.writing.dirty import DirtyFiles
from dfs.client.data.writing.spill import InlineSpiller
from dfs.client.data.writing.uploads import ChunkUploader
from dfs.client.data.writing.write_errors import WriteErrors
from dfs.client.data.writing.write_failures import WriteFate
from dfs.client.data.writing.writeback import APPENDED, WriteBack
from dfs.client.data.zeros import ZeroChunk
from dfs.client.posix.attributes import MAX_SIZE, Attr, fs_error
from dfs.client.posix.namespace import Namespace
from dfs.client.scheduler.scheduler import scheduler_of
from dfs.client.session.commit.change_recorder import ChangeRecorder
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.grants.sharing import time_after
from dfs.volume.items import DIR

log = logging.getLogger(__name__)


class FilesStatistics(TypedDict):
    """The result of `Files.statistics`."""

    open: int
    dirty: int
    uncommitted: int
    uploading: int
    commits: int
    compacted: int
    cleaned: int
    spilled: int
    short_writes: int
    cache: ChunkCacheStatistics


class Files:
    """Constructs the components of the data path, and opens, reads and closes files."""

    def __init__(
        self,
        session: Session,
        chunks: ChunkStore,
        namespace: Namespace,
        quota: Quota,
        handles: HandleTable,
        recorder: ChangeRecorder,
        *,
        cache_bytes: int,
        clear_privileges: bool,
        kernel_times: bool,
    ) -> None:
        self._session = session
        self.tasks = tasks = BackgroundTasks()
        self.table = table = FileTable(session)
        self.is_open = table.is_open
        self.orphans = orphans = OrphanPurger(session, namespace, table)
        strays = StrayExtents(self._schedule_draining)
        self.contents = contents = FileContents(
            namespace, clear_privileges=clear_privileges, strays=strays
        )
        self.cache = ChunkCache(chunks, tasks, cache_bytes)
        scheduler = scheduler_of(session.cluster.rpc, session.cluster.clock)
        self.reader = FileReader(session, self.cache, scheduler.down)
        self.page_reader: PageReader | None = None
        if isinstance(client := without_waiting(chunks), ChunkClient):
            self.page_reader = PageReader(self.reader, self.cache, client)
        self._mover = mover = ExtentMover(session, chunks, self.reader, contents, table)
        self._compactor = Compactor(session, mover, contents, table, tasks)
        self.drainer = InlineDrainer(session, mover, strays, tasks)
        self.cleaner = ChunkCleaner(session, mover, tasks)
        self.defragmenter = Defragmenter(session, self._compactor, self.cleaner, tasks)
        namespace.discarded = self._note_discarded
        self.uploads = uploads = ChunkUploader(session, chunks, quota, tasks, scheduler.up)
        self.dirty = dirty = DirtyFiles(session.cluster.clock, table, quota, recorder, uploads)
        self.errors = errors = WriteErrors(session, table, dirty, handles)
        self.zeros = ZeroChunk(session, chunks, uploads)
        self._spiller = InlineSpiller(session, quota, uploads, strays, tasks)
        queues = ChangeQueues(table, tasks)
        self.commits = commits = FileCommitter(
            session,
            contents,
            quota,
            table,
            dirty,
            uploads,
            self._spiller,
            errors,
            self._compactor,
            self.defragmenter,
            strays,
            queues,
        )
        self.writeback = WriteBack(session, quota, orphans, dirty, uploads, commits, kernel_times)
        self.truncator = Truncator(
            session, contents, quota, orphans, table, dirty, commits, queues, errors, kernel_times
        )

    def _schedule_draining(self) -> None:
        self._mover.note_change()
        self.drainer.schedule()

    def _note_discarded(self, size: int) -> None:
        if size:
            self._mover.note_change()
        self.cleaner.note_discarded(size)

    def add_listener(self, listener: DataListener) -> None:
        """Register a mount's cache, which is created after the file system."""
        self.table.listeners.append(listener)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run write-back, uploads, read-ahead and compaction until cancelled."""
        async with trio.open_nursery() as nursery:
            self.tasks.attach(nursery)
            self._session.before_commit(self._spiller.before_commit)
            nursery.start_soon(self.table.run_orphan_checks)
            task_status.started()
            await self.writeback.run()

    def statistics(self) -> FilesStatistics:
        """Return counters for metrics and tests."""
        return {
            "open": sum(1 for f in self.table.files.values() if f.handles),
            "dirty": len(self.dirty.files),
            "uncommitted": self.dirty.size,
            "uploading": len(self.uploads),
            "commits": self.commits.count,
            "compacted": self._mover.extents_saved,
            "cleaned": self.cleaner.bytes_copied,
            "spilled": self._spiller.bytes,
            "short_writes": self.writeback.short_writes,
            "cache": self.cache.statistics(),
        }

    def open(self, ino: int) -> OpenFile:
        """Return the file's shared state, and count one more handle of it."""
        file = self.table.files.get(ino)
        if file is None:
            file = self.table.files[ino] = OpenFile(ino)
        file.handles += 1
        if file.orphan:
            self.table.open_orphans.add(ino)
        return file

    def open_orphan(self, ino: int, *, unnamed: bool = False) -> OpenFile:
        """`open` a file that has no name. `unnamed`: it is about to be created with O_TMPFILE."""
        file = self.open(ino)
        self.table.mark_orphan(file)
        file.unnamed |= unnamed
        return file

    def is_unnamed(self, ino: int) -> bool:
        """Whether the file was created with O_TMPFILE and has never had a name."""
        file = self.table.files.get(ino)
        return file is not None and file.unnamed

    def mark_linked(self, ino: int) -> None:
        """Record that an unnamed file has received its first name."""
        if file := self.table.files.get(ino):
            self.table.mark_linked(file)

    def is_dirty(self, ino: int) -> bool:
        """Whether the file has uncommitted writes."""
        return ino in self.dirty.files

    async def close(self, file: OpenFile, *, purge: bool = True) -> None:
        """Commit the file's writes and release one handle. The last close purges an orphan.

        `purge=False` leaves that to the client that unlinked the file.
        """
        try:
            has_writes = file.buffer and not file.orphan
            if has_writes and not self.commits.commit_nowait(file, finished=True):
                await self.commits.commit(file)
        except FsError as e:
            log.warning("data of inode %x is not committed yet: %s", file.ino, e)
        finally:  # After a cancellation, the background write-back commits the writes.
            file.handles -= 1
            if not file.handles:
                self.table.open_orphans.discard(file.ino)
        if file.handles:
            return
        try:
            if file.orphan and purge:
                await self._purge(file.ino)
        finally:
            self.table.remove_if_unused(file)

    async def check_unlinked(self, ino: int) -> None:
        """Handle the removal of one of the file's names, which may have been the last."""
        value = await self._session.read(lambda txn: txn.get(items.inode_key(ino)))
        file = self.table.files.get(ino)
        if value is None:
            if file is not None:
                self.dirty.drop(file)
        elif not items.Inode.decode(value).nlink:
            if file is not None:
                self.table.mark_orphan(file)
            if not self.is_open(ino):  # it may have been closed during the unlink
                await self._purge(ino)

    async def _purge(self, ino: int) -> None:
        """Delete an orphan that this client no longer has open."""
        if file := self.table.files.get(ino):
            self.dirty.drop(file)
        await self.orphans.release(ino, ours=file is None or not file.removed_elsewhere)

    def overlay(self, attr: Attr) -> Attr:
        """Apply uncommitted writes and a running truncation to committed attributes, in place."""
        if (sizes := self.truncator.sizes) and (size := sizes.get(attr.ino)) is not None:
            attr.size = size
        if attr.kind == DIR and (sums := self._session.oplocks.pending_sums(attr.ino)):
            attr.size += sums[0]
            attr.mtime = attr.ctime = time_after(attr.ctime, sums[1])
        file = self.dirty.files.get(attr.ino)
        if file is not None and file.cover is not BufferCover.UNACKNOWLEDGED:
            data = attr.size - attr.holes + file.buffer.size
            attr.size = self.commits.size_with_writes(file, attr.size)
            attr.holes = max(0, attr.size - data)
            attr.mtime = max(file.mtime, attr.mtime)
            attr.ctime = max(file.mtime, attr.ctime)
            attr.mode = self.contents.mode_after(attr.mode)
        return attr

    async def read(self, handle: FileHandle, offset: int, length: int) -> Buffer:
        """Read up to `length` bytes at `offset`, including this client's uncommitted writes."""
        if offset < 0 or length < 0:
            raise fs_error(errno.EINVAL, f"{length} bytes at {offset}")
        if offset + length > MAX_SIZE:
            length = max(0, MAX_SIZE - offset)
            offset = min(offset, MAX_SIZE)
        file = handle.file
        if file.failures.fate is not WriteFate.COMMIT:
            await self._drop_if_superseded(file)
        # Another client may append first, so appended data has no offset until it is committed. A
        # reader that got it at the provisional one would skip that client's data, and then read
        # its own a second time. The read therefore commits the earlier appends, and leaves out
        # those that arrive while it waits. That client may not even have a session yet.
        hides_appends = not self._session.exclusive
        is_placed = file.size >= 0 and (file.cover is BufferCover.RIGHT or not hides_appends)
        if file.append_start >= 0 and not (is_placed or file.cover is BufferCover.UNACKNOWLEDGED):
            reaches_appends = file.append_start < offset + length
            if reaches_appends and self.writeback.rights.are_required:
                await file.cut_stalled_append()
            if reaches_appends and (error := await self.writeback.try_commit(file)):
                if hides_appends and error.errno == errno.EIO:
                    raise error
                # Without free space, the program could otherwise never read what it has written.
                log.debug("inode %x is read with provisional offsets: %s", file.ino, error)
                hides_appends = False
        try:
            return await self.reader.read(handle, offset, length, hides_appends=hides_appends)
        except FsError as e:
            if e.errno != errno.ESTALE:
                raise
            raise self.errors.translate_stale(file, e) from e

    async def _drop_if_superseded(self, file: OpenFile) -> None:
        """Keep writes whose commit has failed from hiding the newer data of another client."""
        inode = await self._session.read(lambda txn: txn.get(items.inode_key(file.ino)))
        if inode is not None and items.Inode.decode(inode).dataver != file.failures.base_version:
            await self.writeback.try_commit(file)  # It knows whether the change is its own.

    async def replay_writes(
        self, ino: int, writes: Iterable[tuple[int, bytes]], guard: int | None = None
    ) -> None:
        """Buffer the (offset, data) that an earlier mount process left uncommitted.

        `guard` is their `WriteFailures.base_version` if they were `WriteFate.GUARDED`.
        """
        file = self.open(ino)
        if guard is not None:
            file.failures.inherit_guard(guard)
        try:
            for offset, data in writes:
                if offset == APPENDED:
                    await self.writeback.append(file, data, cached=True)
                else:
                    await self.writeback.write(file, offset, data, cached=True)
        except FsError as e:
            self.errors.report_losses((ino,), str(e))
        finally:
            file.failures.overdraft_settled()  # The earlier process has admitted these writes.
            file.handles -= 1
            self.table.remove_if_unused(file)
