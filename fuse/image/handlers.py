"""The request handlers of an image mount, which fail only as a disk can.

A request that finds no space is repeated until it succeeds. That is safe, because a refused write
has no effect, and a failed sync keeps its data. So is one whose credential is refused, because the
kernel would drop its pages, and a new credential would make the device work again without them.
Other errors get a few more attempts, unless stored data is damaged.

An ordinary mount reports a lost write once, and continues. A file system would then build on blocks
that do not exist, so an image mount ends its session instead. It does the same before it fails any
write, discard or flush. A failed read is only a bad sector.
"""

import errno
import os
from collections.abc import Awaitable, Callable, Iterator
from math import inf
from typing import Any, Unpack

import trio

from dfs.base.codec import Buffer
from dfs.client.filesystem import FileSystem
from dfs.errors import Corrupt, DfsError, FsError, NotFound
from dfs.fuse.binding import EntryAttributes, FUSEError
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.callers import FuseCaller
from dfs.fuse.forms import ReplyForms
from dfs.fuse.handlers.contents import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE
from dfs.fuse.handlers.operations import HandlerOptions, Operations
from dfs.fuse.handlers.wrapper import fuse_handler
from dfs.fuse.image.pace import ImagePace
from dfs.fuse.image.space import RETRY_DELAY, ImageSpace
from dfs.fuse.protocol import UNCACHED
from dfs.volume.grants.evictions import self_eviction

REFUSAL_TIMEOUT = 300.0  # seconds for a new credential; kubelet may take a minute or two
REFUSAL_POLL = 5.0  # seconds
ATTEMPTS = 10  # for an error that may belong to an earlier commit or session


def _causes(error: FUSEError) -> Iterator[DfsError]:
    """Yield the error that `fuse_handler` has translated, and those that led to it."""
    cause = error.__context__
    while isinstance(cause, DfsError):
        yield cause
        cause = cause.__cause__


def _as_direct(flags: int) -> int:
    """A loop device asks for direct I/O with each write, so the flags of its handle lack it."""
    return flags | os.O_DIRECT if flags & UNCACHED else flags


class ImageOperations(Operations):
    """The handlers for the requests of a loop device."""

    serves_device = True

    def __init__(
        self,
        fs: FileSystem,
        cache: KernelCache,
        forms: ReplyForms,
        **options: Unpack[HandlerOptions],
    ) -> None:
        super().__init__(fs, cache, forms, **options)
        self.space = ImageSpace(fs)
        self._pace = ImagePace(fs.files)
        fs.serve_image()

    async def _persist[T](self, handler: Callable[..., Awaitable[T]], *args: object) -> T:
        """Run a handler until it succeeds, or its error has proved to be lasting."""
        attempts = 0
        while True:
            self._end_after_loss()
            try:
                return await handler(*args)
            except FUSEError as e:
                self._end_after_loss()
                # A handler turns its cancellation into EIO, which says nothing about the device.
                await trio.lowlevel.checkpoint_if_cancelled()
                if await self._wait_for_remedy(e):
                    continue
                attempts += 1
                is_damage = any(isinstance(cause, NotFound | Corrupt) for cause in _causes(e))
                if is_damage or attempts == ATTEMPTS or self._fs.session.has_ended:
                    self._end_if_refused()
                    raise
            await trio.sleep(RETRY_DELAY)

    async def _change[T](self, handler: Callable[..., Awaitable[T]], *args: object) -> T:
        """`_persist` for a request whose failure makes the kernel drop writes."""
        try:
            return await self._persist(handler, *args)
        except FUSEError as e:
            cause = next(_causes(e), os.strerror(e.errno))
            self._end(f"a write to the block volume has failed ({cause}): mount it again")
            raise

    async def _wait_for_remedy(self, error: FUSEError) -> bool:
        """Pause if space or access is lacking, and return whether the request may go on waiting."""
        if error.errno == errno.ENOSPC:
            return await self.space.wait()
        # A refused read of a chunk or a tree node has EIO, and only its cause has EACCES.
        if any(cause.errno == errno.EACCES for cause in _causes(error)):
            await trio.sleep(RETRY_DELAY)
            return self._fs.quota.may_wait(deadline=inf)
        return False

    async def limit_refusals(self) -> None:
        """End the session if access stays revoked, because waiting programs cannot be killed."""
        accepted_at = trio.current_time()
        while not self._fs.session.has_ended:
            await trio.sleep(REFUSAL_POLL)
            if not self._fs.session.refusal:
                accepted_at = trio.current_time()
            elif trio.current_time() > accepted_at + REFUSAL_TIMEOUT:
                self._end_if_refused()

    def _end_if_refused(self) -> None:
        if refusal := self._fs.session.refusal:
            self._end(f"the cluster has refused the block volume ({refusal}): mount it again")

    def _end(self, why: str) -> None:
        if not self._fs.session.has_ended:
            self._fs.session.end_if_evicted(self_eviction(why))

    def _end_after_loss(self) -> None:
        # A loss stays recorded while the loop device has the image open, even in a new process.
        for loss in self._fs.files.errors.losses.values():
            why = f"the block volume has lost a write ({loss.message}): mount it again"
            self._end(why)
            raise FsError(why, errno.EIO)

    def getattr_nowait(self, ino: int, thread: int) -> EntryAttributes | None:
        """The short path of GETATTR, unless a write was lost."""
        return None if self._fs.files.errors.losses else super().getattr_nowait(ino, thread)

    @fuse_handler
    async def getattr(
        self, ino: int, ctx: FuseCaller, opened: bool | None = None
    ) -> EntryAttributes:
        """GETATTR. One that comes through a handle precedes a read, which would fail with it."""
        if opened:
            return await self._persist(super().getattr, ino, ctx, opened)
        return await super().getattr(ino, ctx, opened)

    def read_with_callback(
        self, fh: int, offset: int, size: int, then: Callable[[Buffer | None], None]
    ) -> bool:
        """The short path of `read`, which must not show an image that has lost a write."""
        if self._fs.files.errors.losses:
            return False
        return super().read_with_callback(fh, offset, size, then)

    @fuse_handler
    async def read(
        self, fh: int, offset: int, size: int, thread: int | None = None, direct: bool = False
    ) -> Any:
        """READ, which needs space if it has to wait for a new session."""
        return await self._persist(super().read, fh, offset, size, thread, direct)

    def write_nowait(self, fh: int, ino: int, offset: int, data: bytes, flags: int) -> bool:
        """The short path of WRITE, unless the write must wait or an earlier one was lost."""
        if self.space.shortage or self._fs.files.errors.losses:
            return False
        if not self._pace.admits_nowait(len(data)):
            return False
        return super().write_nowait(fh, ino, offset, data, _as_direct(flags))

    @fuse_handler
    async def write(
        self,
        fh: int,
        offset: int,
        data: Buffer,
        ctx: FuseCaller | None = None,
        kill_privileges: bool = False,
        flags: int | None = None,
    ) -> int:
        """WRITE. An ending mount buffers it in any case, and its last commit uses the reserve."""
        while not self.space.admit_nowait(len(data)):
            if not await self.space.wait():
                break
        await self._pace.wait_for_turn(len(data))
        if flags is not None:
            flags = _as_direct(flags)
        return await self._change(super().write, fh, offset, data, ctx, kill_privileges, flags)

    @fuse_handler
    async def fallocate(self, fh: int, mode: int, start: int, length: int, ctx: FuseCaller) -> None:
        """FALLOCATE, for a discard or for zeros. A hole reads as zeros too, and needs no space."""
        if mode == ZERO_RANGE | KEEP_SIZE:
            mode = PUNCH_HOLE | KEEP_SIZE
        with self._pace.flushing():
            await self._change(super().fallocate, fh, mode, start, length, ctx)
        if mode & PUNCH_HOLE:
            self.space.note_discard(length)

    def fsync_with_callback(
        self, fh: int, then: Callable[[bool], None], datasync: bool = False
    ) -> bool:
        """The fast path of `fsync`."""
        self._pace.note_flush()
        return super().fsync_with_callback(fh, then, datasync)

    @fuse_handler
    async def fsync(self, fh: int, datasync: bool) -> None:
        """FSYNC, for a flush. Its fast path leaves every failure to this handler."""
        with self._pace.flushing():
            await self._change(super().fsync, fh, datasync)
