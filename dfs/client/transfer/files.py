"""Brings single files up to date: their content, their hard links and their attributes."""

import contextlib
import errno
import itertools
import os
import stat
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from functools import partial
from weakref import WeakValueDictionary

import trio

from dfs.base.codec import Buffer
from dfs.base.throttle import BandwidthLimit
from dfs.client.posix import acl
from dfs.client.posix.attributes import fs_error
from dfs.client.posix.namespace import Caller
from dfs.client.transfer.job import SourceError, SyncJob
from dfs.client.transfer.preserve import SET_ID, caller, inherited, preserved
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.tree import (
    MAY_BE_TORN,
    FileContent,
    FileDraft,
    TreeEntry,
    TreeSlot,
    Xattrs,
    source_changed,
    target_exists,
)
from dfs.errors import FsError
from dfs.system.scratch import Scratch, ScratchMap, ScratchSet

PIECE = 4 << 20  # bytes read at once: one chunk
ATTEMPTS = 10  # to copy a file that keeps being replaced
ORDINARY = (stat.S_IFREG, stat.S_IFLNK, stat.S_IFDIR)
# The errors with which a file system refuses a hard link, an owner or an extended attribute.
REFUSALS = {
    errno.ENOTSUP, errno.ENOSYS, errno.EPERM, errno.EACCES, errno.EINVAL, errno.EMLINK,
    errno.E2BIG, errno.ERANGE, errno.ENOSPC,
}  # fmt: skip

Reached = Callable[[int], None]  # receives the offset up to which a file is dealt with


class FileSync:
    """Compares and copies the files of one job. Several tasks may use it at once."""

    def __init__(self, job: SyncJob) -> None:
        self._job = job
        self._scratch = scratch = Scratch()
        # The first name of a source file is copied, and the others are linked to the copy.
        self._copies = ScratchMap[bytes, TreeEntry](scratch)  # by the key of the original
        self._turns = WeakValueDictionary[bytes, trio.Lock]()  # likewise
        self._linked = ScratchMap[bytes, bytes](scratch)  # those keys, by the path of the copy
        self._claimed = ScratchSet[bytes](scratch)  # kept target files that have several names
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
            if job.options.lenient and original.kind not in ORDINARY:
                self._notice(original, "is not a file or directory, skipped")
            elif present is not None and job.options.existing == "refuse":
                raise target_exists()
            elif job.options.lenient and present is not None and present.kind not in ORDINARY:
                raise FsError("it is a device, pipe or socket: remove it first", errno.EEXIST)
            else:
                await self._sync_newest(original, slot, present, reached)
        reached(original.size)

    async def _sync_newest(
        self, original: TreeEntry, slot: TreeSlot, present: TreeEntry | None, reached: Reached
    ) -> None:
        """A lenient copy starts again if another file has replaced the original."""
        job = self._job
        for _ in range(ATTEMPTS):
            try:
                return await self._copy_or_link(original, slot, present, reached)
            except SourceError as e:
                if not job.options.lenient or e.error.errno != errno.ESTALE:
                    raise
            with job.reading(original.path):
                above, name = os.path.split(original.path)
                directory = await job.source.resolve(above)
                newest = await job.source.find(TreeSlot(directory, name))
                if (
                    newest is None
                    or newest.path != original.path
                    or newest.kind not in (stat.S_IFREG, stat.S_IFLNK)
                ):
                    raise fs_error(errno.ENOENT)
            original = newest
        with job.reading(original.path):
            raise FsError("it was replaced each time that it was read", errno.EAGAIN)

    async def _copy_or_link(
        self, original: TreeEntry, slot: TreeSlot, present: TreeEntry | None, reached: Reached
    ) -> None:
        if original.nlink <= 1:
            await self._keep_or_copy(original, slot, present, reached)
            return
        async with self._turns.setdefault(original.key, trio.Lock()):
            # No link can cross a mount point or the border of a quota, so each side gets a copy.
            for side in itertools.count():
                copy = self._copies.get(key := original.key + side.to_bytes(4))
                try:
                    if copy is not None and await self._tolerate(self._link(copy, slot, present)):
                        return
                    break
                except (FsError, OSError) as e:
                    if e.errno != errno.EXDEV:
                        raise
            self._copies[key] = await self._keep_or_copy(original, slot, present, reached)
            self._linked[self._scratch.tag(slot.path)] = key

    @contextlib.asynccontextmanager
    async def _draft(self, slot: TreeSlot) -> AsyncIterator[FileDraft]:
        replace = self._job.options.existing != "refuse"
        async with self._job.target.draft(slot, replace=replace) as draft:
            yield draft
        place = self._scratch.tag(slot.path)
        if key := self._linked.get(place):  # Two operands have the same name.
            self._linked.discard(place)
            self._copies.discard(key)

    async def _tolerate(self, change: Awaitable[None]) -> bool:
        """Return whether the target accepts a change. Only a lenient copy survives a refusal."""
        try:
            await change
        except (FsError, OSError) as e:
            if not self._job.options.lenient or e.errno not in REFUSALS:
                raise
            return False
        return True

    def _notice(self, original: TreeEntry, text: str) -> None:
        self._job.observer.notice(f"{self._job.source.describe(original.path)} {text}")

    async def attributes_differ(self, original: TreeEntry, copy: TreeEntry) -> bool:
        """Whether `copy_attributes` would change anything."""
        wanted, found = await self._wanted(original, copy)
        mode, owner, xattrs = self._attributes(wanted, copy, found)
        if (copy.mode, copy.owner, copy.mtime) != (mode, owner, original.mtime):
            return True
        return xattrs is not None and xattrs != await self._job.target.xattrs(copy)

    async def copy_attributes(self, original: TreeEntry, copy: TreeEntry) -> None:
        """Give a file or directory the attributes of the original."""
        wanted, found = await self._wanted(await self._with_current_mode(original), copy)
        await self._apply(wanted, copy, found)

    async def _with_current_mode(self, original: TreeEntry) -> TreeEntry:
        """The listed mode may hold the mask of an ACL that has been removed since."""
        with self._job.reading(original.path):
            newest = await self._job.source.refresh(original)
        if (newest.identity, newest.kind) != (original.identity, original.kind):
            return original
        return original._replace(st_mode=newest.st_mode, owner=newest.owner)

    async def _wanted(self, original: TreeEntry, directory: TreeEntry) -> tuple[TreeEntry, Xattrs]:
        """Return the attributes to copy. `directory` is the copy, or the parent of a file."""
        options, xattrs = self._job.options, await self._xattrs(original)
        if not options.lenient or original.kind == stat.S_IFLNK:
            return original, xattrs
        there = await self._job.target.xattrs(directory)
        if original.is_dir:
            xattrs = {name: value for name, value in there.items() if name != acl.ACCESS} | xattrs
        if options.preserve or acl.ACCESS in xattrs or acl.DEFAULT not in there:
            return original, xattrs
        st_mode, access = inherited(original.st_mode, there[acl.DEFAULT])
        return original._replace(st_mode=st_mode), xattrs | access

    async def _apply(self, original: TreeEntry, copy: TreeEntry, found: Xattrs) -> None:
        mode, owner, xattrs = self._attributes(original, copy, found)
        atime = original.atime if self._job.options.lenient else None
        apply = partial(self._job.target.set_attributes, copy, atime=atime)
        if await self._tolerate(apply(mode, owner, original.mtime, xattrs)):
            return
        mode = acl.mode_without(mode, (xattrs or {}).get(acl.ACCESS))
        if not await self._tolerate(apply(mode, owner, original.mtime, {})):
            await apply(mode & ~SET_ID, copy.owner, original.mtime, {})
        if xattrs:
            self._notice(original, "was copied without its extended attributes and ACL")

    def mode_and_owner(self, original: TreeEntry, owner: Caller) -> tuple[int, Caller]:
        """Return the mode and owner for a copy that belongs to `owner` so far."""
        if self._job.options.preserve:
            return preserved(original.mode, original.owner, owner)
        return original.mode & ~SET_ID, owner

    async def make_directory(self, original: TreeEntry, slot: TreeSlot) -> TreeEntry:
        """Create a directory with a mode that is safe until `copy_attributes` adds the ACL."""
        original = await self._with_current_mode(original)
        mode, owner = self.mode_and_owner(original, caller())
        mode = acl.mode_without(mode, (await self._xattrs(original)).get(acl.ACCESS))
        if mode & 0o055 != 0o055 and acl.DEFAULT in await self._job.target.xattrs(slot.directory):
            mode &= ~0o077  # or the users of the inherited ACL could enter during the copy
        copy = await self._job.target.mkdir(slot, mode, owner)
        await self._drop_inherited_acl(copy, mode)
        return copy

    async def _drop_inherited_acl(self, copy: TreeEntry, mode: int) -> None:
        """Keep a default ACL from adding readers to a new copy whose ACL is never replaced."""
        target = self._job.target
        if not self._job.options.xattrs and mode & 0o044 != 0o044:
            xattrs = await target.xattrs(copy)
            if xattrs.pop(acl.ACCESS, None):
                await target.set_attributes(copy, copy.mode, copy.owner, copy.mtime, xattrs)

    def _attributes(
        self, original: TreeEntry, copy: TreeEntry, xattrs: Xattrs
    ) -> tuple[int, Caller, Xattrs | None]:
        mode, owner = self.mode_and_owner(original, copy.owner)
        if not self._job.options.preserve:
            xattrs.pop(b"security.capability", None)  # a privilege, like the set-ID bits
            if copy.is_dir:
                mode |= copy.mode & stat.S_ISGID  # inherited from its parent
        if self._job.options.xattrs:
            return mode, owner, xattrs
        return acl.mode_without(mode, xattrs.get(acl.ACCESS)), owner, None

    async def _xattrs(self, original: TreeEntry) -> Xattrs:
        with self._job.reading(original.path):
            return await self._job.source.xattrs(original)

    async def _link(self, copy: TreeEntry, slot: TreeSlot, present: TreeEntry | None) -> None:
        job = self._job
        if slot.path == copy.path or (present is not None and present.identity == copy.identity):
            job.totals.unchanged += 1
            return
        if job.options.dry_run:
            await self._require_same_side(copy.path, slot.path)
        else:
            async with self._draft(slot) as draft:
                await draft.link(copy)
        if job.options.lenient and copy.kind == stat.S_IFREG:
            job.totals.bytes += copy.size  # COMPAT(0.3): `put` and `get` count each name.
        job.record("link", slot.path)

    async def _require_same_side(self, *paths: bytes) -> None:
        """Raise EXDEV where a hard link between two paths of the target would."""
        one, other = [await self._existing_parent(path) for path in paths]
        if one.device != other.device:
            raise fs_error(errno.EXDEV)
        if isinstance(target := self._job.target, VolumeTree):
            await target.require_same_quotas(one, other)

    async def _existing_parent(self, path: bytes) -> TreeEntry:
        """Return the nearest directory above a path of the target. A dry run creates none."""
        while True:
            path = os.path.dirname(path)
            try:
                found = await self._job.target.resolve(path)
            except (FsError, OSError) as e:
                if e.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP) or path == b"/":
                    raise
            else:
                if found.is_dir and found.path == path:  # A symbolic link would be replaced.
                    return found

    async def _keep_or_copy(
        self, original: TreeEntry, slot: TreeSlot, present: TreeEntry | None, reached: Reached
    ) -> TreeEntry:
        job = self._job
        if (
            present is not None
            and job.options.existing == "update"
            and await self._same_content(original, present, reached)
            and present.key not in self._claimed  # by another source file
        ):
            if present.nlink > 1:
                self._claimed.add(present.key)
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
            with job.reading(original.path):  # It may have become private since it was listed.
                if (newest := await job.source.refresh(original)).kind == original.kind:
                    original = newest
            # These come first, as the original may be removed meanwhile.
            wanted, xattrs = await self._wanted(original, slot.directory)
            async with self._draft(slot) as draft:
                copy = await self._create(original, draft, reached)
                mode = acl.mode_without(wanted.mode, xattrs.get(acl.ACCESS))
                await self._drop_inherited_acl(copy, mode)
                # The mtime is from before the read, so the next run notices a concurrent write.
                await self._apply(wanted, copy, xattrs)
        if original.kind == stat.S_IFREG:
            job.totals.bytes += copy.size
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
            return copy._replace(size=original.size)
        async with contextlib.AsyncExitStack() as stack:
            content = await self._open(stack, original)
            async with contextlib.aclosing(self._pieces(original, content, reached)) as pieces:
                return await draft.write(0, pieces)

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
                    if data and bytes(data) != bytes(await other.read(offset, len(data))):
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
        """Yield (offset, data), and skip holes. With `other`, skip only the holes of both files.

        The last piece is empty, and marks the end of the file.
        """
        at, size, lenient = 0, content.size, self._job.options.lenient
        while at < size:
            ranges = [] if other is None else [await other.next_data(at)]
            with self._job.reading(original.path):
                at, end = min([await content.next_data(at), *ranges])
                while at < end:
                    length = min(end - at, self._piece - at % self._piece)
                    if self._limit is not None:
                        await trio.sleep(self._limit.delay(trio.current_time(), length))
                    if not (data := await content.read(at, length)):
                        if not lenient:
                            raise source_changed()
                        size = at
                        break
                    yield at, data
                    at += len(data)
                    reached(at)
            if at < size:
                await trio.lowlevel.checkpoint()
        with self._job.reading(original.path):
            # The files of /proc have content, although their size is 0.
            while lenient and not size and (data := await content.read(at, 64 << 10)):
                yield at, data
                at += len(data)
            if await content.changed():
                if not lenient:
                    raise source_changed()
                self._notice(original, MAY_BE_TORN)
        yield at, b""
