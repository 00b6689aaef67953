"""The requests that look up, make, remove and move names.

`dfs.fuse.handlers.operations` explains the terms.
"""

import errno
from collections.abc import Awaitable, Callable
from contextlib import suppress

from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import Attr, Caller
from dfs.client.history.access import REACH, SEARCH
from dfs.client.history.browsing import TOP
from dfs.client.posix.namespace import RENAME_EXCHANGE, RENAME_NOREPLACE, RENAME_WHITEOUT
from dfs.errors import FsError
from dfs.fuse.binding import EntryAttributes, FUSEError
from dfs.fuse.cache.failed_lookups import LOOKUP_FAILURES
from dfs.fuse.cache.inodes import Name
from dfs.fuse.cache.validity import SHORT
from dfs.fuse.callers import FuseCaller
from dfs.fuse.handlers.base import HandlerBase
from dfs.fuse.handlers.file_handles import DOTS, find_by_handle
from dfs.fuse.handlers.wrapper import fuse_handler
from dfs.volume import items

Find = Callable[[int, bytes], Awaitable[Attr | None]]


class NameHandlers(HandlerBase):
    """LOOKUP, and the changes of directory entries that open no file."""

    def _uncached_entry(self, parent: int, name: bytes, attr: Attr) -> EntryAttributes:
        """Return an `_entry` for a name that may refer to another inode by now."""
        entry = self._entry(parent, name, attr)
        entry.entry_timeout = 0.0
        return entry

    def _failed_entry(
        self, parent: int, name: bytes, ctx: FuseCaller, error: BaseException
    ) -> EntryAttributes:
        """Return the reply to a failed LOOKUP, or raise; see `dfs.fuse.cache.failed_lookups`."""
        attr = self._failed_lookups.defer(ctx.pid if ctx is not None else 0, parent, name, error)
        entry = self._uncached_entry(parent, name, attr)
        entry.attr_timeout = 0.0
        return entry

    def _absent(self, parent: int, name: bytes) -> EntryAttributes:
        """Return the reply for a name that does not exist, which is inode 0."""
        entry = EntryAttributes()
        valid = 0.0 if parent > TOP else self.cache.validity.for_entry(parent, name, 0)
        entry.entry_timeout = valid if valid > SHORT else 0.0  # new names appear at once
        entry.attr_timeout = 0.0
        return entry

    @fuse_handler
    async def lookup(self, parent: int, name: bytes, ctx: FuseCaller) -> EntryAttributes:
        """LOOKUP."""
        if name in DOTS:
            return await self._by_handle(parent, name)
        if self._failed_lookups.deferred and ctx is not None:
            self._failed_lookups.raise_repeated(ctx.pid, parent, name)
        if self._reader_guard and parent < TOP and self._reader_guard.watches(name):
            await self._reader_guard.before_lookup(parent, name, ctx.pid)
        # Pin the file for a retry, which would get a second ESTALE if it were removed before OPEN.
        pin = self.cache.pins.active or (self._sizes and self._sizes.expects(ctx.pid))
        find = self.cache.pins.look_up if pin else self._fs.find
        change = self._sizes.last_change if pin else 0
        may_race = ctx is not None and self._races.are_possible(parent)
        try:
            if self.directory_locks.watched:
                await self.directory_locks.admit(ctx)
            if parent > TOP:
                await self.history_access.require(parent, SEARCH, ctx)
            if self._writer_guard and parent < TOP:
                await self._inside(self._writer_guard.before_lookup(parent, name), ctx, parent)
            attr = await self._find(find, parent, name, ctx)
            # Another client may have renamed the inode between the two lookups of a rename here
            # (`dfs.fuse.cache.rename_races`). Settling that may wait, so the lookup is repeated,
            # and is checked again if it finds another inode.
            while may_race and (rival := self._races.rival_name(ctx.pid, (parent, name), attr)):
                assert attr is not None  # noqa: S101 - an absent name has no rival
                if former := await self._settle_race(ctx.pid, (parent, name), attr, rival):
                    return self._uncached_entry(parent, name, former)
                settled = attr.ino
                attr = await self._find(find, parent, name, ctx)
                may_race = attr is None or attr.ino != settled
        except LOOKUP_FAILURES as e:
            if isinstance(e, FsError):
                self._note_estale(e, ctx)
            return self._failed_entry(parent, name, ctx, e)
        if attr is None:
            if self._sizes:
                self._sizes.looked_up(ctx.pid, 0)
            return self._absent(parent, name)
        if (
            attr.is_dir
            and ctx is not None
            and self.cache.outdated.found_directory(ctx.pid, parent, attr.ino)
        ):
            self._races.stop_caching(parent)
        if ctx is not None:
            self.cache.replaced.found(ctx.pid, (parent, name), attr)
        if self._directories.listings:
            self._directories.listings.looked_up(parent, name)
        if self._sizes:
            self._sizes.looked_up(ctx.pid, attr.ino, change)
        if attr.ino in self._sizes and not self.cache.invalidator.is_current(attr.ino):
            # The kernel ignores this reply if another thread applies an older one first.
            self.cache.invalidator.expire_attributes(attr.ino)
        return self._entry(parent, name, attr)

    async def _find(self, find: Find, parent: int, name: bytes, ctx: FuseCaller) -> Attr | None:
        """Return None for an absent name, even in a removed directory, unless a retry finds it."""
        session = self._fs.session
        replaced = self.cache.replaced
        while True:
            try:
                with self.cache.walks.through(parent):
                    attr = await find(parent, name)
            except FsError as e:
                if e.errno != errno.ENOENT or parent >= HISTORY_INO:
                    raise
                await replaced.is_gone(parent)  # It raises ESTALE for the mount's root.
                attr = None
            if attr is not None or ctx is None:
                return attr
            was_leased = session.rights(parent).current
            await replaced.check_absent(parent, name, ctx)
            if was_leased or not session.rights(parent).current:
                return None
            # A new lease would let the kernel cache the old answer.

    async def _settle_race(self, thread: int, place: Name, attr: Attr, rival: Name) -> Attr | None:
        """`RenameRaces.settle`. Its ESTALE uses up the retry, which the kernel must not fail."""
        try:
            return await self._races.settle(thread, place, attr, rival)
        except FUSEError as e:
            if e.errno == errno.ESTALE and attr.is_dir:
                self.cache.outdated.found_directory(thread, place[0], attr.ino)
            raise

    async def _by_handle(self, ino: int, dots: bytes) -> EntryAttributes:
        """Return and count an inode that the kernel gets without a name."""
        inodes = self.cache.inodes
        parent, attr = await find_by_handle(self._fs, inodes.root, ino, dots)
        inodes.found_without_name(attr.ino, parent)
        return self._attributes(attr)

    async def _admit_creation(self, ctx: FuseCaller) -> None:
        """Prepare a request that fails if its new name exists."""
        await self._exclusive_names.prepare()
        await self.directory_locks.admit(ctx)

    @fuse_handler
    async def mknod(
        self, parent: int, name: bytes, mode: int, rdev: int, ctx: FuseCaller
    ) -> EntryAttributes:
        """MKNOD."""
        await self._admit_creation(ctx)
        work = self._fs.mknod(
            parent, name, mode, rdev, Caller(ctx.uid, ctx.gid), umask=self._umask(ctx)
        )
        attr = await self._inside(work, ctx, parent)
        await self._confirm_name(parent, name, attr.ino)
        return self._entry(parent, name, attr)

    @fuse_handler
    async def mkdir(self, parent: int, name: bytes, mode: int, ctx: FuseCaller) -> EntryAttributes:
        """MKDIR."""
        await self._admit_creation(ctx)
        work = self._fs.mkdir(
            parent, name, mode & 0o7777, Caller(ctx.uid, ctx.gid), umask=self._umask(ctx)
        )
        attr = await self._inside(work, ctx, parent)
        await self._confirm_name(parent, name, attr.ino)
        return self._entry(parent, name, attr)

    @fuse_handler
    async def symlink(
        self, parent: int, name: bytes, target: bytes, ctx: FuseCaller
    ) -> EntryAttributes:
        """SYMLINK."""
        await self._admit_creation(ctx)
        work = self._fs.symlink(parent, name, target, Caller(ctx.uid, ctx.gid))
        attr = await self._inside(work, ctx, parent)
        await self._confirm_name(parent, name, attr.ino)
        return self._entry(parent, name, attr)

    @fuse_handler
    async def link(self, ino: int, parent: int, name: bytes, ctx: FuseCaller) -> EntryAttributes:
        """LINK."""
        await self._admit_creation(ctx)
        self.cache.inode_locked(ino)
        await self.cache.dirty_pages.before_link(ino)
        attr = await self._inside(self._fs.link(ino, parent, name), ctx, parent)
        self.cache.lingering.release_if_linked(ino)
        await self._confirm_name(parent, name, ino)
        return self._entry(parent, name, attr)

    @fuse_handler
    async def replayed_entry(self, parent: int, name: bytes, ino: int) -> EntryAttributes:
        """Return the entry for an inode that a previous process created but did not report.

        The kernel may not cache the name, because it may refer to another inode by now.
        """
        return self._uncached_entry(parent, name, await self._fs.getattr(ino))

    @fuse_handler
    async def readlink(self, ino: int, ctx: FuseCaller) -> bytes:
        """READLINK."""
        if ctx is not None:
            self.cache.replaced.follows(ctx.pid, ino)
        try:
            if ino > TOP:
                await self.history_access.require(ino, REACH, ctx)
            target = await self._fs.readlink(ino)
        except FsError as e:
            await self._note_vanished(e, ino, ctx)
            raise
        if self.cache.relatime:
            self._atimes.record_read(ino)
        return target

    @fuse_handler
    async def unlink(self, parent: int, name: bytes, ctx: FuseCaller) -> None:
        """UNLINK."""
        await self.directory_locks.admit(ctx)
        ino = self._note_target(parent, name) or await self.cache.find_inherited(parent, name)
        self.cache.lingering.pin(ino)
        try:
            if self._writer_guard and parent < TOP:
                work = self._writer_guard.unlink(parent, name)
            else:
                work = self._fs.unlink(parent, name)
            self._keep_removed(await self._inside(work, ctx, parent))
            self.cache.replaced.changed(parent)
        finally:
            self.cache.lingering.release_if_linked(ino)

    @fuse_handler
    async def rmdir(self, parent: int, name: bytes, ctx: FuseCaller) -> None:
        """RMDIR."""
        await self.directory_locks.admit(ctx)
        self._note_target(parent, name)
        self._keep_removed(await self._inside(self._fs.rmdir(parent, name), ctx, parent))
        self.cache.replaced.changed(parent)

    def _note_target(self, parent: int, name: bytes) -> int:
        """Report the inode whose name is about to be removed, and return it; 0 if unknown."""
        ino = self.cache.inodes.find(items.entry_key(parent, self._fs.namespace.cookie(name)), name)
        if self._on_target:
            self._on_target(ino)
        return ino

    async def _name_locked(self, parent: int, name: bytes) -> None:
        """Report that the caller has the lock of the inode with this name."""
        namespace = self._fs.namespace
        ino = self.cache.inodes.find(items.entry_key(parent, namespace.cookie(name)), name)
        # The table has only one name of each inode, and none from a previous process.
        if not ino and parent < TOP:
            entry = await self._fs.session.peek(lambda txn: namespace.find(txn, parent, name))
            ino = 0 if entry is None else entry[1]
        self.cache.inode_locked(ino)

    def _creator(self, ctx: FuseCaller) -> Caller:
        """Return the owner of a whiteout, with the volume's IDs."""
        return Caller(ctx.uid, ctx.gid)

    def _keep_removed(self, removed: Attr | None) -> None:
        """Keep the attributes of what was removed, as long as the kernel holds the inode."""
        if removed is not None and removed.ino in self.cache.inodes:
            self.cache.removed.add(removed, self._time_ns())

    @fuse_handler
    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        ctx: FuseCaller,
    ) -> None:
        """RENAME and RENAME2.

        The kernel moves the inodes that it has cached for the names, which another client may have
        changed. The first attempt then gets ESTALE. A retry is always carried out, and the names
        are invalidated afterwards.
        """
        if flags & RENAME_NOREPLACE:
            await self._exclusive_names.prepare()
        await self.directory_locks.admit(ctx)
        fs = self._fs
        inodes = self.cache.inodes
        cookie = self._fs.namespace.cookie
        if fs.files.dirty.files and self.cache.append_ends.has_unfinished():
            await self._name_locked(parent, name)
            await self._name_locked(new_parent, new_name)
        await self.cache.dirty_pages.before_rename(parent, name)
        if flags & RENAME_EXCHANGE:
            await self.cache.dirty_pages.before_rename(new_parent, new_name)
        whiteout = None
        if flags & RENAME_WHITEOUT:  # first, because `on_target` traces the next commit
            whiteout = await fs.session.allocate_ino(), self._creator(ctx)
        replaces = not flags & (RENAME_NOREPLACE | RENAME_EXCHANGE)
        old_key = items.entry_key(parent, cookie(name))
        new_key = items.entry_key(new_parent, cookie(new_name))
        # The inodes that the kernel has under the two names, or 0 if the table has none.
        moved = inodes.find(old_key, name)
        other = inodes.find(new_key, new_name)
        if self._on_target:
            self._on_target(moved)
        replaced = None
        if other and replaces:
            with suppress(FsError):  # it is gone already
                replaced = await fs.getattr(other)
        is_retry = bool(self._sizes) and self._sizes.take_retry(ctx.pid, 0)
        leased = all(fs.session.rights(ino).writable for ino in {parent, new_parent})
        expected = (0, 0) if is_retry or leased else (moved, other)  # 0 accepts any inode
        victim = (other or await self.cache.find_inherited(new_parent, new_name)) if replaces else 0
        self.cache.lingering.pin(victim)
        work = fs.rename(parent, name, new_parent, new_name, flags, expected, whiteout)
        try:
            actual = await self._inside(work, ctx, parent, new_parent)
        except FsError as e:
            if e.errno == errno.ESTALE:
                self._races.expect_retry(ctx.pid, parent, new_parent)
            raise
        finally:
            self._races.end_walk(ctx.pid)
            self.cache.lingering.release_if_linked(victim)
        for directory in {parent, new_parent}:
            self.cache.replaced.changed(directory)
        if moved != actual[0]:
            self.cache.invalidator.queue_entry(new_parent, new_name)
        if flags & RENAME_EXCHANGE and other != actual[1]:
            self.cache.invalidator.queue_entry(parent, name)
        self._keep_removed(replaced)
        if moved:
            inodes.moved(moved, new_key, new_name)
            self.cache.validity.renamed((parent, name), (new_parent, new_name), moved)
        if other and flags & RENAME_EXCHANGE:
            inodes.moved(other, old_key, name)
            self.cache.validity.renamed((new_parent, new_name), (parent, name), other)
        if flags & RENAME_NOREPLACE:
            try:
                await self._confirm_name(new_parent, new_name, actual[0])
            except BaseException:
                self.cache.invalidator.queue_entry(parent, name)
                raise
