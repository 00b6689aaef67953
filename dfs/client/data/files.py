"""File data of one client: write-back, commit, read-ahead.

Writes go to the file's `WriteBuffer`.  Whole 4 MiB windows are uploaded at once, in the background;
the rest when the file is committed (`commits`): by flush or fsync, by a task a second after the
first write or once there are many pieces, or because too much is uncommitted.

Concurrency contract.  One loop; code between awaits is atomic.  `OpenFile.lock` is held by commits and
truncation of a file, never by reads or writes.  While a commit waits, writes go on: they cut the
segments under commit, and `WriteBuffer.forget` afterwards drops only what is still as it was
committed.  A reader takes committed extents and dirty segments in one step, so it sees a write
either in the buffer or in the extents; chunk bytes are fetched afterwards and are immutable.  What
a commit or truncation looked at before it waited may be gone afterwards: the buffer is another
object if its data was given up, and the `OpenFile` if it was closed and opened (`pins` prevent that).

What a write adds to its file is taken from the volume's quota when the write is accepted (`quota`).

A failed write-back keeps the data and is tried again; its error is raised once, by the next write,
flush or fsync, unless all of the data was committed before anybody asked.  When the session was
lost the error is raised in any case: what others saw in between may have been something else.

The module is longer than most: who has which file open, what is written to it and what is told of
losses all depend on each other.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from dfs.base.codec import Buffer
from dfs.client.chunks.store import ChunkStore
from dfs.client.data.cache import BUDGET, ChunkCache
from dfs.client.data.commits import FileCommitter
from dfs.client.data.compaction import Compactor
from dfs.client.data.contents import FileContents
from dfs.client.data.dirty import MAX_DIRTY, DirtyFiles
from dfs.client.data.handles import FileHandle
from dfs.client.data.openfile import OpenFile
from dfs.client.data.quota import Quota
from dfs.client.data.reader import FileReader
from dfs.client.data.spill import InlineSpiller
from dfs.client.data.sync_prediction import SyncPredictor
from dfs.client.data.truncation import Truncator
from dfs.client.data.uploads import ChunkUploader
from dfs.client.data.writebuffer import WINDOW, ChunkUpload
from dfs.client.posix.attributes import Attr, fs_error, get_inode
from dfs.client.posix.namespace import Namespace
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.items import Inode
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

PARALLEL = 64  # files that the write-back commits at once
AGE = 1.0  # seconds after which dirty data is committed without being asked
# Pieces of dirty data that are committed earlier: nobody is answered while a commit works them out.
MANY = 2000
MAX_SIZE = items.MAX_OFFSET
APPENDED = (1 << 64) - 1  # stands for the offset of what is appended, in `ChangeRecorder`
_ORPHANS = items.group(items.ADMIN_INO, items.ORPHAN)


class Files:
    """All open and dirty files of a client; see the module's docstring."""

    def __init__(
        self,
        session: Session,
        chunks: ChunkStore,
        namespace: Namespace,
        quota: Quota,
        *,
        cache_bytes: int = BUDGET,
        clear_privileges: bool = True,
        kernel_times: bool = False,
    ) -> None:
        """Compose; nothing runs before `run`."""
        self._kernel_times = kernel_times
        self._session = session
        self._chunks = chunks
        self._namespace = namespace
        self._quota = quota
        self.contents = FileContents(namespace, clear_privileges=clear_privileges)
        self._cache_bytes = cache_bytes
        self._files: dict[int, OpenFile] = {}
        self._losses: set[int] = set()  # inodes not open here with lost changes, not told yet
        self.orphans: set[int] = set()  # without a name, and open here
        self.leave: Callable[[int], Awaitable[None]] | None = None  # told of those not open here
        self._doubts = 0  # times that entries were skipped, which may have made orphans
        self._sure = trio.Event()  # to be set by the next doubt
        self._uploads = ChunkUploader(session, chunks, quota)
        self.dirty = DirtyFiles(session.cluster.clock, quota)
        self.commits = FileCommitter(
            *(session, self.contents, quota, self.dirty, self._uploads, self._maybe_forget)
        )
        self._truncation = Truncator(
            *(session, self.contents, quota, self.dirty), kernel_times=kernel_times
        )
        self._foresight = SyncPredictor(times_follow=kernel_times)
        self._cache: ChunkCache | None = None
        self._reader: FileReader | None = None
        self._spill: InlineSpiller | None = None
        self._clock = session.cluster.clock
        session.on_change(self._on_change)
        session.on_fenced(self._on_fenced)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Background uploads, fetches and commits of old dirty data; until cancelled."""
        async with trio.open_nursery() as nursery:
            self._uploads.begin(nursery)
            self._cache = ChunkCache(self._chunks, nursery, self._cache_bytes)
            self._reader = FileReader(self._session, self._cache)
            self.commits.compactor = Compactor(
                self._session,
                self._chunks,
                self._reader,
                self.contents,
                nursery,
                self._files.get,
            )
            self._spill = InlineSpiller(self._session, self._chunks, nursery)
            self._session.before_commit(self._spill.before_commit)
            nursery.start_soon(self._look_after)
            task_status.started()
            await self._write_back()

    def statistics(self) -> dict[str, Any]:
        """Counters for people."""
        compactor = self.commits.compactor
        return {
            "open": sum(1 for f in self._files.values() if f.handles),
            "dirty": len(self.dirty.files),
            "uncommitted": self.dirty.size,
            "uploading": len(self._uploads),
            "commits": self.commits.count,
            "compacted": compactor.saved if compactor else 0,
            "spilled": self._spill.bytes if self._spill else 0,
            "cache": self._cache.statistics() if self._cache else {},
        }

    # ------------------------------------------------------------------ open files

    def open(self, ino: int) -> OpenFile:
        """The file, with one more handle."""
        file = self._files.get(ino)
        if file is None:
            file = self._files[ino] = OpenFile(ino)
            self._foresight.made(file)
        file.handles += 1
        if file.orphan:
            self.orphans.add(ino)
        return file

    def is_open(self, ino: int) -> bool:
        """Whether a handle is open or data of the file waits to be committed."""
        file = self._files.get(ino)
        return file is not None and file.handles > 0

    def open_unnamed(self, ino: int) -> OpenFile:
        """`open` a file that is about to be made without a name."""
        file = self.open_orphan(ino)
        file.unnamed = True
        return file

    def open_orphan(self, ino: int) -> OpenFile:
        """`open` a file that is known to have no name."""
        file = self.open(ino)
        self._outlive(file)
        return file

    def is_unnamed(self, ino: int) -> bool:
        """Whether it was opened so, and has had no name yet."""
        file = self._files.get(ino)
        return file is not None and file.unnamed

    def named(self, ino: int) -> None:
        """Such a file has its first name."""
        file = self._files.get(ino)
        if file is not None:
            file.unnamed = file.orphan = False
            self.orphans.discard(ino)

    def is_dirty(self, ino: int) -> bool:
        """Whether the file has uncommitted data."""
        return ino in self.dirty.files

    async def close(self, file: OpenFile, *, purge: bool = True) -> None:
        """Give up a handle: commit what is left, and purge the file if that was its last hold.

        Without `purge`, that is left to the client that removed the file.
        """
        if file.buffer and not file.orphan and not self.commits.commit_nowait(file):
            try:  # what went wrong before is left for who has it open still
                await self.commits.commit(file)
            except FsError as e:
                log.warning("data of inode %x is not committed yet: %s", file.ino, e)
        file.handles -= 1
        if file.handles:
            return
        self.orphans.discard(file.ino)
        self._foresight.closed(file)
        if file.orphan and purge:
            await self._purge(file.ino)
        self._maybe_forget(file)

    async def check_unlinked(self, ino: int) -> None:
        """A name of the file was removed; find out whether it was the last."""
        value = await self._session.read(lambda txn: txn.get(items.inode_key(ino)))
        if value is not None and Inode.decode(value).nlink:
            return
        file = self._files.get(ino)
        if file is not None:
            if value is not None:
                self._outlive(file)
            else:
                self.dirty.drop(file)
                self._maybe_forget(file)
        if value is not None and not self.is_open(ino):  # or closed while that was on its way
            await self._purge(ino)

    def _outlive(self, file: OpenFile) -> None:
        """The file has no name any more; whoever has it open goes on using it."""
        file.orphan = True
        if file.handles:
            self.orphans.add(file.ino)

    async def _purge(self, ino: int) -> None:
        """Nobody has an orphan open here any more: have it removed."""
        file = self._files.get(ino)
        if file is not None:
            self.dirty.drop(file)
            self._maybe_forget(file)
        if self.leave is not None:
            await self.leave(ino)

    @property
    def unsure(self) -> bool:
        """Whether any file that is open here may have lost its name without our knowledge."""
        return bool(self._doubts and self._files)

    def _doubt(self) -> None:
        self._doubts += 1
        self._sure.set()

    async def _look_after(self) -> None:
        """After entries were skipped: find out which open files have no name; until cancelled."""
        while True:
            if not self._doubts:
                self._sure = trio.Event()
                await self._sure.wait()
            doubts = self._doubts
            try:
                for file in list(self._files.values()):
                    if await self._session.read(partial(_nameless, file.ino)):
                        self._outlive(file)
            except FsError as e:
                log.debug("cannot check whether open files were unlinked: %s", e)
                await trio.sleep(AGE)
                continue
            if doubts == self._doubts:
                self._doubts = 0

    def _maybe_forget(self, file: OpenFile) -> None:
        held = file.handles or file.pins or file.buffer
        if not held and self._files.get(file.ino) is file:
            del self._files[file.ino]

    def overlay(self, attr: Attr) -> Attr:
        """Put what is not committed yet over committed attributes, in place."""
        if (sizes := self._truncation.sizes) and (size := sizes.get(attr.ino)) is not None:
            attr.size = size
        file = self.dirty.files.get(attr.ino)
        if file is not None:
            data = attr.size - attr.holes + file.buffer.size
            attr.size = file.size_with(attr.size)
            attr.holes = max(0, attr.size - data)
            attr.mtime = max(file.mtime, attr.mtime)
            attr.ctime = max(file.mtime, attr.ctime)
            attr.mode = self.contents.mode_after(attr.mode)
        return attr

    async def commit(self, ino: int) -> None:
        """Commit dirty data, so that the mode or time set next is not undone by it."""
        file = self.dirty.files.get(ino)
        if file is not None:
            file.whole()
        if file is not None and not self.commits.commit_nowait(file):
            await self.commits.commit(file)  # what went wrong before is left for who syncs

    def _on_change(self, keys: Sequence[bytes] | None) -> None:
        """Other sessions' commits: forget what was derived from the items they changed."""
        if keys is None:
            for file in self._files.values():
                file.span, file.size = None, -1
            self._doubt()
        elif self._files:
            for key in keys:
                file_or_none = self._files.get(int.from_bytes(key[:8], "big"))
                if file_or_none is not None:
                    file_or_none.span, file_or_none.size = None, -1
                elif key.startswith(_ORPHANS):
                    file_or_none = self._files.get(items.suffix_u64(key))
                    if file_or_none is not None:
                        self._outlive(file_or_none)

    def record_loss(self, inos: set[int], *, dirty: bool) -> None:
        """Changes of these inodes were lost: told once; `dirty`: and with them all that waits."""
        self._on_fenced(dirty, inos)

    def _on_fenced(self, held: bool, lost: set[int]) -> None:
        """The session is over; nothing of before may overwrite what others did under delegation."""
        self._doubt()
        self._losses |= lost - self._files.keys()
        self.commits.lost(lost | self.dirty.files.keys() if held else lost)
        for file in list(self._files.values()):
            if self._keeps(file) or file.ino in lost:
                file.error, file.lost = fs_error(errno.EIO, "the session was lost"), True
                if held:
                    self.dirty.drop(file)
                    self._maybe_forget(file)

    # ------------------------------------------------------------------ writing

    async def write(self, file: OpenFile, offset: int, data: Buffer) -> int:
        """Buffer a write; waits only when too much is uncommitted."""
        self._raise_error(file)
        self._session.check()
        length = len(data)
        if offset < 0:
            raise fs_error(errno.EINVAL, f"offset {offset}")
        if offset + length > MAX_SIZE:
            raise fs_error(errno.EFBIG)
        if not length:
            return 0
        file.whole()
        while 0 <= file.tail < offset + length:  # it has to have its place first
            if not self.commits.commit_nowait(file):
                await self.commits.commit(file)
        if self._quota.limited:
            await self._quota.hold(file, offset + length)
        self._accept(file, offset, data)
        if self.dirty.crowded or self._uploads.bytes > MAX_DIRTY:
            await self._make_room(file)
        return length

    async def append(
        self, file: OpenFile, data: Buffer, *, at: int = -1, more: bool = False
    ) -> int:
        """Buffer a write to the end of the file; returns where that seems to be.

        Others may append as well: the commit decides who is first.  `at`, `more`: see
        `FileSystem.append`.
        """
        wanted = at
        self._raise_error(file)
        self._session.check()
        length, held = len(data), -1
        while True:
            if (at := self._end(file)) < 0:
                inode = await self._session.read(partial(_inode, file.ino))
                file.size = inode.size
                continue
            if wanted not in (-1, at):
                await self.write(file, wanted, data)
                return wanted
            if at + length > MAX_SIZE:
                raise fs_error(errno.EFBIG)
            if not length or not self._quota.limited or held >= at + length:
                break
            held = at + length
            await self._quota.hold(file, held)
        if length:
            if file.tail < 0:
                file.tail = at
            self._accept(file, at, data)
            file.whole()
            if more:
                file.rest = trio.Event()
            if self.dirty.crowded or self._uploads.bytes > MAX_DIRTY:
                file.whole()
                await self._make_room(file)
        return at

    def _end(self, file: OpenFile) -> int:
        """Where the file ends as far as is known here; -1: look it up."""
        if file.tail >= 0:
            return file.buffer.end
        size = file.size if file.cut < 0 else file.cut
        return -1 if size < 0 else max(size, file.buffer.end)

    def _accept(self, file: OpenFile, offset: int, data: Buffer) -> None:
        length, buffer = len(data), file.buffer
        before = buffer.size
        if not before:
            self.dirty.add(file)
        buffer.write(offset, data)
        floats = 0 <= file.tail <= offset and self._session.company
        self.dirty.unsaved.data_written(file.ino, APPENDED if floats else offset, data)
        self.dirty.size += buffer.size - before
        self._foresight.wrote(file)
        if not self._kernel_times:
            file.mtime = self._clock.time_ns()
        if buffer.size >= WINDOW:
            for window in range(offset // WINDOW, (offset + length - 1) // WINDOW + 1):
                if buffer.loose.get(window, 0) == WINDOW:
                    self._upload_window(file, window)

    async def replay_writes(self, ino: int, pieces: Sequence[tuple[int, bytes]]) -> None:
        """Take (offset, data) that another process had accepted for a file, and not committed."""
        file = self.open(ino)
        try:
            for offset, data in pieces:
                if offset == APPENDED:
                    await self.append(file, data)
                else:
                    await self.write(file, offset, data)
        except FsError as e:
            self.commits.lose(file, e)
        finally:
            file.handles -= 1
            self._maybe_forget(file)

    def _upload_window(self, file: OpenFile, window: int) -> None:
        start = window * WINDOW
        pieces = [
            piece
            for s in file.buffer.overlapping(start, start + WINDOW)
            for piece in s.read(
                max(s.start, start), min(s.end, start + WINDOW) - max(s.start, start)
            )
        ]
        upload = ChunkUpload(pieces)
        file.buffer.gather([(start, WINDOW)], upload, [0])
        self._uploads.send(upload)

    async def _make_room(self, file: OpenFile) -> None:
        """Commit the writer's own file, then those that are dirty longest, until there is room.

        What goes wrong with another file is told to who uses that.  The writer is told, too, if
        there is no room for that: what it wrote is kept, but it had better not write more.
        """
        await self.commits.commit(file)
        while self.dirty.crowded and self.dirty.files:
            failed: FsError | None = None
            for other in list(self.dirty.files.values()):
                if self.dirty.crowded:
                    failed = await self._commit_quietly(other) or failed
            if failed is not None and self.dirty.crowded:
                raise FsError(
                    f"too much data is waiting to be committed: {failed}", failed.errno
                ) from failed
        await self._uploads.keep_below(MAX_DIRTY)

    # ------------------------------------------------------------------ committing

    async def flush(self, file: OpenFile) -> None:
        """Commit the file's dirty data; raises what went wrong with it, now or before, once."""
        if file.buffer or file.cut >= 0:
            await self.commits.commit(file)
        self._raise_error(file)

    async def edit(
        self, file: OpenFile, change: Callable[[Txn, int], int], check: Callable[[], None]
    ) -> None:
        """Change what is committed of a file: `change(txn, now)` returns the size that it has then.

        What was written before is committed first, what is written meanwhile comes after it.
        `check`: as of `truncate`.
        """
        await self.commit(file.ino)
        await self._quota.with_room(partial(self._truncation.edit, file, change, check))

    async def truncate(self, ino: int, size: int, check: Callable[[], None] | None = None) -> None:
        """Cut or extend (with zeros) a file to `size` bytes.

        What was written before and stays is committed first, or a crash would leave zeros there.
        `check` raises if that may not be done any more; it is called whenever it is tried.
        """
        if size < 0:
            raise fs_error(errno.EINVAL)
        if size > MAX_SIZE:
            raise fs_error(errno.EFBIG)
        await self._quota.with_room(partial(self._truncate, ino, size, check))

    async def _truncate(self, ino: int, size: int, check: Callable[[], None] | None) -> None:
        file = self._files.get(ino)
        if file is not None and file.holds_below(size):
            file.whole()
            self.commits.commit_nowait(file)
        if self._truncation.here(file, ino, size, check):
            return
        if file is None:  # whoever opens it meanwhile shall know of this
            file = self._files[ino] = OpenFile(ino)
        file.pins += 1
        try:
            async with file.lock:
                if file.holds_below(size):
                    file.whole()
                    with suppress(FsError):  # which does not keep anybody from cutting the file
                        await self.commits.commit_now(file)
                file.tail = -1
                await self._truncation.cut(file, size, check)
        finally:
            file.pins -= 1
            self._maybe_forget(file)

    def start_predicted_commits(self) -> None:
        """Begin the commits that somebody is about to wait for; see `dfs.client.data.sync_prediction`.

        To be called when what was written is answered.
        """
        due = self._foresight.due
        while due:
            file = due.popleft()
            # What came with its times is committed here already, and waits to be sent.
            if (file.buffer.size or self._kernel_times) and self.commits.commit_nowait(
                file, settling=True
            ):
                self._session.start_sync()

    def timed(self, ino: int) -> None:
        """The times of a file were set, which a kernel does that keeps writes back."""
        file = self._files.get(ino)
        if file is not None:
            self._foresight.timed(file)

    def synced(self, file: OpenFile) -> None:
        """Somebody waits for what was written to the file: more may come in the same way."""
        self._foresight.synced(file)

    def has_loss(self, ino: int) -> bool:
        """Whether `raise_loss` would raise."""
        return ino in self._losses

    def raise_loss(self, ino: int) -> None:
        """Raise, once, that changes of a directory or a closed file went with a lost session."""
        if ino in self._losses:
            self._losses.discard(ino)
            raise fs_error(errno.EIO, f"changes to inode {ino:x} were lost with the session")

    def _keeps(self, file: OpenFile) -> bool:
        """Whether something is not committed; a truncation that fails puts back what it has cut."""
        return file.ino in self.dirty.files or file.cut >= 0

    def give_up(self, ino: int) -> None:
        """Drop what is not committed: it could overwrite what others wrote since."""
        file = self._files.get(ino)
        if file is not None and self._keeps(file):
            self.commits.lose(file, fs_error(errno.EIO, "the written data was discarded"))
            self.dirty.drop(file)
            self._maybe_forget(file)

    def told(self, ino: int) -> None:
        """What went wrong with the inode was told in another way."""
        self._losses.discard(ino)
        file = self._files.get(ino)
        if file is not None:
            file.error, file.lost = None, False

    def _raise_error(self, file: OpenFile) -> None:
        if file.error is not None:
            error, file.error, file.lost = file.error, None, False
            raise error

    async def flush_all(self) -> None:
        """Commit everything, many files at a time; raises the first error there is."""
        failures: dict[int, FsError] = {}

        async def flush(file: OpenFile) -> None:
            try:
                await self.flush(file)
            except FsError as e:
                failures[file.ino] = e

        while due := [f for f in self.dirty.files.values() if f.ino not in failures]:
            async with trio.open_nursery() as nursery:
                for file in due[:PARALLEL]:
                    nursery.start_soon(flush, file)
        for error in failures.values():
            raise error

    async def commit_all(self) -> None:
        """Commit all that is dirty now; what goes wrong is kept for who uses the file, and raised.

        So nobody's fsync misses an error because others asked first.
        """
        failures: list[FsError] = []

        async def commit(file: OpenFile, slots: trio.Semaphore) -> None:
            async with slots:
                failures.extend(filter(None, [await self._commit_quietly(file)]))

        async with trio.open_nursery() as nursery:
            slots = trio.Semaphore(PARALLEL)
            for file in list(self.dirty.files.values()):
                nursery.start_soon(commit, file, slots)
        for error in failures:
            raise error

    async def _write_back(self) -> None:
        """Commit what was dirty for `AGE` seconds, or is much; sleeps while nothing is dirty."""
        while True:
            await self.dirty.wait()
            now = self._clock.monotonic()
            due = [
                f
                for f in self.dirty.files.values()
                if (age := now - f.dirty_since) >= AGE or (age >= 0 and len(f.buffer) >= MANY)
            ]
            async with trio.open_nursery() as nursery:
                for file in due[:PARALLEL]:
                    nursery.start_soon(self._commit_quietly, file)
            await trio.sleep(AGE / 4)

    async def _commit_quietly(self, file: OpenFile) -> FsError | None:
        """Commit; an error is kept for the next write, flush or fsync, and returned."""
        try:
            await self.commits.commit(file)
        except FsError as e:
            file.error = file.error or e
            file.dirty_since = self._clock.monotonic() + AGE  # not at once again
            log.warning("write-back of inode %x: %s", file.ino, e)
            return e
        return None

    # ------------------------------------------------------------------ reading

    async def read(self, handle: FileHandle, offset: int, length: int) -> Buffer:
        """Up to `length` bytes at `offset`: committed data under what is not committed yet."""
        if self._reader is None:
            raise RuntimeError("Files.run is not running")
        if offset < 0 or length < 0:
            raise fs_error(errno.EINVAL, f"{length} bytes at {offset}")
        if offset + length > MAX_SIZE:
            length = max(0, MAX_SIZE - offset)
            offset = min(offset, MAX_SIZE)
        file = handle.file
        if 0 <= file.tail < offset + length and (self._session.company or file.size < 0):
            await self._commit_quietly(file)  # others may have been there first
        try:
            return await self._reader.read(handle, offset, length)
        except FsError as e:
            if e.errno != errno.ESTALE:
                raise
            raise self.commits.gone(handle.file, e) from e

    def read_whole_nowait(self, handle: FileHandle, limit: int, held: int) -> Buffer | None:
        """All of a small file whose only handle this is, if it is at hand and committed.

        But for so many that are `held` and read and write nothing.
        """
        file = handle.file
        if file.handles != 1 + held or self._reader is None:
            return None
        return self._reader.read_whole_nowait(file, limit)


def _nameless(ino: int, txn: Txn) -> bool:
    """Whether an inode is there and has no name."""
    value = txn.get(items.inode_key(ino))
    return value is not None and not Inode.decode(value).nlink


def _inode(ino: int, txn: Txn) -> Inode:
    return get_inode(txn, ino)
