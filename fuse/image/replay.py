"""The handlers of a read-only image mount, which let a file system replay its journal.

A restore point is the image as a power cut would leave it, so synced files may exist only in the
journal. Mounting without a replay would hide them, and show inconsistent directories. The kernel
therefore gets a writable image, whose changes stay in this process. They are about as large as the
journal at most, and go to no local disk, because the volume may be encrypted.
"""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Unpack

from dfs.base.codec import Buffer
from dfs.block import lifetime
from dfs.block.stack import stack_over
from dfs.client.filesystem import FileSystem
from dfs.fuse.binding import FileInfo, FUSEError
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.callers import FuseCaller
from dfs.fuse.forms import ReplyForms
from dfs.fuse.handlers.operations import HandlerOptions, Operations
from dfs.fuse.handlers.wrapper import fuse_handler
from dfs.system.vfs.mountinfo import mounts_at

SECTOR = 512


class SectorOverlay:
    """Sectors in memory that replace those of an image."""

    def __init__(self) -> None:
        self._sectors: dict[int, bytes] = {}  # by offset

    def write(self, offset: int, data: Buffer) -> None:
        """Replace whole sectors."""
        for start in range(0, len(data), SECTOR):
            self._sectors[offset + start] = bytes(data[start : start + SECTOR])

    def apply(self, offset: int, data: bytes) -> bytes:
        """Return the image's `data` at an offset, with the replacements."""
        skipped = offset % SECTOR
        first = offset - skipped
        replaced = self._sectors.keys() & range(first, offset + len(data), SECTOR)
        if not replaced:
            return data
        result = bytearray(skipped) + data
        for place in replaced:
            result[place - first : place - first + SECTOR] = self._sectors[place]
        return bytes(result[skipped : skipped + len(data)])


class ReplayOperations(Operations):
    """Keeps the writes of a handle in an overlay, which only that handle reads."""

    def __init__(
        self,
        fs: FileSystem,
        cache: KernelCache,
        forms: ReplyForms,
        *,
        mountpoint: str,
        **options: Unpack[HandlerOptions],
    ) -> None:
        super().__init__(fs, cache, forms, **options)
        self._point = Path(mountpoint)
        self._overlays: dict[int, SectorOverlay] = {}

    def _is_remounted(self) -> bool:
        """Whether `mount -o remount,rw` lets programs write, whose syncs must not succeed."""
        if lifetime.is_reserved(self._point):
            return False
        stacks = filter(None, (stack_over(image.device) for image in mounts_at(self._point)))
        return any("rw" in m.options.split(",") for stack in stacks for m in stack.targets())

    @fuse_handler
    async def open(self, ino: int, flags: int, ctx: FuseCaller) -> FileInfo:
        """OPEN, which opens the volume's file only for reading."""
        return await super().open(ino, flags & ~os.O_ACCMODE, ctx)

    def read_with_callback(
        self, fh: int, offset: int, size: int, then: Callable[[Buffer | None], None]
    ) -> bool:
        """The short path of `read`."""

        def answer(data: Buffer | None) -> None:
            overlay = self._overlays.get(fh)
            then(data if data is None or overlay is None else overlay.apply(offset, bytes(data)))

        return super().read_with_callback(fh, offset, size, answer)

    @fuse_handler
    async def read(
        self, fh: int, offset: int, size: int, thread: int | None = None, direct: bool = False
    ) -> bytes:
        """READ."""
        data: bytes = await super().read(fh, offset, size, thread, direct)
        overlay = self._overlays.get(fh)
        return data if overlay is None else overlay.apply(offset, data)

    def write_nowait(self, fh: int, ino: int, offset: int, data: bytes, flags: int) -> bool:
        """No write reaches the volume, so there is no short path."""
        return False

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
        """WRITE of a loop device. Even a read-only XFS writes when it is unmounted."""
        if offset % SECTOR or len(data) % SECTOR or self._is_remounted():
            raise FUSEError(errno.EROFS)
        self._overlays.setdefault(fh, SectorOverlay()).write(offset, data)
        return len(data)

    @fuse_handler
    async def fallocate(self, fh: int, mode: int, start: int, length: int, ctx: FuseCaller) -> None:
        """FALLOCATE. The kernel then skips a discard, and writes zeros itself."""
        raise FUSEError(errno.EOPNOTSUPP)

    @fuse_handler
    async def release(self, fh: int) -> None:
        """RELEASE."""
        self._overlays.pop(fh, None)
        await super().release(fh)
