"""Write-back: buffering writes, and deciding when to upload and commit them.

A write has two paths with the same result. The short path, `write_nowait`, accepts a small write
that needs no wait and meets no error. All others take the general path, `write` or `append`.
`write_rights` says when a mount commits a write before it returns.

A complete 4 MiB window of a file is uploaded at once, in the background. The rest is uploaded when
the file is committed: on flush or fsync, when it is `MAX_AGE` old or has `MAX_SEGMENTS`, or when
the client has too much uncommitted data. A stream is committed earlier, in the background and at
the end of a window. After a failure the data stays buffered and is retried.

A writer that is ahead of the link waits for single uploads, so the link never runs empty. Only at
the limit of uncommitted data does it wait for commits. Files with few writes wait at neither limit.

A write that fails is never buffered. Data from a page cache is never refused for lack of room,
because its program has already been told that the write succeeded. `WriteFate` says what becomes of
the buffered writes once `fsync` or `close` has reported that their commit failed.
"""

import errno
import logging
from collections.abc import Callable, Iterable, Sequence

import trio

from dfs.base.buffers import PAGE
from dfs.base.codec import Buffer
from dfs.client.data.openfile import BufferCover, OpenFile
from dfs.client.data.orphans import OrphanPurger
from dfs.client.data.quotas.quota import NO_ROOM, Quota
from dfs.client.data.tasks import BackgroundTasks
from dfs.client.data.writing.commits import INLINE_LEASED, FileCommitter
from dfs.client.data.writing.dirty import MAX_DIRTY, SMALL_WRITER, DirtyFiles
from dfs.client.data.writing.page_waits import PageWaits
from dfs.client.data.writing.site_updates import SiteUpdates
from dfs.client.data.writing.uploads import ChunkUploader
from dfs.client.data.writing.write_failures import WriteFate
from dfs.client.data.writing.write_rights import LONG_WRITE, WriteRights
from dfs.client.data.writing.writebuffer import WINDOW
from dfs.client.posix.attributes import MAX_SIZE, fs_error, get_inode
from dfs.client.scheduler.demand import Urgency, as_one_call, transferring
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume.items import inode_key

log = logging.getLogger(__name__)

MAX_SHORT_WRITE = 64 << 10  # bytes; the bytes of a longer write cost more than its path
PARALLEL = 64  # files that are committed concurrently
MAX_AGE = 1.0  # seconds after which dirty data is committed in the background
MAX_SEGMENTS = 2000  # more are committed early, because building their commit blocks the event loop
STREAM_SHARE = 3  # a stream is committed when it has this fraction of the client's limit
STREAM_AGE = 0.75 * MAX_AGE  # or this age
APPENDED = (1 << 64) - 1  # the offset that `ChangeRecorder` gets for appended data


def _accept() -> None:
    """The default `check` of a write."""


class WriteBack:
    """Accepts the writes of one client and schedules their commits."""

    def __init__(
        self,
        session: Session,
        quota: Quota,
        orphans: OrphanPurger,
        dirty: DirtyFiles,
        uploads: ChunkUploader,
        commits: FileCommitter,
        kernel_times: bool,
    ) -> None:
        self.short_writes = 0  # that `write_nowait` has accepted
        self.rights = WriteRights(session, dirty, commits, uploads.chunks, self.flush_for_sync)
        self.page_waits = PageWaits()
        self._session = session
        self._quota = quota
        self._orphans = orphans
        self._dirty = dirty
        self._uploads = uploads
        self._commits = commits
        self._site_updates = SiteUpdates(session)
        self._tasks = BackgroundTasks()
        self._stalled: set[int] = set()  # inodes whose commits `_try_commits` no longer waits for
        self._committing: set[int] = set()  # inodes whose commits run in the background
        self._kernel_times = kernel_times
        self._clock = session.cluster.clock

    def write_nowait(self, file: OpenFile, offset: int, data: Buffer, appends: bool) -> bool:
        """Buffer a small write if nothing stands in its way; see `FileSystem.write_nowait`."""
        session = self._session
        length = len(data)
        end = offset + length
        if not 0 < length <= MAX_SHORT_WRITE or offset < 0 or end > MAX_SIZE:
            return False
        if file.failures.error is not None or file.append_rest is not None or session.has_ended:
            return False
        if appends:
            if offset != file.known_end:
                return False
        elif 0 <= file.append_start < end:
            return False
        if (gaps := session.view.gaps) and gaps.absent([inode_key(file.ino)]):
            return False
        if self._must_wait(file, length, paced=True) or not self.rights.allow(file):
            return False
        updates = self._site_updates
        may_be_announced = not file.buffer.size and session.newest_flush != updates.settled_flush
        if may_be_announced and updates.needs_veto(file.ino):
            return False
        quota = self._quota
        is_limited = quota.limited and not quota.is_device_size
        growth = quota.admit_write_nowait(file, offset, end, appends) if is_limited else 0
        if growth is None:
            return False
        if appends and file.append_start < 0:
            file.append_start = offset
        self._buffer(file, offset, data, growth, has_right=True)
        self.short_writes += 1
        return True

    async def write(
        self,
        file: OpenFile,
        offset: int,
        data: Buffer,
        cached: bool = False,
        check: Callable[[], None] = _accept,
    ) -> int:
        """Buffer any write and return its length.

        `check` may still refuse the write after all waits.
        """
        if (gaps := self._session.view.gaps) and gaps.absent(keys := [inode_key(file.ino)]):
            await self._session.fetch(keys)  # Reintegration needs the version that is overwritten.
        error = file.failures.error
        if error is not None and not (cached and error.errno in (errno.EIO, *NO_ROOM)):
            file.failures.refuse_write()
        self._session.check()
        length = len(data)
        if offset < 0:
            raise fs_error(errno.EINVAL, f"offset {offset}")
        if offset + length > MAX_SIZE:
            raise fs_error(errno.EFBIG)
        if not length:
            return 0
        if not cached:  # The write-back of a page can arrive in the middle of a write(2).
            file.end_append()
        if not cached and self._must_wait(file, length, paced=True):
            await self._throttle(file, length, paced=True)
        rights = self.rights
        growth = 0
        while True:
            if not (cached or rights.allow(file)):
                await rights.prepare(file, length)
            while 0 <= file.append_start < offset + length:  # appended data needs its final offset
                if not self._commits.commit_nowait(file):
                    await self._commits.commit(file)
            if self._quota.limited and not self._quota.is_device_size:
                admit = self._admit_cached if cached else self.admit
                growth = await admit(file, offset, offset + length)
            if not file.buffer.size and self._site_updates.needs_veto(file.ino):
                await self._site_updates.veto(file.ino, cached=cached)
            elif 0 <= file.append_start < offset + length:  # An append has come meanwhile.
                continue
            elif cached or rights.is_ready(file):
                break
        check()
        has_right = rights.allow(file)
        self._buffer(file, offset, data, growth, has_right=has_right)
        if not (has_right or cached):
            await rights.write_through(file, is_alone=True)
        # A page cache would discard data that is refused, and a delay does not slow its program.
        if cached and self._must_wait(file, 0, paced=False):
            await self._throttle_cached(file)
        return length

    async def append(
        self,
        file: OpenFile,
        data: Buffer,
        *,
        at: int = -1,
        more: bool = False,
        cached: bool = False,
        check: Callable[[], None] = _accept,
    ) -> int:
        """Buffer an append and return its provisional offset; see `FileSystem.append`."""
        if file.failures.error is not None and not cached:
            file.failures.refuse_write()
        self._session.check()
        paced = file.append_rest is None  # A pause inside a split append lets a commit cut it.
        # A wait for memory cuts it too. That never precedes the last part, or follows a short first
        # part, so an append with the size of one request always stays whole.
        continues = not paced and (not more or file.append_length < PAGE <= len(data))
        if not (cached or continues) and self._must_wait(file, len(data), paced=paced):
            file.end_append()
            await self._throttle(file, len(data), paced=paced)
        length = len(data)
        rights = self.rights
        # The return of a lease waits for the rest of a split append, which so must not wait for it.
        needs_right = not cached and file.append_rest is None and length > 0
        if needs_right and not rights.allow(file):
            await rights.prepare(file, LONG_WRITE if more else length)
        admitted_at = -1
        growth = 0
        while True:  # the end of the file may move during each wait
            if needs_right and not rights.is_ready(file):
                await rights.prepare(file, length)
                continue
            if not file.buffer.size and self._site_updates.needs_veto(file.ino):
                await self._site_updates.veto(file.ino, cached=cached)
                continue
            if (end := file.known_end) < 0:
                await self.look_up_size(file)
                continue
            if at not in (-1, end):
                await self.write(file, at, data, check=check)
                return at
            if end + length > MAX_SIZE:
                raise fs_error(errno.EFBIG)
            if not length or not self._quota.limited or admitted_at == end:
                break
            admitted_at = end
            admit = self._admit_cached if cached else self.admit
            growth = await admit(file, end, end + length, appends=True)
        if length:
            check()
            if file.append_start < 0:
                file.append_start = end
            is_alone = not file.buffer
            # A lease that is being returned waits for the rest of a split append.
            is_covered = file.append_rest is not None and file.cover is BufferCover.RIGHT
            has_right = is_covered or rights.allow(file)
            self._buffer(file, end, data, growth, has_right=has_right)
            file.end_append()
            if more:
                file.append_length = length
                file.append_rest = trio.Event()
            elif not (has_right or cached):
                await rights.write_through(file, is_alone=is_alone)
        return end

    async def look_up_size(self, file: OpenFile) -> None:
        """Find the committed size of a file whose `known_end` is unknown. Raises `FsError`."""
        file.size = (await self._session.read(lambda txn: get_inode(txn, file.ino))).size

    async def admit(self, file: OpenFile, start: int, end: int, *, appends: bool = False) -> int:
        """Return the bytes of quota that a write needs. Raises ENOSPC or EDQUOT."""
        quota = self._quota
        if quota.full or quota.full_of_data:
            await quota.require_space(end)
        return await self._admit_in_quota(file, start, end, appends)

    async def _admit_in_quota(self, file: OpenFile, start: int, end: int, appends: bool) -> int:
        quota = self._quota
        try:
            growth = await quota.admit_write(file, start, end, appends=appends)
        except FsError as e:
            if not await self._orphans.free_quota(e):
                raise
            growth = await quota.admit_write(file, start, end, appends=appends)
        if growth and quota.overdraft:
            quota.note_room(file)
        return growth

    async def _admit_cached(
        self, file: OpenFile, start: int, end: int, *, appends: bool = False
    ) -> int:
        """`admit` data that is stored in any case. What does not fit becomes an overdraft."""
        quota = self._quota
        try:
            if reason := quota.full or quota.full_of_data:
                raise fs_error(errno.ENOSPC, reason)
            with self.page_waits.waiting():
                return await self._admit_in_quota(file, start, end, appends)
        except FsError as e:
            log.debug("cached data of inode %x is accepted without room: %s", file.ino, e)
            if e.errno in NO_ROOM:
                quota.overdraw(file, end - start)
            if e.errno == errno.EDQUOT:  # In a full cluster, the commit itself fails.
                file.failures.quota_exceeded(e)
        return end - start  # at most; the next commit corrects the reservation

    def report_overdraft(self, file: OpenFile) -> None:
        """Raise EDQUOT once after cached data was stored beyond a quota, so the program stops."""
        error = file.failures.overdraft
        if error is not None:
            file.failures.overdraft_settled()
            raise error

    def _buffer(
        self, file: OpenFile, offset: int, data: Buffer, growth: int, *, has_right: bool
    ) -> None:
        """Add a write to the file's buffer, and upload the windows that it completes."""
        if growth:
            self._quota.take(file, growth)
        dirty = self._dirty
        buffer = file.buffer
        before = buffer.size
        if not before:
            dirty.add(file)
        elif file.failures.fate is WriteFate.FAILED:
            file.failures.written_again()
        if self.rights.are_required:
            file.written_at = self._clock.monotonic()
            file.write_count += 1
            if file.orphan:
                has_right = self._session.may_buffer(file.ino)
            if not has_right or file.cover is BufferCover.UNACKNOWLEDGED:
                file.cover = BufferCover.NONE
            elif not before:
                file.cover = BufferCover.RIGHT
        buffer.write(offset, data)
        file.written += len(data)
        # A client that appends first may arrive only after this process has died.
        may_move = 0 <= file.append_start <= offset and not self._session.exclusive
        dirty.recorder.data_written(file.ino, APPENDED if may_move else offset, data)
        dirty.size += buffer.size - before
        file.has_unsynced_writes = True
        if not self._kernel_times:
            file.mtime = self._clock.time_ns()
        if buffer.size >= WINDOW:
            for window in range(offset // WINDOW, (offset + len(data) - 1) // WINDOW + 1):
                if buffer.loose.get(window, 0) == WINDOW and _may_pack(file, window):
                    self._uploads.start(buffer.pack_window(window))

    def _is_stream_due(self, file: OpenFile) -> bool:
        """Whether to commit a buffer now, while it consists of whole windows.

        A later commit, at the limit or at `MAX_AGE`, would cut a window at some place. The chunks
        of that window would then differ between copies, and not be deduplicated.
        """
        buffer = file.buffer
        if buffer.loose or buffer.size < WINDOW or file.queued or file.ino in self._committing:
            return False
        age = self._clock.monotonic() - file.dirty_since  # negative while a retry is delayed
        return age >= STREAM_AGE or (age >= 0 and buffer.size >= self._dirty.limit // STREAM_SHARE)

    async def start_commit(self, file: OpenFile) -> None:
        """Commit in the background. Return as soon as the commit has chosen its writes."""
        begun = trio.Event()

        def note_turn() -> bool:
            begun.set()
            return True

        async def commit() -> None:
            try:
                await self.try_commit(file, note_turn)
            finally:
                self._committing.discard(file.ino)
                begun.set()

        self._committing.add(file.ino)
        self._tasks.start_soon(commit)
        await begun.wait()

    def _must_wait(self, file: OpenFile, coming: int, *, paced: bool) -> bool:
        """Whether the buffers are too full for `coming` more bytes of this file.

        All writes wait for memory. Those that are `paced` also wait for the link, and for the start
        of a stream's commit.
        """
        dirty = self._dirty
        uploading = self._uploads.bytes
        held = max(uploading, dirty.size + coming) + self._session.retained_bytes
        is_full = (
            dirty.over_limit
            or uploading > MAX_DIRTY
            or not dirty.allowance.allows(held)
            or (paced and (uploading > self._uploads.backlog_limit or dirty.outruns_link))
        )
        if is_full and not dirty.fits_reserve(file, coming):
            return True
        return paced and file.buffer.size >= WINDOW and self._is_stream_due(file)

    async def _throttle(self, file: OpenFile, coming: int, *, paced: bool) -> None:
        """Wait for what `_must_wait` has found lacking."""
        dirty = self._dirty
        dirty.leave_reserve(file)
        if self._needs_commit(coming, paced=paced):
            with as_one_call():
                await self._commit_below_limit(file, coming, paced=paced)
        elif paced and self._is_stream_due(file):
            await self.start_commit(file)
        retained = self._session.retained_bytes
        if retained and not dirty.allowance.allows(dirty.size + coming + retained):
            await self._session.commit_pending()
        backlog = self._uploads.backlog_limit if paced else MAX_DIRTY
        await self._uploads.wait_below(min(backlog, MAX_DIRTY, dirty.allowance.limit))

    def _needs_commit(self, coming: int, *, paced: bool) -> bool:
        dirty = self._dirty
        lacks_memory = dirty.over_limit or not dirty.allowance.allows(dirty.size + coming)
        return lacks_memory or (paced and dirty.outruns_link)

    async def _commit_below_limit(self, file: OpenFile, coming: int, *, paced: bool) -> None:
        """Commit the writer's file, then the oldest ones, until the client is below its limit.

        If other files fail and the limit is still exceeded, the writer gets an error too.
        """

        # A stream's background commit is usually ahead in the queue. If that one has made room, a
        # second commit would only cut a window. If it has failed, a second one would make the
        # program wait for the same outage again.
        def is_still_needed() -> bool:
            if paced:
                file.failures.refuse_write()
            return self._needs_commit(coming, paced=paced)

        await self._commits.commit(file, is_still_needed)
        while self._dirty.over_limit and (others := self._unstalled()):
            failed: FsError | None = None
            for other in others:
                if self._dirty.over_limit and other.ino not in self._stalled:
                    failed = await self._try_commits([other]) or failed
            if failed is not None and self._dirty.over_limit:
                message = f"too much data is waiting to be committed: {failed}"
                raise FsError(message, failed.errno) from failed

    async def _throttle_cached(self, file: OpenFile) -> None:
        """`_throttle` after data was buffered. It stays there until the cluster has room."""
        try:
            with self.page_waits.waiting():
                await self._throttle(file, 0, paced=False)
        except FsError as e:
            # An error would end a replay before the file's remaining writes.
            if e.errno not in NO_ROOM and not self._session.is_recovering:
                raise
            log.debug("cached data of inode %x stays buffered: %s", file.ino, e)

    async def flush(self, file: OpenFile) -> None:
        """Commit the file's writes. Raises the error of this commit."""
        if file.buffer or file.truncating_to >= 0:
            await self._commits.commit(file)

    async def flush_for_sync(self, file: OpenFile) -> None:
        """`flush` for a program that waits. A few writes overtake the uploads of other files."""
        if file.buffer.size > SMALL_WRITER:
            await self.flush(file)
            return
        with transferring(Urgency.URGENT):
            await self.flush(file)

    def note_reported_failure(self, file: OpenFile, error: FsError) -> None:
        """Record that a writer's `fsync` or `close` has failed with this error."""
        if self.rights.are_required and error.errno == errno.ENOSPC:
            # Any `close` can fail that way, also a child's. The loss of the right guards the bytes.
            file.failures.no_space_reported()
            return
        # A mount gives up no writes, because `exit` and shells ignore the result of `close`. Nor
        # does any client for lack of space, or if it is exclusive and has no other writer to harm.
        keeps_writes = self.rights.are_required or self._session.exclusive
        file.failures.sync_failed(may_give_up=error.errno == errno.EIO and not keeps_writes)
        self._dirty.guard(file)

    async def try_commit(
        self, file: OpenFile, on_turn: Callable[[], bool] | None = None
    ) -> FsError | None:
        """Commit the file's writes. An error is returned, and kept for the file's next write."""
        try:
            await self._commits.commit(file, on_turn)
        except FsError as e:
            if file.buffer:
                file.failures.write_back_failed(e)
            file.dirty_since = self._clock.monotonic() + MAX_AGE  # delays the retry
            log.warning("write-back of inode %x: %s", file.ino, e)
            return e
        return None

    def _unstalled(self) -> list[OpenFile]:
        return [file for ino, file in self._dirty.files.items() if ino not in self._stalled]

    async def _try_commits(self, files: Sequence[OpenFile]) -> FsError | None:
        """`try_commit` the files concurrently, and return one of their errors.

        A hung lease holder must not delay the files in other directories. While the session waits
        for a holder, the commits that exceed `MAX_AGE` therefore continue without the caller.
        """
        left = {file.ino for file in files}
        done = trio.Event()
        failure: FsError | None = None

        async def commit(file: OpenFile) -> None:
            nonlocal failure
            failure = await self.try_commit(file) or failure
            self._stalled.discard(file.ino)
            self._committing.discard(file.ino)
            left.remove(file.ino)
            if not left:
                done.set()

        self._committing |= left
        for file in files:
            self._tasks.start_soon(commit, file)
        while left:
            with trio.move_on_after(MAX_AGE):
                await done.wait()
            if self._session.awaits_holder:
                self._stalled |= left
                break
        return failure

    async def flush_all(self) -> None:
        """`flush` until every file is clean or has failed, then raise the first error."""
        failures: dict[int, FsError] = {}

        async def flush(file: OpenFile) -> None:
            try:
                await self.flush(file)
            except FsError as e:
                failures[file.ino] = e

        with as_one_call():
            while due := [f for f in self._dirty.files.values() if f.ino not in failures]:
                async with trio.open_nursery() as nursery:
                    for file in due[:PARALLEL]:
                        nursery.start_soon(flush, file)
        for error in failures.values():
            raise error

    async def commit_all(self) -> None:
        """Commit the files that are dirty now, and raise the first error."""
        failures = await self.commit_each(self._dirty.files.values())
        for error in failures.values():
            raise error

    async def commit_each(self, files: Iterable[OpenFile]) -> dict[OpenFile, FsError]:
        """`try_commit` the files concurrently, and return their errors."""
        failures: dict[OpenFile, FsError] = {}
        left = [file for file in [*files] if not self._commits.commit_nowait(file)]
        left.reverse()

        async def work() -> None:
            while left:
                file = left.pop()
                if error := await self.try_commit(file):
                    failures[file] = error

        if len(left) == 1:
            await work()
            return failures
        with as_one_call():
            async with trio.open_nursery() as nursery:
                for _ in range(min(PARALLEL, len(left))):
                    nursery.start_soon(work)
        return failures

    async def run(self) -> None:
        """Commit old or heavily fragmented buffers until cancelled."""
        async with trio.open_nursery() as nursery:
            self._tasks.attach(nursery)
            while True:
                await self._dirty.wait()
                now = self._clock.monotonic()
                due = [
                    file
                    for file in self._dirty.files.values()
                    if file.ino not in self._committing
                    if (age := now - file.dirty_since) >= MAX_AGE
                    or (age >= 0 and len(file.buffer) >= MAX_SEGMENTS)
                ]
                if due:  # The commit of a large file must not delay those that become due later.
                    nursery.start_soon(self._try_commits, due[:PARALLEL])
                await trio.sleep(MAX_AGE / 4)


def _may_pack(file: OpenFile, window: int) -> bool:
    """Whether no unfinished transaction has to recognize its segments in this window.

    Packing replaces the segments, so an inline append in flight would be committed a second time.
    """
    if file.failures.in_doubt is not None:
        return False
    appending = file.append_start >= 0 and file.queued > 0
    return not appending or window * WINDOW >= file.append_start + INLINE_LEASED
