"""A mount buffers a write only under a right that other clients can recall.

Without the right, the mount *writes through*: it commits the bytes before the write returns. A
single write costs no more that way, because its `close` would need the same commit. The mount takes
a lease on the file instead if the write is long, if writes follow each other closely, or if
they continue while no other client changes the file.

Other clients leave the rule off. Their writes are private until `flush`, like those to a stream of
C. No file needs the right once it has no name, because no other client can open it.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Mapping

import trio

from dfs.base.disk_limits import RETAINED_SHARE
from dfs.client.chunks.store import ChunkStore, using_reserve
from dfs.client.data.openfile import BufferCover, OpenFile
from dfs.client.data.writing.commits import FileCommitter
from dfs.client.data.writing.dirty import DirtyFiles
from dfs.client.data.writing.overwritten import OverwrittenRanges
from dfs.client.data.writing.write_failures import WriteFate
from dfs.client.posix.attributes import get_inode
from dfs.client.session.leases.buffer_recalls import BUSY_GAP
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

LONG_WRITE = 64 << 10  # bytes from which a write is likely to be part of a stream
LEASE_COST = 4  # in writes that are committed singly, of which a close one counts twice
LOOKUP_WAIT = 2.0  # seconds that a failed recall waits for the extents below its writes


class WriteRights:
    """Applies the rule to the writes of one client. It is the session's `WriteBuffers`."""

    def __init__(
        self,
        session: Session,
        dirty: DirtyFiles,
        commits: FileCommitter,
        chunks: ChunkStore,
        flush: Callable[[OpenFile], Awaitable[None]],
    ) -> None:
        """`flush` commits a file for a program that waits."""
        self.are_required = False
        self.files: Mapping[int, OpenFile] = dirty.files
        # The steps with which a mount adds the bytes of its kernel before it returns a lease.
        self.last_steps: list[Callable[[], Awaitable[None]]] = []
        self.returns = 0  # of leases, that are taking those steps
        self._session = session
        self._dirty = dirty
        self._commits = commits
        self._chunks = chunks
        self._flush = flush
        self._now = session.cluster.clock.monotonic

    def require(self) -> None:
        """Turn the rule on."""
        self.are_required = True
        self._session.set_write_buffers(self)

    def allow(self, file: OpenFile) -> bool:
        """Whether a write to the file may return before its commit."""
        return not self.are_required or file.orphan or self._session.may_buffer(file.ino)

    def is_ready(self, file: OpenFile) -> bool:
        """Whether a write may enter the buffer. One that is written through must be alone there."""
        return not file.buffer or self.allow(file)

    async def prepare(self, file: OpenFile, length: int) -> None:
        """Get the right if that pays, before a write that lacks it. Raises `FsError`."""
        if self._now() < file.written_at + BUSY_GAP:
            file.lease_benefit += 2
        else:
            file.lease_benefit = 1 if file.is_contested else file.lease_benefit + 1
        file.is_contested = False
        await self._session.wait_fresh()  # It renews a lease that has merely expired.
        if length >= LONG_WRITE or file.lease_benefit >= LEASE_COST:
            await self._session.acquire_buffer_right(file.ino)
        if not self.is_ready(file):
            await self._flush(file)

    async def write_through(self, file: OpenFile, *, is_alone: bool) -> None:
        """Commit the write that has just been buffered. Raises `FsError`.

        A write that fails or is cancelled takes effect once or not at all, and never on top of a
        later change. It is taken back if it `is_alone` in the buffer, and is otherwise guarded.
        """
        count = file.write_count
        if is_alone:
            file.cover = BufferCover.UNACKNOWLEDGED
        try:
            if not self._commits.commit_nowait(file):
                await self._flush(file)
        except FsError:
            if is_alone and file.write_count == count:
                self._take_back(file)
            elif file.buffer:
                file.failures.sync_failed(may_give_up=False)
                self._dirty.guard(file)
            raise
        except trio.Cancelled:
            if is_alone and file.write_count == count:
                self._take_back(file)
            elif file.buffer and self._may_overwrite_newer(file):
                self._commits.guard(file)
            raise
        finally:
            file.cover = BufferCover.NONE
            file.written_at = self._now()

    def _take_back(self, file: OpenFile) -> None:
        """Give up the only write in the buffer. It stays there while its commit is in doubt."""
        if not file.buffer:
            return
        if file.failures.in_doubt is None:
            self._commits.withdraw(file)
        else:
            file.failures.sync_failed(may_give_up=True)
            self._dirty.guard(file)

    def _may_overwrite_newer(self, file: OpenFile) -> bool:
        """Whether neither a right nor a guard keeps the writes off another client's later ones."""
        is_guarded = file.failures.fate is not WriteFate.COMMIT
        return not (is_guarded or file.only_appends or self.allow(file))

    def guard_checked(self, versions: Mapping[int, int]) -> None:
        """Keep writes that have outlived their session from landing on any later version."""
        for ino, version in versions.items() if self.are_required else ():
            file = self.files.get(ino)
            if file is not None and file.failures.in_doubt is None:
                file.failures.inherit_guard(version)
                self._dirty.guard(file)

    # ------------------------------------------------------------------ for `BufferRecalls`

    def written_at(self, ino: int) -> float:
        """See `WriteBuffers`."""
        return self._dirty.last_write_to(ino)

    async def before_return(self) -> None:
        """See `WriteBuffers`."""
        self.returns += 1
        try:
            for step in self.last_steps:
                await step()
        finally:
            self.returns -= 1

    def commit_nowait(self, ino: int) -> bool:
        """See `WriteBuffers`."""
        file = self.files.get(ino)
        return file is None or self._commits.commit_nowait(file)

    async def commit(self, ino: int) -> bool:
        """See `WriteBuffers`."""
        file = self.files.get(ino)
        if file is None or file.cover is BufferCover.UNACKNOWLEDGED:
            return True
        try:
            await self._flush_accepted(file)
        except FsError as e:
            log.warning("another client waits for the writes to inode %x: %s", ino, e)
            return False
        return True

    async def _flush_accepted(self, file: OpenFile) -> None:
        try:
            await self._flush(file)
        except FsError as e:
            if e.errno != errno.ENOSPC or self._session.disk_full_reason:
                raise
            with using_reserve(self._chunks, RETAINED_SHARE):
                await self._flush(file)

    async def lose_right(self, ino: int) -> None:
        """See `WriteBuffers`. An append overwrites nothing, and so stays valid."""
        if (file := self.files.get(ino)) is None:
            return
        file.cover = BufferCover.NONE
        if file.only_appends:
            return
        failures = file.failures
        is_guarded = failures.fate is not WriteFate.COMMIT
        if is_guarded and failures.range_check is None:
            return
        earlier_check = failures.range_check
        self._commits.guard(file)
        in_place = [each for each in file.buffer if not 0 <= file.append_start <= each.start]
        overwritten = OverwrittenRanges(ino, [range(each.start, each.end) for each in in_place])
        failures.narrow_guard(overwritten.are_untouched)

        def remember(txn: Txn) -> None:
            is_base = get_inode(txn, ino).dataver == failures.base_version
            if is_base or (earlier_check is not None and earlier_check(txn)):
                overwritten.remember(txn)

        with trio.move_on_after(LOOKUP_WAIT):
            try:
                await self._session.read(remember)
            except FsError as e:
                log.info("any change of inode %x will conflict with its writes: %s", ino, e)
