"""Brings single files up to date: their content, their hard links and their attributes."""

import contextlib
import errno
import itertools
import os
import stat
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from typing import NamedTuple
from weakref import WeakValueDictionary

import trio

from dfs.base.codec import Buffer
from dfs.base.throttle import BandwidthLimit
from dfs.client.posix.attributes import fs_error
from dfs.client.posix.namespace import Caller
from dfs.client.posix.permission_rule import adds_readers
from dfs.client.transfer.attributes import AttributeSync, EntryState, Surroundings
from dfs.client.transfer.download.partial_files import NO_SPACE, make_durable
from dfs.client.transfer.download.reuse import ReusingContent, reusing
from dfs.client.transfer.download.turns import DownloadTurns
from dfs.client.transfer.job import SourceError, SyncJob
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.preserve import SET_ID, caller, preserved
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.tree import (
    MAY_BE_TORN,
    FileContent,
    FileDraft,
    TreeEntry,
    TreeSlot,
    source_changed,
    target_exists,
)
from dfs.errors import FsError
from dfs.system.scratch import Scratch, ScratchMap, ScratchSet

PIECE = 4 << 20  # bytes read at once: one chunk
ATTEMPTS = 10  # to copy a file that keeps being replaced
TIME_GRAIN = 2 * 10**9  # ns by which a file system may round a time; FAT is the coarsest
ORDINARY = (stat.S_IFREG, stat.S_IFLNK, stat.S_IFDIR)

Reached = Callable[[int], None]  # receives the offset up to which a file is dealt with
_Pieces = AsyncGenerator[tuple[int, Buffer]]


class _Place(NamedTuple):
    """Where a copy goes."""

    slot: TreeSlot
    present: TreeEntry | None
    surroundings: Surroundings


class _LinkKeys(NamedTuple):
    """The keys of a copy to which further names can be linked."""

    original: bytes
    copy: bytes


def download_target(job: SyncJob) -> LocalTree | None:
    """Return the target of a job that copies from a volume to local files."""
    target = job.target
    if not (isinstance(job.source, VolumeTree) and isinstance(target, LocalTree)):
        return None
    # COMPAT(0.5): a program's override of `draft` must see every file.
    return target if type(target).draft is LocalTree.draft else None


class FileSync:
    """Compares and copies the files of one job. Several tasks may use it at once."""

    def __init__(self, job: SyncJob, *, continues: bool = False) -> None:
        """`continues` says that there are several files.

        A download then does not refuse those that an earlier run has finished.
        """
        self._job = job
        self._downloads_to = download_target(job)
        self._continues = continues and self._downloads_to is not None
        self._downloads = DownloadTurns() if self._continues else None
        self._attributes = AttributeSync(job)
        self._scratch = scratch = Scratch()
        # The first name of a source file is copied, and the others are linked to the copy.
        self._copies = ScratchMap[bytes, TreeEntry](scratch)  # by the key of the original
        self._turns = WeakValueDictionary[bytes, trio.Lock]()  # likewise
        self._linked = ScratchMap[bytes, _LinkKeys](scratch)  # by the path of the copy
        self._reused = ScratchSet[bytes](scratch)  # kept target files that have several names
        rate = job.options.bandwidth
        self._limit = BandwidthLimit(rate) if rate else None
        self._piece = min(PIECE, 1 << (rate // 4).bit_length()) if rate else PIECE

    async def sync(
        self,
        original: TreeEntry,
        slot: TreeSlot,
        present: TreeEntry | None,
        surroundings: Surroundings | None = None,
    ) -> None:
        """Make `slot`, which holds `present`, equal to the original. Neither is a directory."""
        job = self._job
        reported = 0

        def reached(offset: int) -> None:
            nonlocal reported
            job.observer.progress(0, offset - reported)
            reported = offset

        with job.attempt(slot.path):
            if job.options.lenient and original.kind not in ORDINARY:
                self._notice(original, "is not a file or directory, skipped")
            elif present is not None and job.options.existing == "refuse" and not self._continues:
                raise target_exists()
            elif job.options.lenient and present is not None and present.kind not in ORDINARY:
                raise FsError("it is a device, pipe or socket: remove it first", errno.EEXIST)
            elif present is not None and job.options.skips(original, present):
                job.totals.unchanged += 1
            else:
                around = surroundings or await self._attributes.surroundings(slot.directory)
                await self._sync_in_turn(original, _Place(slot, present, around), reached)
        reached(original.size)

    async def _sync_in_turn(self, original: TreeEntry, place: _Place, reached: Reached) -> None:
        """A download tries a file again alone, if other partial files may have taken its space."""
        local = self._downloads_to
        turns = self._downloads
        try:
            async with turns.shared() if turns else contextlib.nullcontext():
                await self._sync_newest(original, place, reached)
        except OSError as e:
            if local is None or e.errno not in NO_SPACE:
                raise
            directory = place.slot.directory
            async with turns.alone() if turns else contextlib.nullcontext():
                has_more_room = local.make_room(directory) or turns is not None
                if not has_more_room or original.size > local.free_bytes(directory):
                    raise
                await self._sync_newest(original, place, reached)

    async def _sync_newest(self, original: TreeEntry, place: _Place, reached: Reached) -> None:
        """A lenient copy starts again if another file has replaced the original."""
        job = self._job
        for _ in range(ATTEMPTS):
            try:
                return await self._copy_or_link(original, place, reached)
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

    async def _copy_or_link(self, original: TreeEntry, place: _Place, reached: Reached) -> None:
        if place.present is not None:
            await self._stop_links_to(place.slot, original)
        if original.nlink <= 1:
            await self._keep_or_copy(original, place, reached)
            return
        async with self._turns.setdefault(original.key, trio.Lock()):
            group = await self._link_group(original, place)
            # No link can cross a mount point or the border of a quota, so each side gets a copy.
            for side in itertools.count():
                copy = self._copies.get(key := group + side.to_bytes(4))
                if copy and self._must_stay_apart(place.present, copy):
                    await self._keep_or_copy(original, place, reached)
                    return
                try:
                    if copy and await self._attributes.tolerate(self._link(copy, place)):
                        return
                    break
                except (FsError, OSError) as e:
                    if e.errno != errno.EXDEV:
                        raise
            self._copies[key] = await self._keep_or_copy(original, place, reached)
            self._linked[self._scratch.tag(place.slot.path)] = _LinkKeys(original.key, key)

    def _must_stay_apart(self, present: TreeEntry | None, copy: TreeEntry) -> bool:
        """Whether no link to `copy` may replace a file. An earlier run may have finished it."""
        is_other_file = present is not None and present.identity != copy.identity
        return is_other_file and self._job.options.existing == "refuse"

    async def _stop_links_to(self, slot: TreeSlot, successor: TreeEntry) -> None:
        """Prepare to replace a copy from an earlier operand.

        Another task may be linking to that copy by its path, and would get the successor's content.
        This waits for that task. The caller holds no turn yet, so two tasks cannot deadlock.
        """
        keys = self._linked.get(self._scratch.tag(slot.path))
        if keys and keys.original != successor.key:
            async with self._turns.setdefault(keys.original, trio.Lock()):
                self._forget_replaced(slot)

    async def _link_group(self, original: TreeEntry, place: _Place) -> bytes:
        """Return a key for the names that can share a copy, because they need equal permissions."""
        if self._job.options.preserve and not place.surroundings.gates:
            return original.key
        source = await self._attributes.as_listed(original)
        replaced = await self._replaced(place)
        fresh = EntryState(0o600, place.surroundings.new_owner(), {})
        wanted = self._attributes.wanted(original.kind, source, fresh, place.surroundings, replaced)
        return original.key + self._scratch.tag(repr(wanted.permissions).encode())

    async def _replaced(self, place: _Place) -> EntryState | None:
        """Return the file whose permissions a copy keeps, as it is now."""
        options = self._job.options
        if options.preserve or options.dry_run or options.existing == "refuse":
            return None
        present = await self._job.target.find(place.slot)
        if present is None or present.kind != stat.S_IFREG:
            return None
        try:
            return await self._attributes.of_replaced(present)
        except (FsError, OSError) as e:
            if e.errno not in (errno.ENOENT, errno.ESTALE):
                raise
        return await self._replaced(place)  # Another program has just replaced or removed it.

    @contextlib.asynccontextmanager
    async def _draft(self, slot: TreeSlot) -> AsyncIterator[FileDraft]:
        replace = self._job.options.existing != "refuse"
        async with self._job.target.draft(slot, replace=replace) as draft:
            yield draft
        self._forget_replaced(slot)

    @contextlib.asynccontextmanager
    async def copying(
        self, original: TreeEntry, slot: TreeSlot, reached: Reached
    ) -> AsyncIterator[TreeEntry]:
        """Yield a private copy of the content, which gets its name when the block succeeds."""
        if self._downloads_to is None or original.kind != stat.S_IFREG:
            async with self._draft(slot) as draft:
                yield await self._create(original, draft, reached)
            return
        size = 0  # without holes

        async def counted(pieces: _Pieces) -> _Pieces:
            nonlocal size
            async with contextlib.aclosing(pieces):
                async for offset, data in pieces:
                    size += len(data)
                    yield offset, data

        replace = self._job.options.existing != "refuse"
        sync = make_durable if self._downloads is None else self._downloads.make_durable
        async with self._downloads_to.resume(slot, replace=replace, sync=sync) as (draft, bases):
            async with contextlib.AsyncExitStack() as stack:
                content = await self._open(stack, original, bases)
                pieces = counted(self._pieces(original, content, reached))
                async with contextlib.aclosing(pieces):
                    copy = await draft.write(0, pieces)
            yield copy
        self._forget_replaced(slot)
        reused = content.reused if isinstance(content, ReusingContent) else 0
        self._job.totals.bytes_reused += reused
        self._job.totals.bytes_fetched += size - reused

    def _forget_replaced(self, slot: TreeSlot) -> None:
        place = self._scratch.tag(slot.path)
        if keys := self._linked.get(place):  # Two operands have the same name.
            self._linked.discard(place)
            self._copies.discard(keys.copy)

    def _notice(self, original: TreeEntry, text: str) -> None:
        self._job.observer.notice(f"{self._job.source.describe(original.path)} {text}")

    async def attributes_differ(self, original: TreeEntry, copy: TreeEntry) -> bool:
        """COMPAT(0.4): whether `copy_attributes` would change anything."""
        present = await self._attributes.of_copy(copy)
        return (await self._wanted(original, copy), original.mtime) != (present, copy.mtime)

    async def copy_attributes(self, original: TreeEntry, copy: TreeEntry) -> None:
        """COMPAT(0.4): give a file or directory the attributes of the original."""
        await self._attributes.apply(original, copy, await self._wanted(original, copy))

    async def make_directory(self, original: TreeEntry, slot: TreeSlot) -> TreeEntry:
        """COMPAT(0.4): create a directory that is private until `copy_attributes` is called."""
        return await self._job.target.mkdir(slot, 0o700, self.mode_and_owner(original, caller())[1])

    def mode_and_owner(self, original: TreeEntry, owner: Caller) -> tuple[int, Caller]:
        """COMPAT(0.4): return the mode and owner for a copy that belongs to `owner` so far."""
        if self._job.options.preserve:
            return preserved(original.mode, original.owner, owner)
        return original.mode & ~SET_ID, owner

    async def _wanted(self, original: TreeEntry, copy: TreeEntry) -> EntryState:
        attributes = self._attributes
        source = await attributes.of_original(original)
        present = await attributes.of_copy(copy)
        directory = await self._job.target.resolve(os.path.dirname(copy.path))
        return attributes.wanted(
            copy.kind, source, present, await attributes.surroundings(directory)
        )

    async def _link(self, copy: TreeEntry, place: _Place) -> None:
        slot, present, _ = place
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
        self, original: TreeEntry, place: _Place, reached: Reached
    ) -> TreeEntry:
        job = self._job
        (slot, present, surroundings) = place
        if present is not None and job.options.existing == "refuse":
            is_copy = await self._looks_copied(original, present, surroundings)
            if not (is_copy and await self._same_content(original, present, reached)):
                raise target_exists()
            job.totals.unchanged += 1
            return present
        if (
            present is not None
            and job.options.existing == "update"
            and await self._same_content(original, present, reached)
            and await self._keep(original, present, surroundings)
        ):
            return present
        if job.options.dry_run:
            copy = original._replace(device=-1)  # unlike any file of the target
        else:
            with job.reading(original.path):  # It may have become private since it was listed.
                if (newest := await job.source.refresh(original)).kind == original.kind:
                    original = newest
            source = await self._attributes.as_listed(original)  # It may be removed meanwhile.
            overwritten = await self._overwrite(original, source, place, reached)
            copy = overwritten or await self._copy(original, source, place, reached)
        if original.kind == stat.S_IFREG:
            job.totals.bytes += copy.size
        job.record("copy", slot.path)
        return copy._replace(path=slot.path)

    async def _copy(
        self, original: TreeEntry, source: EntryState, place: _Place, reached: Reached
    ) -> TreeEntry:
        job = self._job
        async with self.copying(original, place.slot, reached) as copy:
            inherited = {} if job.options.xattrs else await job.target.xattrs(copy)
            fresh = EntryState(copy.mode, copy.owner, inherited)
            replaced = await self._replaced(place)
            wanted = self._attributes.wanted(copy.kind, source, fresh, place.surroundings, replaced)
            # The mtime is from before the read, so the next run notices a concurrent write.
            await self._attributes.apply(original, copy, wanted)
        return copy

    async def _overwrite(
        self, original: TreeEntry, source: EntryState, place: _Place, reached: Reached
    ) -> TreeEntry | None:
        """Force a download into a file that no rename can replace. Returns None for other files."""
        local = self._downloads_to
        present = place.present
        if (
            local is None
            or present is None
            or self._job.options.existing != "replace"
            or original.kind != stat.S_IFREG
            or not local.must_overwrite(place.slot, present)
        ):
            return None
        attributes = self._attributes
        state = await attributes.of_copy(present)
        replaced = await self._replaced(place)
        wanted = attributes.wanted(present.kind, source, state, place.surroundings, replaced)
        is_own = os.geteuid() in (0, present.owner.uid)
        is_too_open = adds_readers(state.permissions, wanted.permissions)
        if is_too_open and not is_own:
            raise FsError(
                "it can only be overwritten in place, and has readers that the original lacks: let"
                " its owner narrow its permissions, or choose another target",
                errno.EPERM,
            )

        async def shut_readers_out() -> None:
            if is_too_open:
                private = state._replace(mode=stat.S_IRUSR | stat.S_IWUSR, xattrs={})
                # With the original's mtime, the old content could pass for a finished copy.
                await attributes.apply(present, present, private)

        async with contextlib.AsyncExitStack() as stack:
            content = await self._open(stack, original)
            async with contextlib.aclosing(self._pieces(original, content, reached)) as pieces:
                size = await local.overwrite(present, pieces, shut_readers_out)
        self._forget_replaced(place.slot)
        self._job.totals.bytes_fetched += size
        copy = await local.refresh(present)
        if is_own:
            await attributes.apply(original, copy, wanted)
        return copy

    async def _looks_copied(
        self, original: TreeEntry, copy: TreeEntry, surroundings: Surroundings
    ) -> bool:
        """Whether a file has the time and the owner of a new copy, and no further readers."""
        if copy.kind != original.kind or abs(copy.mtime - original.mtime) > TIME_GRAIN:
            return False
        source = await self._attributes.as_listed(original)
        present = await self._attributes.of_copy(copy)
        fresh = EntryState(0o600, surroundings.new_owner(), {})
        wanted = self._attributes.wanted(copy.kind, source, fresh, surroundings)
        if copy.owner.uid not in (fresh.owner.uid, wanted.owner.uid):
            return False
        is_link = copy.kind == stat.S_IFLNK
        return is_link or not adds_readers(present.permissions, wanted.permissions)

    async def _keep(self, original: TreeEntry, copy: TreeEntry, surroundings: Surroundings) -> bool:
        """Update the attributes of a copy with the right content, unless it needs a new inode."""
        job = self._job
        attributes = self._attributes
        present = await attributes.of_copy(copy)
        source = await attributes.as_listed(original)
        wanted = attributes.wanted(copy.kind, source, present, surroundings)
        differs = (wanted, original.mtime) != (present, copy.mtime)
        if differs:
            source = await attributes.of_original(original)
            wanted = attributes.wanted(copy.kind, source, present, surroundings)
        is_widened_later = attributes.predicts_widening(copy.kind, source, present, surroundings)
        if copy.nlink > 1:
            opens = is_widened_later or adds_readers(wanted.permissions, present.permissions)
            # Its other names may be files that only the target has, or copies of other originals.
            if copy.key in self._reused or opens:
                return False
            self._reused.add(copy.key)
        if not (differs or is_widened_later):
            job.totals.unchanged += 1
            return True
        if not job.options.dry_run:
            await attributes.apply(original, copy, wanted)
        job.record("update", copy.path)
        return True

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
        if job.options.existing == "update" and not job.options.checksum:
            return original.mtime == copy.mtime
        async with contextlib.AsyncExitStack() as stack, job.target.open(copy) as other:
            local = self._downloads_to
            bases = stack.enter_context(local.basis(copy)) if local else ()
            content = await self._open(stack, original, bases)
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

    async def _open(
        self, stack: contextlib.AsyncExitStack, original: TreeEntry, bases: Sequence[int] = ()
    ) -> FileContent:
        """Open an original. `bases` are the descriptors of local files that may resemble it."""
        with self._job.reading(original.path):
            content = await stack.enter_async_context(self._job.source.open(original))
        return reusing(content, bases, self._pace, self._piece)

    async def _pace(self, size: int) -> None:
        if self._limit is not None:
            await trio.sleep(self._limit.delay(trio.current_time(), size))

    async def _pieces(
        self,
        original: TreeEntry,
        content: FileContent,
        reached: Reached,
        other: FileContent | None = None,
    ) -> _Pieces:
        """Yield (offset, data), and skip holes. With `other`, skip only the holes of both files.

        The last piece is empty, and marks the end of the file.
        """
        at = 0
        size = content.size
        lenient = self._job.options.lenient
        while at < size:
            ranges = [] if other is None else [await other.next_data(at)]
            with self._job.reading(original.path):
                at, end = min([await content.next_data(at), *ranges])
                while at < end:
                    length = min(end - at, self._piece - at % self._piece)
                    if not isinstance(content, ReusingContent):  # That paces only its fetches.
                        await self._pace(length)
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
