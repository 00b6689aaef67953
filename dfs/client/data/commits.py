"""Commits of what was written to files: see `dfs.client.data.files` for the contract.

A commit is, in this order: upload what is left, packed into shared chunks; a `sync` barrier, after
which the chunks are durable on W servers; one transaction with the extents, size and times.  So a
commit never names a chunk that could be lost.  Up to 4 KiB need no chunk at all: they are inline
extents.  Scattered writes that are too many for one transaction are committed in several, in the
order of their offsets.

What is appended is the *tail* of the buffer: it lies where the file seems to end, and the
transaction puts it where it does.  A second commit would put it there twice, and anything else over
what others have written since; so after a lost answer the home is asked first (`Session.outcome`).
"""

import errno
import logging
import sys
from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING

import trio

from dfs.client.data.contents import INLINE, FileContents, extents_of, shift_extents
from dfs.client.data.dirty import DirtyFiles
from dfs.client.data.openfile import OpenFile, append_offset
from dfs.client.data.quota import Quota
from dfs.client.data.uploads import ChunkUploader
from dfs.client.data.writebuffer import ChunkUpload, DirtySegment, WriteBuffer
from dfs.client.posix.attributes import fs_error, get_inode
from dfs.client.session.commit_trace import CommitTrace
from dfs.client.session.session import Session
from dfs.errors import DfsError, FsError, Outdated
from dfs.volume.commitsize import TooLarge
from dfs.volume.localtxn import LocalTxn
from dfs.volume.lock_requests import WAIT
from dfs.volume.locks import END, EXCLUSIVE, LockTarget, RangeLock
from dfs.volume.view import Txn

if TYPE_CHECKING:
    from dfs.client.data.compaction import Compactor

log = logging.getLogger(__name__)

TURNS = 1 << 63  # of inodes for which locks say whose turn it is to append
PATIENCE = 2.0  # seconds that somebody waits for his turn
REST = 0.25  # seconds in which the rest of what is being appended comes
LOOK = 32  # commits of a file, of which one looks whether it is cut to pieces
INLINE_LEASED = 16 << 10  # bytes that need no chunk under the delegation: many share one entry


class _Dropped(FsError):
    """The data of a commit was dropped before the commit took place."""


class FileCommitter:
    """Commits dirty files of one client, each by itself."""

    def __init__(
        self,
        session: Session,
        contents: FileContents,
        quota: Quota,
        dirty: DirtyFiles,
        uploads: ChunkUploader,
        forget: Callable[[OpenFile], None],
    ) -> None:
        """Compose; `forget` is called with files that may be of no use any more."""
        self.inline = True  # a few bytes may lie beside names and sizes, where servers read them
        self.count = 0
        self.compactor: Compactor | None = None
        self.moved: Callable[[int], None] | None = None  # told of files whose appended data was
        # Told of inodes of which changes are lost, or may be: each who has them open has to know.
        self.lost: Callable[[set[int]], None] = lambda _inos: None
        self._session = session
        self._contents = contents
        self._quota = quota
        self._dirty = dirty
        self._uploads = uploads
        self._forget = forget
        self._clock = session.cluster.clock

    def commit_nowait(self, file: OpenFile, *, settling: bool = False) -> bool:
        """Commit a few dirty bytes without waiting, under the delegation; False where it cannot be.

        `settling`: the caller then waits for the session to `sync`, in the same step.
        A crash still leaves a prefix of what was done here: see `dfs.client.session.write_lease`.
        """
        buffer = file.buffer
        if not buffer.size:
            return file.error is None and file.cut < 0
        if (
            not self._session.here
            or file.error is not None
            or file.doubt is not None
            or file.orphan
            or file.lock.locked()
            or file.rest is not None
            or buffer.size > (INLINE_LEASED if self.inline else 0)
            or buffer.uploading
        ):
            return False
        segments, upto = buffer.segments(), self._dirty.unsaved.position(file.ino)
        try:
            done = self._session.transact_nowait(
                self._publication(file, buffer, segments, upto, here=True), settling=settling
            )
        except FsError:
            return False  # whoever waits for it will meet this again, and can handle it
        if done is None:
            return False
        self._dirty.size -= buffer.size
        buffer.clear()  # nothing can have been written meanwhile
        self._note(file, segments, 0.0, *done[0])
        self._dirty.unsaved.data_committed(file.ino, upto)
        return True

    async def commit(self, file: OpenFile) -> None:
        """Commit what is dirty of a file; raises `FsError`."""
        async with file.lock:
            await self.commit_now(file)

    async def commit_now(self, file: OpenFile) -> None:
        """`commit` for who has the lock."""
        if file.doubt is not None:
            await self._decide(file, *file.doubt)
        if not file.buffer:
            return
        if file.orphan and not file.handles:
            self._dirty.drop(file)
            self._forget(file)
            return
        began, buffer = self._clock.monotonic(), file.buffer
        try:
            while True:
                if file.rest is not None:
                    await self._whole(file)
                upto = self._dirty.unsaved.position(file.ino)
                segments, oldest = await self._store(buffer)
                try:
                    segments, done = await self._publish(file, buffer, segments, oldest, upto)
                except Outdated as e:
                    log.debug("storing the data of inode %x again: %s", file.ino, e)
                else:
                    break
            size, crowded = done
        except _Dropped:  # and that is told, if there is anything to tell
            return
        except FsError as e:
            if e.errno == errno.ESTALE:  # the file is gone
                self._dirty.drop(file)
                self._forget(file)
                raise self.gone(file, e) from e
            raise
        except DfsError as e:
            raise FsError(f"write-back of inode {file.ino:x}: {e}", e.errno) from e
        self._committed(file, segments, began, size, crowded)
        self._dirty.unsaved.data_committed(file.ino, upto)

    async def _publish(
        self,
        file: OpenFile,
        buffer: WriteBuffer,
        segments: list[DirtySegment],
        oldest: int,
        upto: int,
    ) -> tuple[list[DirtySegment], tuple[int, bool]]:
        """Commit stored segments; returns those of the last transaction, and its result.

        The caller notes that one.  It holds all that was appended, which must stay in one piece,
        and only its commit tells `ChangeRecorder` that the writes up to `upto` are in the file.
        """
        most = len(segments)  # in one transaction
        while True:
            placed = len(segments)  # those that may go ahead
            if file.tail >= 0:
                placed = bisect_right(segments, file.tail, key=attrgetter("end"))
            last = placed == 0 or len(segments) <= most
            part = segments if last else segments[: min(most, placed)]
            sent = CommitTrace()
            if last:
                sent = CommitTrace(
                    partial(self._dirty.unsaved.data_committing, file.ino, upto, file.tail >= 0)
                )
            publish = self._publication(file, buffer, part, upto, last=last)
            try:
                done = await self._transact(file, part, publish, oldest, sent, last=last)
            except TooLarge:
                if len(part) == 1 or placed == 0:
                    raise
                most = len(part) // 2
                continue
            if last:
                return part, done
            self._forget_segments(file, part)
            file.span, file.size, file.rewritten = None, done[0], True
            self._quota.committed(file, done[0])
            segments = segments[len(part) :]
            await trio.lowlevel.checkpoint()

    async def _whole(self, file: OpenFile) -> None:
        """Wait for the rest of what is being appended: nobody may get in between."""
        with trio.move_on_after(REST):
            while file.rest is not None:
                await file.rest.wait()
        file.whole()

    async def _transact(
        self,
        file: OpenFile,
        segments: list[DirtySegment],
        publish: Callable[[Txn], tuple[int, bool]],
        oldest: int,
        sent: CommitTrace,
        *,
        last: bool,
    ) -> tuple[int, bool]:
        """Commit segments once, or leave a doubt.

        Where many append, those that are always too late get a turn.
        """
        buffer, locks, appended = file.buffer, self._session.locks, last and file.tail >= 0
        place, lock = (
            LockTarget(file.ino | TURNS, flock=False),
            RangeLock(0, END, EXCLUSIVE, (0, 1)),
        )
        asked = False

        async def turn() -> None:
            nonlocal asked
            asked = True
            with trio.move_on_after(PATIENCE):
                try:
                    await locks.request(WAIT, place, lock)
                except FsError as e:
                    log.debug("cannot get the append lock of inode %x: %s", file.ino, e)

        try:
            return await self._session.transact(
                publish, oldest=oldest, kept=True, sent=sent, turn=turn if appended else None
            )
        except DfsError:
            if sent.in_doubt and file.buffer is buffer:
                file.doubt = sent, segments, appended
            raise
        finally:
            if asked:
                locks.unlock(place, lock)

    async def _decide(
        self, file: OpenFile, sent: CommitTrace, segments: list[DirtySegment], appended: bool
    ) -> None:
        """Find out what became of a commit, and forget its segments if they are in the file.

        If nobody knows, what was appended is given up, which is told; the rest is committed again.
        """
        buffer = file.buffer
        done = await self._session.outcome(sent)
        if file.buffer is not buffer:
            return
        file.doubt = None
        if not done and (done is False or not appended):
            return
        size = (await self._session.read(lambda txn: get_inode(txn, file.ino))).size
        if file.buffer is buffer:
            self._committed(file, segments, self._clock.monotonic(), size, crowded=False)
            if done is None:
                what = "the outcome of an append is unknown"
                self.lose(file, fs_error(errno.EIO, f"inode {file.ino:x}: {what}"))

    def _committed(
        self, file: OpenFile, segments: list[DirtySegment], began: float, size: int, crowded: bool
    ) -> None:
        """Note that segments were committed by a transaction begun at `began`."""
        self._forget_segments(file, segments)
        self._note(file, segments, began, size, crowded)

    def _forget_segments(self, file: OpenFile, segments: list[DirtySegment]) -> None:
        before = file.buffer.size
        file.buffer.forget(segments)
        self._dirty.size -= before - file.buffer.size

    def _note(
        self, file: OpenFile, segments: list[DirtySegment], began: float, size: int, crowded: bool
    ) -> None:
        """The same, when they have left the buffer."""
        if file.held:
            self._quota.committed(file, size)
        self._dirty.files.pop(file.ino, None)
        if file.tail >= 0:
            if self.moved is not None and size != segments[-1].end:
                self.moved(file.ino)
            self._follow(file, size)
        if file.buffer.size:
            file.dirty_since = began
            self._dirty.files[file.ino] = file
        elif not file.lost:
            file.error = None  # what failed before has been made up for
        self.count += 1
        file.span, file.size, file.rewritten = None, size, True
        if crowded and self.compactor:
            bulk = isinstance(segments[0].source, ChunkUpload)
            self.compactor.want(file, segments[0].start, segments[-1].end, bulk=bulk)
        self._forget(file)

    def _follow(self, file: OpenFile, size: int) -> None:
        """Have what was appended since the last commit come after the `size` bytes there are."""
        rest = file.buffer.size and file.buffer.overlapping(file.tail, sys.maxsize)
        if not rest:
            file.tail = -1
            return
        start = max(rest[0].start, file.tail)
        at = file.place(size)
        file.buffer.shift(start, at - start)
        file.tail = at

    async def _store(self, buffer: WriteBuffer) -> tuple[list[DirtySegment], int]:
        """Make the bytes of the dirty segments durable, unless they are few enough to be inline.

        Returns the segments, and the stamp of the chunk among them that was sent first, 0 for none.
        """
        limit = INLINE_LEASED if self._session.here else INLINE
        if self.inline and buffer.size <= limit and not buffer.uploading:
            return buffer.segments(), 0
        self._pack(buffer)
        # All of them, though some may be written over before the last chunk is stored: what is
        # committed is the file as it was at one moment, and never nothing, however fast it changes.
        segments = buffer.segments()
        wanted = list(
            dict.fromkeys(s.source for s in segments if isinstance(s.source, ChunkUpload))
        )
        return segments, await self._uploads.store(wanted)

    def _pack(self, buffer: WriteBuffer) -> None:
        """Send what is in no chunk yet, adjacent pieces together, short ones in shared chunks."""
        lone = not buffer.uploading
        uploads = buffer.pack()
        for upload in uploads:
            # A lone chunk is synced by its put, which saves the round trip of a barrier.
            self._uploads.send(upload, durable=lone and len(uploads) == 1)

    def _publication(
        self,
        file: OpenFile,
        buffer: WriteBuffer,
        segments: list[DirtySegment],
        upto: int,
        *,
        here: bool = False,
        last: bool = True,
    ) -> Callable[[Txn], tuple[int, bool]]:
        """The transaction with the extents of stored segments of a buffer, the size and the times.

        `upto`: the `ChangeRecorder.position` of the segments.  `here`: it is committed under the delegation;
        then only one of `LOOK` commits counts the extents that are there.  `last`: no more of the
        segments follow in another transaction.
        """
        ino, mtime, tail = file.ino, file.mtime, file.tail if last else -1
        new = extents_of(segments)
        before = [s for s in segments if s.start < tail][-1:] if segments[0].start < tail else []
        file.looks += 1
        look = not here or file.looks % LOOK == 0

        def publish(txn: Txn) -> tuple[int, bool]:
            if file.buffer is not buffer:  # a transaction may wait for another session
                raise _Dropped("the written data was discarded", errno.EIO)
            inode, placed = get_inode(txn, ino), new
            if tail >= 0 and (by := append_offset(inode.size, tail, before) - tail):
                placed = shift_extents(new, tail, by)
            done = self._contents.publish(txn, ino, placed, mtime, look=look, inode=inode)
            if tail >= 0 and isinstance(txn, LocalTxn):
                self._dirty.unsaved.append_placing(ino, upto)
            return done

        return publish

    def lose(self, file: OpenFile, error: FsError) -> None:
        """What was written to the file, by whomever here, is lost or may be."""
        file.error, file.lost = error, True
        self.lost({file.ino})

    def gone(self, file: OpenFile, error: FsError) -> FsError:
        """What is told who has a file open that is gone: programs have never heard of ESTALE."""
        if self._session.generation < 2:  # an older program removed it, or it is a past state
            return error
        return fs_error(errno.EIO, f"inode {file.ino:x} was removed while the session was lost")
