"""Coherence between the kernel's caches and the volume.

`KernelCache` combines the other modules of this package. It receives the events that concern
several of them: a commit by another client, a FORGET, an open or release, and the takeover of a
mount from a process that died.

With `--survive`, a new process takes over the mount. What the kernel got from the previous process
is *inherited*, and the inode table is then `partial`, because it lacks those inodes. An *exclusive*
mount is the volume's only writer. `fs.kernel_times` is set with the kernel's writeback cache. Inode
numbers from `HISTORY_INO` on belong to `.snapshots`.
"""

import errno
import os
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

import trio

from dfs.base.ids import HISTORY_INO, ROOT_INO
from dfs.client.data.openfile import OpenFile
from dfs.client.filesystem import Attr, FileSystem
from dfs.client.posix import acl
from dfs.errors import DfsError, FsError
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.failed_lookups import FailedLookups
from dfs.fuse.cache.inodes import InodeTable
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.lingering import LingeringFiles
from dfs.fuse.cache.nested_mounts import NestedMountGuard
from dfs.fuse.cache.open_readers import OpenReaders
from dfs.fuse.cache.outdated import OutdatedInodes
from dfs.fuse.cache.pages.append_ends import AppendEnds
from dfs.fuse.cache.pages.appends import AppendTracker
from dfs.fuse.cache.pages.direct_reads import DirectReads
from dfs.fuse.cache.pages.direct_writes import DirectWrites
from dfs.fuse.cache.pages.dirty_pages import DirtyPages
from dfs.fuse.cache.pages.grown_files import GrownFiles
from dfs.fuse.cache.pages.kept_pages import KeptPages
from dfs.fuse.cache.pages.mapped_pages import MappedPages
from dfs.fuse.cache.pages.prefill import PagePrefill, Store
from dfs.fuse.cache.pages.short_reads import ShortReads
from dfs.fuse.cache.pages.stale_sizes import StaleSizes
from dfs.fuse.cache.pages.trusted_pages import TrustedPages
from dfs.fuse.cache.pins import OpenRetryPins
from dfs.fuse.cache.removed import RemovedInodes
from dfs.fuse.cache.rename_races import RenameRaces
from dfs.fuse.cache.replaced import ReplacedDirectories
from dfs.fuse.cache.retry_clock import TICK
from dfs.fuse.cache.shown_acls import ShownAcls
from dfs.fuse.cache.validity import SHORT, CacheValidity
from dfs.fuse.cache.walks import KernelWalks
from dfs.fuse.handles import OpenInodes
from dfs.fuse.processes.prober import StatProber
from dfs.fuse.protocol import InitFeature
from dfs.volume import items
from dfs.volume.grants.coverage import is_directory
from dfs.volume.trees.tree import Missing

MAPPED_WAIT = 60.0  # seconds that setting a time waits for the dirty pages of a mapping
DROP_WAIT = 10.0  # seconds that an unmount or a SETATTR waits for the pages of one file


class RecoveryHooks(NamedTuple):
    """Callbacks through which `dfs.fuse.survive` logs the state that the next process needs."""

    on_retry: Callable[[int, bool], None] | None = None  # see `StaleSizes`
    on_pin: Callable[[int, bool], None] | None = None  # see `OpenRetryPins`
    on_linger: Callable[[int, OpenFile | None], None] | None = None  # see `LingeringFiles`
    on_removed: Callable[[int, Attr | None], None] | None = None  # see `RemovedInodes`
    on_history_inode: Callable[[int, bool], None] | None = None  # see `InodeTable`
    on_exposed: Callable[[], None] | None = None  # see `CacheValidity`
    on_shown_acl: Callable[[int, bool], None] | None = None  # see `ShownAcls`


class KernelCache:
    """The mount's record of what the kernel has cached, and the means to keep that up to date."""

    def __init__(
        self,
        fs: FileSystem,
        invalidator: Invalidator,
        *,
        root: int = ROOT_INO,
        open_inodes: OpenInodes | None = None,
        store: Store | None = None,
        can_expire: Callable[[], bool] | None = None,
        brief: bool = False,
        hooks: RecoveryHooks | None = None,
        prober: StatProber | None = None,
        trusts_pages: bool = False,
        features: Callable[[], InitFeature] | None = None,
        relatime: bool = False,
    ) -> None:
        """Subscribe to the changes of other clients; `root` is the inode that is mounted.

        `PagePrefill` describes `store`, and `CacheValidity` describes `can_expire` and `brief`.
        `prober` is for `OutdatedInodes`, and `trusts_pages` enables `TrustedPages`. `features`
        returns those of the kernel, and is None with pyfuse3. With `relatime`, reads move access
        times.
        """
        survives = hooks is not None
        hooks = hooks or RecoveryHooks()
        self._fs = fs
        self._exclusive = exclusive = fs.session.exclusive
        self.invalidator = invalidator
        self.inodes = InodeTable(
            prune=invalidator.prune,
            root=root,
            on_displaced=None if exclusive else self._name_displaced,
            on_history_inode=hooks.on_history_inode,
        )
        fs.known_places.add_cache(self.inodes.name_of)
        self.open_inodes = OpenInodes() if open_inodes is None else open_inodes
        self.validity = CacheValidity(
            fs.session,
            invalidator.expire,
            can_expire,
            may_notify=NestedMountGuard(fs, self.inodes, invalidator).may_notify,
            brief=brief,
            survives=survives,
            on_exposed=hooks.on_exposed,
        )
        self.walks = KernelWalks(fs.session, self.validity)
        self.failed_lookups = FailedLookups(fs, self.inodes, self._is_cached)
        self.outdated = OutdatedInodes(fs, self.inodes, invalidator, prober)
        self.removed = RemovedInodes(hooks.on_removed)
        self.shown_acls = ShownAcls(hooks.on_shown_acl)
        self.trusted: TrustedPages | None = None
        if trusts_pages:
            self.trusted = TrustedPages(fs.session, invalidator, self.open_inodes)
        self.kept = KeptPages(fs, invalidator, self.outdated, self.trusted)
        self._log_retry = hooks.on_retry
        self.sizes = StaleSizes(self._on_retry, on_changed=self.kept.doubt)
        self.appends = AppendTracker(fs, self.open_inodes, self.sizes, invalidator, features)
        self.append_ends = AppendEnds(fs, self.appends, self.outdated)
        self.mapped = MappedPages(fs, invalidator)
        # pyfuse3 does not tell `fstat` from the GETATTR before a read, which must stay cheap.
        self.has_exact_stat = features is not None and not exclusive
        self.short_reads = ShortReads(fs, self.sizes, self.appends, self.outdated, invalidator)
        self.grown = GrownFiles(
            fs, invalidator, self.sizes, self.appends, self.short_reads, self.append_ends
        )
        self.direct_reads = DirectReads(fs.session, self.open_inodes, invalidator)
        self.direct_writes = DirectWrites(fs)
        self.dirty_pages = DirtyPages(fs, invalidator, self.possibly_dirty)
        self.rename_races = RenameRaces(fs, self.inodes, self.sizes, self.validity, invalidator)
        self.replaced = ReplacedDirectories(
            fs, self.inodes, self.removed, self.rename_races.expect_retry
        )
        self.pins = OpenRetryPins(fs, hooks.on_pin)
        self.lingering = LingeringFiles(fs, self.inodes, invalidator, hooks.on_linger)
        # With the writeback cache, the kernel's pages may be newer than the file system's content.
        self.prefill = PagePrefill(fs, None if fs.kernel_times else store)
        self.readers = OpenReaders(fs, self._expire_access_time)
        self.relatime = relatime
        self._writing: dict[int, int] = {}  # writable handle -> inode
        self._suspects: set[int] = set()  # see `suspect_written_files`
        self._inherited_until = 0.0  # when the replies of the previous process have expired
        if not exclusive:
            fs.session.on_change(self._changed_elsewhere)
            fs.atimes.on_foreign_access(self._read_elsewhere)
        fs.files.add_listener(self)

    def _on_retry(self, thread: int, is_expected: bool) -> None:
        if is_expected:
            self.replaced.retries(thread)
        if self._log_retry:
            self._log_retry(thread, is_expected)

    def append_moved(self, ino: int) -> None:
        """See `DataListener`."""
        self.appends.moved(ino)

    def writes_discarded(self, ino: int) -> None:
        """See `DataListener`."""
        self.kept.doubt(ino)
        if not self._exclusive:
            self.invalidator.queue_inode(ino)

    async def close_unlinked(self) -> bool:
        """See `DataListener`."""
        return await self.lingering.reclaim()

    def _changed_elsewhere(self, keys: Sequence[bytes] | None) -> None:
        """Invalidate the items that another session has changed; None stands for all items."""
        inodes = self.inodes
        invalidator = self.invalidator
        if keys is None:
            self.replaced.all_changed()
            invalidator.queue_all_entries(inodes.all_names())
            if not invalidator.can_expire():  # Otherwise the root's names expire its attributes.
                invalidator.expire_attributes(inodes.root)
            # The table lacks the files that an earlier process of the mount has opened.
            cached = sorted({*inodes.all(), *self.open_inodes.all()} - {inodes.root})
            for ino in cached:
                invalidator.queue_inode(ino)
                self.grown.changed(ino)
            self.sizes.changed(*cached)
            self.outdated.changed(inodes.root, *(ino for ino in cached if ino < HISTORY_INO))
            self.prefill.forget_all()
            return
        for key in keys:
            ino, kind, rest = items.split_key(key)
            if kind == items.ENTRY:
                self.replaced.changed(ino)
                for name in inodes.names(key):
                    self.replaced.displaced(inodes.find(key, name))
                    invalidator.queue_entry(ino, name)
            elif kind == items.ORPHAN:
                self.lingering.removed_elsewhere(items.suffix_u64(key))
            elif kind == items.XATTR and rest in (acl.ACCESS, b"") and self._is_cached(ino):
                # The kernel would keep a directory's old ACL if it got the next attributes by a
                # new name. An omitted change has only the group as its key.
                invalidator.expire_attributes(ino)
            elif kind in (items.INODE, items.EXTENT) and self._is_cached(ino):
                self.outdated.changed(ino)
                if kind == items.INODE and self._is_uncached_directory(ino):
                    continue
                invalidator.queue_inode(ino)
                self.sizes.changed(ino)
                self.grown.changed(ino)
                self.prefill.forget(ino)

    def _read_elsewhere(self, inos: Collection[int]) -> None:
        """Show the access times of other clients' reads. The pages and names stay valid."""
        for ino in inos:
            if self._is_cached(ino) and not self._is_uncached_directory(ino):
                self._expire_access_time(ino)

    def _expire_access_time(self, ino: int) -> None:
        # The kernel would ignore a reply in flight, which may bring the size of a changed file.
        if ino not in self.sizes:
            self.invalidator.expire_attributes(ino)

    def _is_cached(self, ino: int) -> bool:
        """Whether the kernel has an inode. Otherwise no FORGET would ever free the state for it."""
        inodes = self.inodes
        if inodes.partial and ino != inodes.root and inodes.name_of(ino) is None:
            # The inode may be inherited. The notification fails if the kernel does not have it.
            return self.invalidator.expire_attributes(ino)
        return ino in inodes

    def _is_uncached_directory(self, ino: int) -> bool:
        """Whether the kernel asks for a directory's attributes before each use.

        They must not be invalidated. The kernel ignores a reply that an invalidation overtakes, and
        would then check the permissions against the old mode.
        """
        session = self._fs.session
        if session.oplocks.is_shared(ino):
            return True
        try:
            return is_directory(session.view, ino) and not session.rights(ino).keeps_place
        except Missing:
            return False

    def _name_displaced(self, parent: int, name: bytes) -> None:
        """Expire a name that the inode table has dropped, since its changes would go unnoticed."""
        if not self._fs.session.rights(parent).current and self.validity.can_expire():
            self.invalidator.queue_entry(parent, name)

    def evicted(self, ino: int) -> None:
        """Drop all state of an inode that the kernel has forgotten."""
        self._suspects.discard(ino)
        self.removed.forget(ino)
        self.replaced.forget(ino)
        self.outdated.forget(ino)
        self.dirty_pages.forget(ino)
        self.kept.forget(ino)
        if self.trusted is not None:
            self.trusted.forget(ino)
        self.lingering.release(ino)
        self.sizes.evicted(ino)
        self.prefill.forget(ino)
        self.invalidator.forget(ino)

    # ------------------------------------------------------------------ open files

    def opened(self, handle: int, ino: int, flags: int) -> None:
        """Register a file handle with the flags of its open(2)."""
        self.open_inodes.opened(handle, ino, flags)
        if not flags & os.O_DIRECTORY:
            self.short_reads.opened(handle, ino, flags)
            if self.relatime:
                self.readers.opened(handle, ino, flags)
        if flags & os.O_DIRECT:
            self.short_reads.opened_direct(handle, ino)
            self.direct_reads.opened(handle, flags)
            self.direct_writes.opened(handle, flags)
        if flags & os.O_ACCMODE != os.O_RDONLY:  # `fcntl` can clear O_DIRECT without a request.
            self._writing[handle] = ino
        if flags & os.O_ACCMODE == os.O_RDWR:
            self.mapped.opened(handle, ino)
        if flags & os.O_APPEND and not self._exclusive:
            self.appends.opened(handle, ino, is_cached=not self.appends.bypasses_cache(flags))

    async def keep_pages_for(self, handle: int, ino: int) -> None:
        """Let the writes through a new handle leave the file's other pages in the cache."""
        with suppress(DfsError):  # The handle is open, even if the file is out of reach by now.
            size = (await self._fs.getattr(ino)).size
            is_current = ino not in self.sizes and self.invalidator.is_current(ino)
            self.kept.opened(handle, ino, size if is_current else None)

    def suspect_written_files(self, *, gets_flushes: bool) -> None:
        """Distrust the pages of all files that are open for writing, because a WRITE may be lost.

        Some kernels keep the bytes of such a write in their pages, and nothing names its file. But
        the killed program must still close it, so a mount that sees each close waits for that.
        """
        for ino in self._writing.values():
            if gets_flushes:
                self._suspects.add(ino)
            else:
                self.invalidator.queue_inode(ino)

    async def drop_if_suspect(self, handle: int) -> None:
        """Prepare the answer to a FLUSH, which may come from a killed writer."""
        ino = self._writing.get(handle, 0)
        if ino in self._suspects:
            self._suspects.remove(ino)
            await self.invalidator.wait_inode(ino)

    def is_mappable(self, handle: int) -> bool:
        """Return whether a handle allows a writable mapping."""
        file = self.mapped.files.get(self.open_inodes.inode(handle))
        return file is not None and handle in file.handles

    def released(self, handle: int) -> None:
        """Unregister a file handle."""
        self.appends.released(handle)
        if self.direct_reads.files:
            self.direct_reads.released(handle)
        self.direct_writes.released(handle)
        self.readers.released(handle)
        self._writing.pop(handle, None)
        ino = self.open_inodes.inode(handle)
        self.mapped.released(handle, ino)
        self.kept.released(handle, ino)
        self.short_reads.released(handle, ino)
        self.open_inodes.released(handle)

    def inode_locked(self, ino: int) -> bool:
        """Note a request whose caller has the inode's lock; see `AppendEnds.inode_locked`."""
        self.short_reads.inode_locked(ino)
        return self.append_ends.inode_locked(ino)

    def is_held_up(self) -> bool:
        """Return whether requests wait for the cluster or for another mount; see `RetryClock`."""
        session = self._fs.session
        return session.in_outage or session.awaits_holder or session.retrier.longest_wait > TICK

    def reject_open(self, thread: int, ino: int) -> FUSEError:
        """Return the ESTALE that makes the kernel look up a changed file again; note the retry."""
        self.sizes.expect_retry(thread)  # the name may refer to another file by now
        self.sizes.expect_reopen(thread, ino)
        return FUSEError(errno.ESTALE)

    async def revalidate(
        self, handle: int, ino: int, flags: int, thread: int, *, is_retry: bool
    ) -> bool:
        """Give close-to-open consistency to a new handle of a file that another client changed.

        Return whether the kernel has dropped its old pages. If the kernel must first fetch the new
        size, release the handle and raise ESTALE.
        """
        pages_dropped = await self.invalidator.wait_current(ino)
        if flags & os.O_TRUNC:
            self.sizes.forget(ino)  # the kernel sets its size to 0
        elif not is_retry:
            await self._fs.release(handle)
            raise self.reject_open(thread, ino)
        else:  # the file has changed again, or the retry came without a lookup
            self.sizes.behind.add(ino)
            await self._raise_size(ino)
        return pages_dropped

    async def _raise_size(self, ino: int) -> None:
        """Raise the kernel's size of an open file to that in the view."""
        with suppress(FsError):  # the handle is open, even if the file is gone by now
            size = (await self._fs.getattr(ino)).size
            if self.short_reads.exposes_padding(ino, size):
                await self.grown.drop_old_pages(ino)
                size = min(size, (await self._fs.getattr(ino)).size)
            await self.grown.extend(ino, size)

    def may_lack_size(self, attr: Attr) -> bool:
        """Return whether a reply with these attributes needs `deliver_size`."""
        ino = attr.ino
        file = self.short_reads.files.get(ino)
        if self._exclusive or file is None or not file.readers:
            return False
        return self._is_size_contested(ino) or self.short_reads.exposes_padding(ino, attr.size)

    def _is_size_contested(self, ino: int) -> bool:
        return self.appends.contested(ino) and self.sizes.may_be_stale(ino)

    async def deliver_size(self, attr: Attr, reader: int | None = None) -> Attr:
        """Let the follower of a log read as far as its `fstat` will say; return what it may say.

        The kernel passes the size of a reply to the caller but keeps its own while an append is in
        flight, or if `ShortReads` voids the reply. A read would end before that size, and an access
        to a mapping would get SIGBUS. After a truncation, the kernel would instead keep a size that
        is too large. See `refresh_direct` for `reader`.
        """
        if not self.may_lack_size(attr):
            return attr
        ino = attr.ino
        is_contested = self._is_size_contested(ino)
        known = self.appends.known_sizes.get(ino, 0) if is_contested else attr.size
        # A needless notification would make the kernel ignore the reply.
        if attr.size > known or self.short_reads.exposes_padding(ino, attr.size):
            with suppress(FsError):  # The file may be gone by now.
                await self.grown.deliver(ino, attr.size)
        if is_contested and reader is not None:
            if attr.size < known:
                self.appends.known_sizes[ino] = attr.size
            await self.short_reads.lower(ino, reader)
        return await self._unless_truncated(attr)

    async def _unless_truncated(self, attr: Attr) -> Attr:
        """Return attributes from before a wait, or the latest ones if the file has shrunk."""
        latest = await self.replaced.attributes(attr.ino)
        return latest if latest.size < attr.size else attr

    async def before_setattr_reply(self, attr: Attr) -> None:
        """Drop the padding that the reply to a SETATTR, which cannot be voided, would expose."""
        if self.short_reads.exposes_padding(attr.ino, attr.size):
            await self.invalidator.write_back(attr.ino, DROP_WAIT)
            await self.short_reads.drop_padding(attr.ino, attr.size)
            self.short_reads.may_grow(attr.ino, attr.size)

    def asks_for_attributes(self, ino: int) -> bool:
        """Return whether the kernel may cache a file's attributes only under a lease."""
        is_open = self.has_exact_stat and ino in self.short_reads.files
        return is_open or ino in self.direct_reads.files

    async def refresh_open(self, ino: int) -> None:
        """Prepare the answer to a `stat` of an open file, which may have come without a LOOKUP."""
        if self.has_exact_stat:
            await self._fs.session.refresh(ino)

    async def show_open(self, attr: Attr) -> Attr:
        """Let splice(2) and mappings see what a `stat` will show; return what it may show.

        The kernel ignores a reply that an invalidation has overtaken, but passes it to the caller.
        The caller reads `attr` first, because the file can grow again during `catch_up`.
        """
        if not (self.has_exact_stat and attr.ino in self.grown):
            return attr
        await self.grown.catch_up(attr.ino)
        return await self._unless_truncated(attr)

    async def refresh_direct(self, ino: int, reader: int | None = None) -> None:
        """Prepare the answer to a GETATTR of a file that is read with O_DIRECT.

        The kernel ignores a reply that an invalidation or a write has overtaken, and the refresh
        itself causes an invalidation if the file has changed. The read would then end at the old
        size. A notification therefore raises the size.

        Only a helper's `stat` can lower it, which matters for SEEK_END. The helper may need locks
        in the kernel, so it runs only for a `reader`: a thread that asks through an open handle.
        """
        file = self.direct_reads.files[ino]
        await self._fs.session.refresh(ino)
        change = self.sizes.change_of(ino)
        size = (await self.replaced.attributes(ino)).size
        if change > file.delivered:
            await self.grown.drop_old_pages(ino)
            await self._raise_size(ino)
            file.delivered = change
            if size < file.size and reader is not None:
                await self.outdated.fetch(ino, reader)
        file.size = size

    async def write_back_mappings(self, ino: int) -> None:
        """Make the kernel write the dirty pages of a file, if it may have a writable mapping."""
        # With the writeback cache, a write to a mapping does not set the time when it arrives.
        if not self._fs.kernel_times and ino in self.mapped.files:
            await self.invalidator.write_back(ino, MAPPED_WAIT)

    def possibly_dirty(self) -> set[int]:
        """Return the inodes for which the kernel may hold writes that it has acknowledged."""
        if self._fs.kernel_times:
            return {handle.ino for handle in self._fs.handles.files() if handle.writable}
        return set(self.mapped.files)

    async def drop_open_pages(self) -> None:
        """Make the kernel write and drop the pages of all open files."""
        for ino in self.open_inodes.all():
            await self.invalidator.wait_inode(ino, DROP_WAIT)

    # ------------------------------------------------------------------ takeover with --survive

    def inherit(self) -> None:
        """Note that the kernel still has replies from a previous process of this mount."""
        self.inodes.partial = True
        self.validity.assume_cached()
        self._inherited_until = trio.current_time() + 2 * SHORT

    def inherit_handle(self, handle: int, ino: int, flags: int) -> None:
        """Register a handle that the previous process gave to the kernel."""
        self.opened(handle, ino, flags)
        if flags & os.O_ACCMODE != os.O_RDONLY:
            self.kept.opened(handle, ino, None)
        if handle in self._writing and not self._fs.kernel_times:
            self.invalidator.queue_inode(ino)  # A writer may have been killed meanwhile.
        if not flags & os.O_DIRECTORY:
            self._assume_changed(ino)
            if self.trusted is not None:  # The previous process may have died with a doubt.
                self.trusted.doubt(ino)

    def check_inherited(self, ino: int) -> None:
        """Distrust the cache of a file that is opened while inherited replies are still valid."""
        if trio.current_time() < self._inherited_until:
            self._assume_changed(ino)

    async def find_inherited(self, parent: int, name: bytes) -> int:
        """Return the inode of a name that a previous process may have given to the kernel, or 0."""
        if not self.inodes.partial:
            return 0
        find = self._fs.namespace.find
        record = await self._fs.session.read(lambda txn: find(txn, parent, name))
        return 0 if record is None else record[1]

    def _assume_changed(self, ino: int) -> None:
        """Invalidate a file, which another client may have changed while no process served."""
        if not self._exclusive and ino not in self.sizes:
            self.invalidator.queue_inode(ino)
            self.sizes.changed(ino)
