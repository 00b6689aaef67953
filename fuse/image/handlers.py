"""The request handlers of an image mount, which fail only as a disk can.

A request that finds no space is repeated until it succeeds. That is safe, because a refused write
has no effect, and a failed sync keeps its data.

An ordinary mount reports a lost write once, and continues. A file system would then build on blocks
that do not exist, so an image mount ends its session instead.
"""

import errno
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar, Unpack

from dfs.client.filesystem import FileSystem
from dfs.errors import FsError
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.callers import FuseCaller
from dfs.fuse.forms import ReplyForms
from dfs.fuse.handlers.contents import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE
from dfs.fuse.handlers.operations import HandlerOptions, Operations
from dfs.fuse.handlers.wrapper import fuse_handler
from dfs.fuse.image.space import ImageSpace
from dfs.volume.grants.evictions import self_eviction

T = TypeVar("T")


class ImageOperations(Operations):
    """The handlers for the requests of a loop device."""

    def __init__(
        self,
        fs: FileSystem,
        cache: KernelCache,
        forms: ReplyForms,
        **options: Unpack[HandlerOptions],
    ) -> None:
        super().__init__(fs, cache, forms, **options)
        self.space = ImageSpace(fs)
        fs.serve_image()

    async def _persist(self, handler: Callable[..., Awaitable[T]], *args: object) -> T:
        """Run a handler until it has found space."""
        while True:
            self._end_after_loss()
            try:
                return await handler(*args)
            except FUSEError as e:
                self._end_after_loss()
                if e.errno != errno.ENOSPC or not await self.space.wait():
                    raise

    def _end_after_loss(self) -> None:
        # A loss stays recorded while the loop device has the image open, even in a new process.
        for loss in self._fs.files.errors.losses.values():
            why = f"the block volume has lost a write ({loss.message}): mount it again"
            if not self._fs.session.has_ended:
                self._fs.session.end_if_evicted(self_eviction(why))
            raise FsError(why, errno.EIO)

    @fuse_handler
    async def read(
        self, fh: int, offset: int, size: int, thread: int | None = None, direct: bool = False
    ) -> Any:
        """READ, which needs space if it has to wait for a new session."""
        return await self._persist(super().read, fh, offset, size, thread, direct)

    @fuse_handler
    async def write(
        self,
        fh: int,
        offset: int,
        data: bytes,
        ctx: FuseCaller | None = None,
        kill_privileges: bool = False,
        flags: int | None = None,
    ) -> int:
        """WRITE. An ending mount buffers it in any case, and its last commit uses the reserve."""
        while not self.space.admit_nowait(len(data)):
            if not await self.space.wait():
                break
        return await self._persist(super().write, fh, offset, data, ctx, kill_privileges, flags)

    @fuse_handler
    async def fallocate(self, fh: int, mode: int, start: int, length: int, ctx: FuseCaller) -> None:
        """FALLOCATE, for a discard or for zeros. A hole reads as zeros too, and needs no space."""
        if mode == ZERO_RANGE | KEEP_SIZE:
            mode = PUNCH_HOLE | KEEP_SIZE
        await self._persist(super().fallocate, fh, mode, start, length, ctx)
        if mode & PUNCH_HOLE:
            self.space.note_discard(length)

    @fuse_handler
    async def fsync(self, fh: int, datasync: bool) -> None:
        """FSYNC, for a flush. Its fast path leaves every failure to this handler."""
        await self._persist(super().fsync, fh, datasync)
