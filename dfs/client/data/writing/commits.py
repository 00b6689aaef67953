"""Committing the buffered writes of one file.

A commit uploads the remaining data, waits until the chunks are durable on W chunkservers, and then
commits the extents, size and times in one transaction. It therefore never references a chunk that
could be lost. A few KiB need no chunk and become inline extents. Writes that do not fit into one
transaction are committed in several, in the order of their offsets.

Appended data has a provisional offset in the buffer (`OpenFile.append_start`), and the transaction
moves it to the real end of the file. Repeating a commit would append the data twice, or overwrite
newer writes of other clients. After a lost reply, the client therefore first asks the leader for
the outcome (`Session.outcome`).

A mount discards no write that it has accepted. If such a write may never be committed, because it
would land on newer data or might land twice, the mount gives up its session. The reintegration then
treats the file as a conflict, and saves it in `/lost+found`.
"""

import errno
import logging
import sys
from bisect import bisect_right
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from operator import attrgetter

import trio

from dfs.base.ids import NO_SESSION
from dfs.client.data.contents import (
    INLINE,
    FileContents,
    ScatteredLookup,
    extents_of,
    is_scattered,
    shift_extents,
    split_inline,
)
from dfs.client.data.file_table import FileTable
from dfs.client.data.openfile import OpenFile, append_offset
from dfs.client.data.quotas.quota import Quota
from dfs.client.data.rewriting.compaction import Compactor
from dfs.client.data.rewriting.defragmenting import Defragmenter
from dfs.client.data.stray_extents import StrayExtents
from dfs.client.data.tasks import WaitingCaller
from dfs.client.data.writing.change_queue import ChangeQueues
from dfs.client.data.writing.dirty import DirtyFiles
from dfs.client.data.writing.space_patience import SpacePatience
from dfs.client.data.writing.spill import InlineSpiller
from dfs.client.data.writing.uploads import ChunkUploader
from dfs.client.data.writing.write_errors import WriteErrors
from dfs.client.data.writing.write_failures import UNKNOWN_VERSION, CommitInDoubt, WriteFate
from dfs.client.data.writing.writebuffer import ChunkUpload, DirtySegment, WriteBuffer
from dfs.client.posix.attributes import FLAG_XATTRS, REPLACED_XATTR, get_inode
from dfs.client.session.commit.commit_trace import CommitTrace
from dfs.client.session.commit.retained_chunks import retain
from dfs.client.session.commit.write_lease import MAX_STAGED_FILE
from dfs.client.session.recovery import LastCommit
from dfs.client.session.session import Session
from dfs.errors import DfsError, FsError, Outdated
from dfs.volume import extents, items
from dfs.volume.commitsize import TooLarge
from dfs.volume.grants.lock_requests import WAIT
from dfs.volume.grants.locks import APPEND_LOCK_BIT, END, EXCLUSIVE, LockTarget, RangeLock
from dfs.volume.localtxn import LocalTxn
from dfs.volume.trees.tree import Missing
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

INLINE_LEASED = 16 << 10  # inline limit under the write lease, where commits share journal entries
# The same for a file that is synced again and again. It stays below `write_lease.LARGE`, from which
# an operation closes its batch before a spill.
INLINE_SYNCED = 96 << 10
LOG_SYNCS = 2  # fsyncs after which a file counts as such
SCAN_EVERY = 32  # under the write lease, one commit in so many checks for fragmentation
# Its multiples select those commits. They have no period, so files that are written in turn, or are
# opened for each write, all get their share.
_GOLDEN_RATIO = (1 + 5**0.5) / 2
SAMPLE_EVERY = 16  # of scattered writes, one in so many has compaction examine its window
APPEND_REST_TIMEOUT = 0.25  # seconds after which a commit doubts that a split append has a rest
APPEND_STALL_LIMIT = 20.0  # seconds that it waits for a writer that is still inside its write(2)
APPEND_LOCK_TIMEOUT = 2.0  # seconds
UNKNOWN_APPEND = "the outcome of an append is unknown"
_APPEND_LOCK = RangeLock(0, END, EXCLUSIVE, (NO_SESSION, 1))

_Result = tuple[int, bool]  # (the file's new size, whether the written range is fragmented)

_Then = Callable[[Txn], None]


class WriteRoute(Enum):
    """Where a commit puts the buffered bytes of a file. It takes the first route that fits.

        Route    Up to     Condition
        INLINE   4 KiB     None
        INLINE   16 KiB    A write lease
        LOGGED   96 KiB    A write lease, from the file's second `fsync` on
        STAGED   512 KiB   A write lease, and a whole file that was never synced
        CHUNKS   Any size  None

    Encrypted volumes always use `CHUNKS`. So does a writer that outruns the later uploads.
    """

    INLINE = auto()  # into the transaction
    LOGGED = auto()  # into an intent, and later into a chunk with other writes of the file
    STAGED = auto()  # into the open batch, and into a chunk before that batch is sent
    CHUNKS = auto()  # into chunks, for which the commit waits


class _Dropped(FsError):
    """The writes of a commit were dropped before its transaction ran."""


class _Superseded(FsError):
    """Another client has changed a file whose writes are `WriteFate.GUARDED`."""


class FileCommitter:
    """Turns the write buffer of a file into chunks and a transaction."""

    def __init__(
        self,
        session: Session,
        contents: FileContents,
        quota: Quota,
        table: FileTable,
        dirty: DirtyFiles,
        uploads: ChunkUploader,
        spiller: InlineSpiller,
        errors: WriteErrors,
        compactor: Compactor,
        defragmenter: Defragmenter,
        strays: StrayExtents,
        queues: ChangeQueues,
    ) -> None:
        self.count = 0  # of successful commits
        # A mount sets this. It makes the mount call `end_append` when the write(2) has returned.
        self.find_append_end: Callable[[OpenFile], None] | None = None
        self.keeps_writes = False  # A mount sets this too: accepted writes are never discarded.
        self._inline = True
        self._in_flight: dict[OpenFile, CommitInDoubt] = {}
        self._session = session
        self._contents = contents
        self._quota = quota
        self._table = table
        self._dirty = dirty
        self._uploads = uploads
        self._patience = SpacePatience(hard=session.hard)
        self._spiller = spiller
        self._errors = errors
        self._compactor = compactor
        self._defragmenter = defragmenter
        self._strays = strays
        self._queues = queues
        self._clock = session.cluster.clock
        # Until the next session opens, the view still has the lost content of these files.
        self._undone: dict[int, list[bytes]] = {}  # see `Session.lost_contents`
        session.on_fenced(self._note_undone)
        session.on_opened(self._undone.clear)

    def _note_undone(self, _discard: bool, _inos: set[int]) -> None:
        if self._session.over and self._session.stranded is None:
            self._undone.update(self._session.lost_contents)

    def disable_inline(self) -> None:
        """Store all data in chunks, as encryption requires: metadata nodes can read inline data."""
        self._inline = False

    def commit_nowait(
        self, file: OpenFile, *, syncing: bool = False, finished: bool = False
    ) -> bool:
        """Fast path of `commit`, for inline data under the write lease. False: use `commit`.

        The commit is local; see `dfs.client.session.commit.write_lease` for what a crash leaves of
        it. `syncing`: the caller syncs the session in the same step. `finished`: the program has
        probably written the whole file, which may therefore be staged.
        """
        buffer = file.buffer
        if not buffer.size:
            return file.truncating_to < 0
        if (
            not self._session.rights(file.ino).writable
            or file.failures.in_doubt is not None
            or file.orphan
            or file.queued
            or file.append_rest is not None
        ):
            return False
        route = self._choose_route(file, buffer, leased=True, at_once=True, finished=finished)
        if route is WriteRoute.CHUNKS:
            return False
        segments = buffer.segments()
        position = self._dirty.recorder.position(file.ino)
        try:
            op = self._make_operation(file, buffer, segments, position, leased=True)
            if route is WriteRoute.STAGED:
                op = partial(_run_both, op, _mark_staged)
            done = self._session.transact_nowait(op, settling=syncing)
        except FsError:
            return False  # `commit` meets the same error and handles it
        if done is None:
            return False
        self._dirty.size -= buffer.size
        buffer.clear()  # nothing has yielded, so there are no newer writes
        self._finish(file, segments, 0.0, *done[0])
        self._dirty.recorder.data_committed(file.ino, position)
        return True

    def _choose_route(
        self,
        file: OpenFile,
        buffer: WriteBuffer,
        *,
        leased: bool,
        at_once: bool = False,
        finished: bool = False,
    ) -> WriteRoute:
        """Choose the route of a commit. `at_once`: it is applied under the lease, without a wait.

        A writer that outruns `dfs.client.data.writing.spill`, or has no witnesses, uploads its own
        chunks, because its data would otherwise reach the journal.
        """
        size = buffer.size
        if not self._inline or buffer.has_uploads or not self._strays.admits(file):
            return WriteRoute.CHUNKS
        if size <= (INLINE_LEASED if leased else INLINE):
            return WriteRoute.INLINE
        if not at_once:
            return WriteRoute.CHUNKS
        is_log = file.sync_count >= LOG_SYNCS
        if is_log and size <= INLINE_SYNCED and self._session.intent_log_has_room:
            return WriteRoute.LOGGED
        is_copy = finished and buffer.end == size and file.append_start <= 0 and not file.sync_count
        if is_copy and size <= MAX_STAGED_FILE and self._spiller.may_stage(size):
            return WriteRoute.STAGED
        return WriteRoute.CHUNKS

    def end_lone_append(self, file: OpenFile) -> None:
        """Spare the next commit the wait for the rest of an append, if no other client exists.

        Calls such as close(2) do not take the inode's lock. One from another thread or process can
        thus arrive between the parts of a write(2), even on the same handle.
        """
        if file.append_rest is not None and not self._session.has_peers:
            file.end_append()

    async def commit_inode(self, ino: int, *, finished: bool = False) -> None:
        """Commit the inode's writes, if any, so that they cannot undo the change that follows."""
        if file := self._dirty.files.get(ino):
            self.end_lone_append(file)
            if not self.commit_nowait(file, finished=finished):
                await self.commit(file)

    async def commit_and_change[T](self, ino: int, change: Callable[[Txn], T]) -> T:
        """Commit the inode's writes and then `change`, in one transaction if that saves a request.

        `change` may fail only if the inode is gone.
        """
        file = self._dirty.files.get(ino)
        results: list[T] = []

        async def commit_both(file: OpenFile, caller: WaitingCaller) -> bool:
            def then(txn: Txn) -> None:
                if not caller.abandoned:
                    results.append(change(txn))

            return await self.commit_in_turn(file, then)

        if file is None or self._session.rights(ino).writable:
            await self.commit_inode(ino, finished=True)
        else:
            self.end_lone_append(file)
            if await self._queues.run(file, partial(commit_both, file)):
                return results[-1]
        return await self._session.transact(change)

    async def commit(self, file: OpenFile, on_turn: Callable[[], bool] | None = None) -> None:
        """Commit the file's buffered writes, after its earlier changes. Raises `FsError`.

        `on_turn` is called when those have ended, and returns whether the commit is still wanted.
        """

        async def begin(_caller: WaitingCaller) -> None:
            if on_turn is None or on_turn():
                await self.commit_in_turn(file)

        await self._queues.run(file, begin)

    async def commit_in_turn(self, file: OpenFile, then: _Then | None = None) -> bool:
        """`commit` for the change that runs in the file's queue; returns whether there were writes.

        `then` runs at the end of the last transaction.
        """
        if file.buffer and file.failures.base_version is None:
            self._note_base(file)
        if file.failures.in_doubt is not None:
            await self._resolve_doubt(file, file.failures.in_doubt)
        if not file.buffer:
            return False
        if file.orphan and not file.handles:
            self._dirty.drop(file)
            return False
        began = self._clock.monotonic()
        buffer = file.buffer
        try:
            while True:
                if file.append_rest is not None:
                    await self._wait_for_whole_append(file)
                position = self._dirty.recorder.position(file.ino)
                refusals = self._uploads.refusals
                segments, oldest = await self._store_chunks(file, buffer)
                try:
                    last, done = await self._commit_extents(
                        file, buffer, segments, oldest, position, then
                    )
                    break
                except Outdated as e:  # a GC cycle may have deleted the chunks
                    log.debug("storing the data of inode %x again: %s", file.ino, e)
                    if self._uploads.refusals > refusals:
                        self._patience.note_failure()
        except _Dropped:  # the code that dropped the writes has recorded any loss
            return False
        except _Superseded as e:
            if file.buffer is buffer:
                self._conflict_if_kept(file, "another client may have changed")
                self._errors.discard_writes(file, str(e))
            return False
        except FsError as e:
            file.failures.commit_failed(self._cached_version(file.ino))
            if e.errno == errno.ESTALE:
                self._errors.record(file.ino, "the file was deleted")
                self._dirty.drop(file)
                raise self._errors.translate_stale(file, e) from e
            raise
        except DfsError as e:
            file.failures.commit_failed(self._cached_version(file.ino))
            raise FsError(f"write-back of inode {file.ino:x}: {e}", e.errno) from e
        self._remove_segments(file, last)
        self._finish(file, last, began, *done)
        self._dirty.recorder.data_committed(file.ino, position)
        return True

    def _conflict_if_kept(self, file: OpenFile, why: str) -> None:
        """Leave the writes to a reintegration and raise EIO, unless they may be discarded."""
        if not self.keeps_writes or file.failures.fate is WriteFate.FAILED:
            return
        file.failures.conflict_found(why)
        message = f"accepted writes cannot be committed, because {why} inode {file.ino:x}"
        # The reintegration would miss the writes that are not replayed yet. A retry ends up here.
        if not self._session.is_recovering:
            self._session.lose(message)
        raise FsError(message, errno.EIO)

    async def _wait_for_whole_append(self, file: OpenFile) -> None:
        """Wait for the rest of a split append, so that no other client can append in between."""
        with trio.move_on_after(APPEND_REST_TIMEOUT):
            while file.append_rest is not None:
                await file.append_rest.wait()
        with trio.move_on_after(APPEND_STALL_LIMIT) as limit:
            while file.append_rest is not None and self.find_append_end and self._session.has_peers:
                self.find_append_end(file)
                await file.append_rest.wait()
        if limit.cancelled_caught:
            log.warning("an append to inode %x has stalled, and is committed in parts", file.ino)
        file.end_append()

    def guard(self, file: OpenFile) -> None:
        """Let the file's writes be committed only on top of the content that the view has."""
        self._note_base(file)
        self._dirty.guard(file)

    def withdraw(self, file: OpenFile) -> None:
        """Drop the file's only write, whose call ends without success.

        A running commit makes no further attempt. The transaction that it has submitted may still
        take effect, but not after another change of the file, because the leader validates it.
        """
        self._in_flight.pop(file, None)  # It carries none of the writes that may follow.
        self._dirty.recorder.data_withdrawing()
        self._dirty.drop(file)

    def _note_base(self, file: OpenFile) -> None:
        """Record the version below the writes, or else the inodes that would confirm it later.

        During an outage, the view may lack the inode or have a lost change of it. Another client's
        change can reuse the version of a lost one, but it does not produce an equal inode.
        """
        version = self._cached_version(file.ino)
        presumed: list[bytes] = []
        if version == UNKNOWN_VERSION:
            last_seen = [file.last_inode] if file.last_inode else []
            presumed = self._undone.get(file.ino, last_seen)
        file.failures.commit_began(version, [items.Inode.decode(value) for value in presumed])

    def _cached_inode(self, ino: int) -> items.Inode | None:
        try:
            value = self._session.view.get(items.inode_key(ino))
        except Missing:
            return None
        return None if value is None else items.Inode.decode(value)

    def _cached_version(self, ino: int) -> int:
        """The version of a file's content in the view, or `UNKNOWN_VERSION`.

        The version of a lost change does not count, because another client's change can reuse it.
        """
        inode = None if ino in self._undone else self._cached_inode(ino)
        return UNKNOWN_VERSION if inode is None else inode.dataver

    async def store(self, buffer: WriteBuffer) -> tuple[list[extents.Extent], int]:
        """Store a buffer in chunks; returns its extents and their oldest GC epoch."""
        segments, oldest = await self._upload(buffer)
        return extents_of(segments), oldest

    async def _store_chunks(
        self, file: OpenFile, buffer: WriteBuffer
    ) -> tuple[list[DirtySegment], int]:
        """Make the buffered data durable on the chunkservers, unless it can be stored inline.

        Returns the segments to commit and the oldest GC epoch of their chunks, 0 without chunks.
        """
        leased = self._session.rights(file.ino).writable
        if self._choose_route(file, buffer, leased=leased) is WriteRoute.INLINE:
            return buffer.segments(), 0
        size = 0 if buffer.has_uploads else buffer.size
        began = self._clock.monotonic()
        stored = await self._upload(buffer, in_place=self._overwrites(file.ino, buffer))
        self._spiller.note_upload(size, self._clock.monotonic() - began)
        return stored

    def _overwrites(self, ino: int, buffer: WriteBuffer) -> bool:
        """Whether writes begin within the committed file. Without a cached inode, it is not new."""
        inode = self._cached_inode(ino)
        return inode is None or (bool(buffer) and buffer.start < inode.size)

    async def _upload(
        self, buffer: WriteBuffer, *, in_place: bool = False
    ) -> tuple[list[DirtySegment], int]:
        self._start_uploads(buffer, in_place=in_place)
        # Commit the buffer as it is now, even if parts are overwritten during the upload. The
        # result is then a state that the file really had, and a busy file still makes progress.
        segments = buffer.segments()
        return segments, await self._uploads.wait_durable(_uploads_of(segments))

    def _start_uploads(self, buffer: WriteBuffer, *, in_place: bool = False) -> None:
        first = not buffer.has_uploads
        uploads = buffer.pack()
        for upload in uploads:
            upload.in_place = in_place
            # The put of a single chunk also syncs it, which saves the round trip of a barrier.
            self._uploads.start(upload, durable=first and len(uploads) == 1)

    async def _commit_extents(
        self,
        file: OpenFile,
        buffer: WriteBuffer,
        segments: list[DirtySegment],
        oldest: int,
        position: int,
        then: _Then | None,
    ) -> tuple[list[DirtySegment], _Result]:
        """Commit stored segments, in several transactions if they are too many for one.

        Returns the segments and the result of the last transaction, which the caller finishes. It
        contains all appended data, which must stay in one piece. Only that transaction tells the
        `ChangeRecorder` that the writes up to `position` are being committed.
        """
        limit = len(segments)  # per transaction
        while True:
            fixed = len(segments)
            appends = file.append_start >= 0
            if appends:  # only the segments before the appended data may go ahead
                fixed = bisect_right(segments, file.append_start, key=attrgetter("end"))
            last = fixed == 0 or len(segments) <= limit
            part = segments if last else segments[: min(limit, fixed)]
            record = partial(self._dirty.recorder.data_committing, file.ino, position, appends)
            if last:
                attempt = CommitInDoubt(CommitTrace(record), part, appends, position)
            else:
                attempt = CommitInDoubt(CommitTrace(), part, has_appends=False)
            op = self._make_operation(file, buffer, part, position, last=last)
            if oldest:
                op = partial(_run_both, op, partial(_retain_uploads, _uploads_of(part)))
            if last and then is not None:
                op = partial(_run_both, op, then)
            try:
                done = await self._transact(file, op, oldest, attempt)
            except TooLarge:
                if len(part) == 1 or fixed == 0:
                    raise
                limit = len(part) // 2
                continue
            if last:
                return part, done
            self._remove_segments(file, part)
            file.failures.changed_here()
            file.cached_extents, file.size, file.rewritten = None, done[0], True
            self._quota.committed(file)
            if done[1]:
                self._schedule_compaction(file, part)
            segments = segments[len(part) :]
            await trio.lowlevel.checkpoint()

    def _make_operation(
        self,
        file: OpenFile,
        buffer: WriteBuffer,
        segments: list[DirtySegment],
        position: int,
        *,
        leased: bool = False,
        last: bool = True,
    ) -> Callable[[Txn], _Result]:
        """Return the operation that writes the extents of `segments`, the size and the times.

        `position` is the `ChangeRecorder.position` of the segments. `leased`: the operation runs
        under the write lease. `last`: no further transaction of this commit follows.
        """
        ino = file.ino
        mtime = file.mtime
        start = file.append_start if last else -1
        new = extents_of(segments)
        if leased and buffer.size > INLINE_LEASED:
            new = split_inline(new, INLINE_LEASED)
        before = [s for s in segments if s.start < start][-1:] if segments[0].start < start else []
        scan = not leased or (self.count + 1) * _GOLDEN_RATIO % 1 < 1 / SCAN_EVERY
        # A leased operation has one attempt, so a lookup would have nothing to remember.
        lookup = ScatteredLookup(ino) if len(new) > 1 and not leased else None

        def op(txn: Txn) -> _Result:
            if file.buffer is not buffer:  # the transaction may have waited for a new session
                raise _Dropped("the written data was discarded", errno.EIO)
            inode = get_inode(txn, ino)
            placed = new
            file.failures.confirm_base(inode)
            if not file.failures.admit(txn, inode.dataver):
                verb = "may have" if file.failures.base_version == UNKNOWN_VERSION else "has"
                why = f"their commit had failed, and another client {verb} changed the file since"
                raise _Superseded(why, errno.EIO)
            if not inode.nlink and inode.flags & FLAG_XATTRS:
                mark = txn.get(items.xattr_key(ino, REPLACED_XATTR))
                file.replaced_path = items.decode_xattr(mark) if mark else b""
            if start >= 0 and (shift := append_offset(inode.size, start, before) - start):
                placed = shift_extents(new, start, shift)
            done = self._contents.write(txn, ino, inode, placed, mtime, scan=scan, lookup=lookup)
            if start >= 0 and isinstance(txn, LocalTxn):
                txn.on_applied = partial(self._dirty.recorder.append_placing, ino, position)
            return done

        return op

    async def _transact(
        self, file: OpenFile, op: Callable[[Txn], _Result], oldest: int, attempt: CommitInDoubt
    ) -> _Result:
        """Run one transaction. If its outcome stays unknown, keep `attempt` in `file.failures`.

        An append that keeps conflicting takes the file's append lock, so that it is not starved.
        """
        buffer = file.buffer
        locks = self._session.locks
        trace = attempt.trace
        target = LockTarget(file.ino | APPEND_LOCK_BIT, flock=False)
        requested = False

        async def take_append_lock() -> None:
            nonlocal requested
            requested = True
            with trio.move_on_after(APPEND_LOCK_TIMEOUT):
                try:
                    await locks.request(WAIT, target, _APPEND_LOCK)
                except FsError as e:
                    log.debug("cannot get the append lock of inode %x: %s", file.ino, e)

        turn = take_append_lock if attempt.has_appends else None
        self._in_flight[file] = attempt
        try:
            if oldest:
                await self._session.wait_to_retain()
            done = await self._session.transact(op, oldest=oldest, kept=True, sent=trace, turn=turn)
        except DfsError:
            if file.buffer is buffer and (trace.in_doubt or trace.committed):
                file.failures.reply_lost(attempt)
            raise
        finally:
            self._in_flight.pop(file, None)
            if file.buffer is not buffer and (trace.in_doubt or trace.committed):
                self._forget_content(file)
            if requested:
                locks.unlock(target, _APPEND_LOCK)
        return done

    def _forget_content(self, file: OpenFile) -> None:
        """Invalidate what was cached since writes were dropped, as they may have arrived anyway."""
        file.cached_extents = None
        file.size = -1
        for listener in self._table.listeners:
            listener.writes_discarded(file.ino)

    def size_with_writes(self, file: OpenFile, size: int) -> int:
        """Return a file's size if the view has `size`.

        The view can get a commit before the reply does, and until then the buffer still has its
        appended data. A follower that saw that data counted twice would map too much.
        """
        attempt = self._in_flight.get(file)
        if attempt is not None and attempt.has_appends and self._session.is_in_view(attempt.trace):
            return size + max(0, file.buffer.end - attempt.segments[-1].end)
        return file.size_with_writes(size)

    def unanswered(self, file: OpenFile) -> CommitInDoubt | None:
        """The commit of the file's writes whose result has not been dealt with, if there is one."""
        return file.failures.in_doubt or self._in_flight.get(file)

    def has_landed(self, file: OpenFile, last_commit: LastCommit) -> bool:
        """Whether all buffered writes are in a commit that took effect, but got no reply.

        `last_commit` is that of the session that was just lost.
        """
        attempt = self.unanswered(file)
        if attempt is None or not file.buffer.consists_of(attempt.segments):
            return False
        trace = attempt.trace
        return bool(trace.result_from(last_commit) if trace.in_doubt else trace.committed)

    async def _resolve_doubt(self, file: OpenFile, doubt: CommitInDoubt) -> None:
        """Find out whether an earlier commit took effect, and finish it if so.

        If the outcome cannot be determined, plain writes stay buffered and are committed again. A
        commit with appended data is not repeated. It is a conflict, or is reported as lost.
        """
        buffer = file.buffer
        committed = await self._session.outcome(doubt.trace)
        if file.buffer is not buffer:
            return
        if committed is False or (committed is None and not doubt.has_appends):
            file.failures.doubt_resolved()
            return
        try:  # The doubt must outlast an outage during this read.
            size = (await self._session.read(lambda txn: get_inode(txn, file.ino))).size
        except FsError as e:
            if e.errno == errno.ESTALE:  # The file was deleted.
                file.failures.doubt_resolved()
            raise
        if file.buffer is buffer:
            if committed is None:
                self._conflict_if_kept(file, "it is unknown whether an append has reached")
            file.failures.doubt_resolved()
            self._remove_segments(file, doubt.segments)
            self._finish(file, doubt.segments, self._clock.monotonic(), size, fragmented=False)
            if committed is None:
                self._errors.report_losses((file.ino,), UNKNOWN_APPEND)
            recorder = self._dirty.recorder  # It must have the loss before it drops the writes.
            position = doubt.position if buffer else recorder.position(file.ino)
            recorder.data_committed(file.ino, position)

    def _remove_segments(self, file: OpenFile, segments: list[DirtySegment]) -> None:
        before = file.buffer.size
        file.buffer.remove_committed(segments)
        self._dirty.size -= before - file.buffer.size

    def _finish(
        self, file: OpenFile, done: list[DirtySegment], began: float, size: int, fragmented: bool
    ) -> None:
        """Update the file's state after the committed segments have left its buffer."""
        self._dirty.files.pop(file.ino, None)
        if file.append_start >= 0:
            if size != done[-1].end:
                for listener in self._table.listeners:
                    listener.append_moved(file.ino)
            _rebase_appended(file, size)
        if file.reserved:
            self._quota.committed(file)
        if file.buffer.size:
            file.dirty_since = began
            file.written = file.buffer.size
            self._dirty.files[file.ino] = file
        file.failures.writes_left()
        if file.replaced_path:
            why = "the version of another site has replaced the open file; open it again"
            self._errors.record(file.ino, why, self._errors.report.add(file.replaced_path, why))
        if done[0].start < file.size or done[-1].end < size:  # The old size may be unknown.
            self._defragmenter.note_overwritten(sum([s.length for s in done]))
        self.count += 1
        file.cached_extents = None
        file.size = size
        file.rewritten = True
        self._table.note_inode(file)
        if fragmented:
            self._schedule_compaction(file, done)
        if not file.handles:
            self._table.remove_if_unused(file)

    def _schedule_compaction(self, file: OpenFile, written: list[DirtySegment]) -> None:
        bulk = isinstance(written[0].source, ChunkUpload)
        if is_scattered(written[0].start, written[-1].start):
            # Examining a window costs more than a write, and few writes change the result. A
            # sample has each window with many writes, and the others after about as many.
            first = int(self.count * _GOLDEN_RATIO % 1 * SAMPLE_EVERY)
            written = written[first::SAMPLE_EVERY]
        self._compactor.schedule(file, [(s.start, s.end) for s in written], bulk=bulk)


def _run_both(first: Callable[[Txn], _Result], then: _Then, txn: Txn) -> _Result:
    result = first(txn)
    then(txn)
    return result


def _uploads_of(segments: list[DirtySegment]) -> list[ChunkUpload]:
    return [*dict.fromkeys(s.source for s in segments if isinstance(s.source, ChunkUpload))]


def _retain_uploads(uploads: list[ChunkUpload], txn: Txn) -> None:
    for upload in uploads:
        retain(txn, upload.chunk_id, upload.encoded)


def _mark_staged(txn: Txn) -> None:
    if isinstance(txn, LocalTxn):
        txn.is_staged = True


def _rebase_appended(file: OpenFile, size: int) -> None:
    """Move the data that was appended during a commit to the new end of the file."""
    rest = file.buffer.size and file.buffer.overlapping(file.append_start, sys.maxsize)
    if not rest:
        file.append_start = -1
        return
    start = max(rest[0].start, file.append_start)
    at = file.place_appended(size)
    file.buffer.shift(start, at - start)
    file.append_start = at
