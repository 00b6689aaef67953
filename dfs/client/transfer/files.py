"""Brings single files up to date: their content, their hard links and their attributes."""

import contextlib
import errno
import stat
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field

import trio

from dfs.base.codec import Buffer
from dfs.base.throttle import BandwidthLimit
from dfs.client.posix.namespace import Caller
from dfs.client.transfer.job import SyncJob
from dfs.client.transfer.preserve import SET_ID, preserved
from dfs.client.transfer.tree import (
    FileContent,
    FileDraft,
    TreeEntry,
    TreeSlot,
    Xattrs,
    source_changed,
)
from dfs.errors import FsError

PIECE = 4 << 20  # bytes read at once: one chunk

Reached = Callable[[int], None]  # receives the offset up to which a file is dealt with


@dataclass(slots=True)
class _LinkGroup:
    """The names of one source file. The first is copied, and the others are linked to the copy."""

    turn: trio.Lock = field(default_factory=trio.Lock)
    copy: TreeEntry | None = None


class FileSync:
    """Compares and copies the files of one job. Several tasks may use it at once."""

    def __init__(self, job: SyncJob) -> None:
        self._job = job
        self._groups: dict[tuple[int, int], _LinkGroup] = {}  # by identity in the source
        self._claimed: set[tuple[int, int]] = set()  # kept target files that have several names
        rate = job.options.bandwidth
        self._limit = BandwidthLimit(rate) if rate else None
        self._piece = min(PIECE, 1 << (rate // 4).bit_length()) if rate else PIECE

    async def sync(self, original: TreeEntry, slot: TreeSlot, present: TreeEntry | None) -> None:
        """Make `slot`, which holds `present`, equal to the original. Neither is a directory."""
        job, reported = self._job, 0

        def reached(offset: int) -> None:
            nonlocal reported
            job.observer.progress(0, offset - reported)
            reported = offset

        with job.attempt(slot.path):
            if present is not None and job.options.existing == "refuse":
                raise FsError("it exists already: -f replaces it", errno.EEXIST)
            if original.nlink <= 1:
                await self._keep_or_copy(original, slot, present, reached)
            else:
                group = self._groups.setdefault(original.identity, _LinkGroup())
                async with group.turn:
                    if group.copy is None:
                        group.copy = await self._keep_or_copy(original, slot, present, reached)
                    else:
                        await self._link(group.copy, slot, present)
        reached(original.size)

    async def attributes_differ(self, original: TreeEntry, copy: TreeEntry) -> bool:
        """Whether `copy_attributes` would change anything."""
        mode, owner = self.mode_and_owner(original, copy.owner)
        if (copy.mode, copy.owner, copy.mtime) != (mode, owner, original.mtime):
            return True
        xattrs = await self._xattrs(original)
        return xattrs is not None and xattrs != await self._job.target.xattrs(copy)

    async def copy_attributes(self, original: TreeEntry, copy: TreeEntry) -> None:
        """Give a file or directory the attributes of the original."""
        mode, owner = self.mode_and_owner(original, copy.owner)
        xattrs = await self._xattrs(original)
        await self._job.target.set_attributes(copy, mode, owner, original.mtime, xattrs)

    def mode_and_owner(self, original: TreeEntry, owner: Caller) -> tuple[int, Caller]:
        """Return the mode and owner for a copy that belongs to `owner` so far."""
        if self._job.options.preserve:
            return preserved(original.mode, original.owner, owner)
        return original.mode & ~SET_ID, owner

    async def _xattrs(self, original: TreeEntry) -> Xattrs | None:
        if not self._job.options.xattrs:
            return None
        with self._job.reading(original.path):
            return await self._job.source.xattrs(original)

    async def _link(self, copy: TreeEntry, slot: TreeSlot, present: TreeEntry | None) -> None:
        job = self._job
        if present is not None and present.identity == copy.identity:
            job.totals.unchanged += 1
            return
        if not job.options.dry_run:
            async with job.target.draft(slot, replace=job.options.existing != "refuse") as draft:
                await draft.link(copy)
        job.record("link", slot.path)

    async def _keep_or_copy(
        self, original: TreeEntry, slot: TreeSlot, present: TreeEntry | None, reached: Reached
    ) -> TreeEntry:
        job = self._job
        if (
            present is not None
            and job.options.existing == "update"
            and await self._same_content(original, present, reached)
            and present.identity not in self._claimed  # by another source file
        ):
            if present.nlink > 1:
                self._claimed.add(present.identity)
            if await self.attributes_differ(original, present):
                if not job.options.dry_run:
                    await self.copy_attributes(original, present)
                job.record("update", slot.path)
            else:
                job.totals.unchanged += 1
            return present
        if job.options.dry_run:
            copy = original._replace(device=-1)  # unlike any file of the target
        else:
            async with job.target.draft(slot, replace=job.options.existing != "refuse") as draft:
                copy = await self._create(original, draft, reached)
                # The mtime is from before the read, so the next run notices a concurrent write.
                await self.copy_attributes(original, copy)
        if original.kind == stat.S_IFREG:
            job.totals.bytes += original.size
        job.record("copy", slot.path)
        return copy._replace(path=slot.path)

    async def _create(self, original: TreeEntry, draft: FileDraft, reached: Reached) -> TreeEntry:
        if original.kind == stat.S_IFLNK:
            return await draft.symlink(await self._readlink(original))
        if original.kind != stat.S_IFREG:
            return await draft.mknod(original.kind, original.rdev)
        try:
            copy = await draft.share(self._job.source, original)
        except FsError as e:
            if e.errno != errno.EBUSY:
                raise
            with self._job.reading(original.path):  # the source has changed
                raise
        if copy is not None:
            self._job.totals.bytes_shared += original.size
            return copy
        async with contextlib.AsyncExitStack() as stack:
            content = await self._open(stack, original)
            async with contextlib.aclosing(self._pieces(original, content, reached)) as pieces:
                return await draft.write(content.size, pieces)

    async def _same_content(self, original: TreeEntry, copy: TreeEntry, reached: Reached) -> bool:
        job = self._job
        if original.kind != copy.kind:
            return False
        if original.kind == stat.S_IFLNK:
            return await self._readlink(original) == await job.target.readlink(copy)
        if original.kind != stat.S_IFREG:
            return original.rdev == copy.rdev
        if original.size != copy.size:
            return False
        if not job.options.checksum:
            return original.mtime == copy.mtime
        async with contextlib.AsyncExitStack() as stack, job.target.open(copy) as other:
            content = await self._open(stack, original)
            if content.size != other.size:
                return False
            pieces = self._pieces(original, content, reached, other)
            async with contextlib.aclosing(pieces):
                async for offset, data in pieces:
                    if bytes(data) != bytes(await other.read(offset, len(data))):
                        return False
        return True

    async def _readlink(self, original: TreeEntry) -> bytes:
        with self._job.reading(original.path):
            return await self._job.source.readlink(original)

    async def _open(self, stack: contextlib.AsyncExitStack, original: TreeEntry) -> FileContent:
        with self._job.reading(original.path):
            return await stack.enter_async_context(self._job.source.open(original))

    async def _pieces(
        self,
        original: TreeEntry,
        content: FileContent,
        reached: Reached,
        other: FileContent | None = None,
    ) -> AsyncGenerator[tuple[int, Buffer], None]:
        """Yield (offset, data), and skip holes. With `other`, skip only the holes of both files."""
        at = 0
        while at < content.size:
            ranges = [] if other is None else [await other.next_data(at)]
            with self._job.reading(original.path):
                at, end = min([await content.next_data(at), *ranges])
                while at < end:
                    length = min(end - at, self._piece - at % self._piece)
                    if self._limit is not None:
                        await trio.sleep(self._limit.delay(trio.current_time(), length))
                    if not (data := await content.read(at, length)):
                        raise source_changed()
                    yield at, data
                    at += len(data)
                    reached(at)
            if at < content.size:
                await trio.lowlevel.checkpoint()
        with self._job.reading(original.path):
            if await content.changed():
                raise source_changed()
