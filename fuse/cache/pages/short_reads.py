"""Keeps programs from reading the zeros with which the kernel pads a short reply to READ.

The kernel fills the rest of the requested pages with zeros, and takes the end of the reply for the
file's new size. But it keeps its old size if an invalidation, a write or another reply has
overtaken the READ. It also raises a size before it drops the old last page. In both cases the
padding counts as content.

**Invariant: no cached page has padding below the kernel's size of the file.** For each open file,
the mount keeps an upper bound of that size, and a lower bound of where padding begins.

- **Truncation.** No notification lowers a size. A READ that ends below the bound therefore waits
  while a helper process makes the kernel fetch the attributes, until the helper sees the smaller
  size. The kernel ignores fetched attributes during an append, so the helper also sends the SETATTR
  of `dfs.fuse.cache.pages.kept_pages`, which takes turns with the appends.
- **Growth.** The kernel gets a size beyond the padding only after it has dropped the old pages. A
  reply that cannot wait for that is voided. An uncached write leaves the pages as they are, and
  the mount then drops the padded one itself.
- **Late writers.** A writer sets the size when it wakes up after its reply, and so can undo a
  lowering that the helper has already seen. Its size counts until it has released the inode's lock.

A READ fails if the size cannot be lowered. That happens if a cached write that extends the file
waits for a page of this very READ, because the kernel accepts no size until that write has ended.
It also happens if the helper cannot reach the file, unless the truncation is this mount's own. The
kernel repeats a failed read-ahead page by page, and only a failure of such a single page reaches
the program, as EINTR.

A reader takes its pages before it checks the size. The invariant does not cover one that a
preemptible kernel suspends between the two for the whole of a resize.
"""

import errno
import logging
import mmap
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from dfs.base.codec import Buffer
from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import FileSystem
from dfs.client.posix.attributes import MAX_SIZE
from dfs.errors import DfsError
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.outdated import OutdatedInodes
from dfs.fuse.cache.pages.appends import AppendTracker
from dfs.fuse.cache.pages.kept_pages import DELIVERY_ATIME, HELPER_IDLE
from dfs.fuse.cache.pages.stale_sizes import StaleSizes
from dfs.fuse.processes.prober import StatProber

log = logging.getLogger(__name__)

PROBES = 128  # for one READ; the pauses between them add up to 30 s
EARLY_PROBES = 11  # for a GETATTR; about 0.75 s
BLOCKING_PROBES = 8  # for a READ that a write may be waiting for; about 0.12 s
AWAKE_PROBES = 32  # after which a thread that is awake has also run; about 6 s
READ_AHEAD_PROBES = 4  # A read-ahead locks many pages, and no program sees its failure.
PAUSE = 0.0005  # seconds; it doubles with each probe
LONGEST_PAUSE = 0.25  # seconds
LOCK_WAIT = 0.005  # seconds that the first probe waits for the inode's lock
MAX_UNPADDED = 1000  # closed files that are remembered to have no padding
APPLY_TIME = 0.1  # seconds for a truncating thread to apply its reply, if no probe can observe that


class _RefusedRead(NamedTuple):
    offsets: range
    invalidations: int  # `Invalidator.activity` at the time


@dataclass(slots=True)
class _KernelSize:
    bound: int = MAX_SIZE
    applied_bound: int = MAX_SIZE  # holds once the kernel has applied this mount's last truncation
    padding: int = MAX_SIZE  # No cached page has padding below this offset.
    new_padding: int = MAX_SIZE  # the same for the READs since the last drop began
    is_bypassed: bool = False  # It has had an uncached write, so that only a drop ends the padding.
    dropping: trio.Lock | None = None
    recent: int = 0  # the largest size that the kernel may have received since the last probe began
    unapplied: int = 0  # the size that the latest holder of the inode's lock may have yet to set
    raising: list[int] = field(default_factory=list)  # the sizes of unfinished notifications
    truncator: int | None = None  # a thread that may have yet to apply its truncation
    waiters: int = 0  # requests that wait for a lower bound
    expects_setattr: bool = False
    refused: _RefusedRead | None = None
    handles: set[int] = field(default_factory=set)
    direct_handles: set[int] = field(default_factory=set)
    readers: set[int] = field(default_factory=set)  # handles that use the pages
    writers: set[int] = field(default_factory=set)  # the same

    def may_receive(self, size: int) -> None:
        self.bound = max(self.bound, size)
        self.applied_bound = max(self.applied_bound, size)
        self.recent = max(self.recent, size)

    def probes_for(self, wanted: range, end: int, *, is_cached: bool) -> int:
        """Return after how many probes a READ fails; `is_cached` rules out a direct read."""
        may_block_write = bool(self.writers) and self.bound <= wanted.stop
        if len(wanted) > mmap.PAGESIZE and (is_cached or may_block_write):
            return READ_AHEAD_PROBES
        # No write can hold up this mount's own truncation, which has the inode's lock.
        return BLOCKING_PROBES if may_block_write and end < self.applied_bound else PROBES


class ShortReads:
    """The kernel's sizes of the open files; use it only from the event loop."""

    def __init__(
        self,
        fs: FileSystem,
        sizes: StaleSizes,
        appends: AppendTracker,
        outdated: OutdatedInodes,
        invalidator: Invalidator,
    ) -> None:
        """`outdated` knows the paths of inodes."""
        self._fs = fs
        self._sizes = sizes
        self._appends = appends
        self._outdated = outdated
        self._invalidator = invalidator
        self.files: dict[int, _KernelSize] = {}  # by inode
        self._unpadded: set[int] = set()  # closed files, such as a log that is opened for each line
        self._helper: tuple[StatProber, str] | None = None  # with the mount's device, during `run`
        self._turn = trio.Lock()  # held by the request that uses the helper
        self._waiters = 0  # of all files
        self._probed = trio.Event()

    @property
    def awaits_helper(self) -> bool:
        """Whether a request waits for the helper, whose own requests must then be served."""
        return self._waiters > 0

    def is_helper(self, ino: int, thread: int) -> bool:
        """Return whether a request comes from the helper, and so must not wait for a READ."""
        file = self.files.get(ino)
        if file is None or not file.waiters or self._helper is None:
            return False
        helper, _ = self._helper
        return helper.has_thread(thread)

    def opened(self, handle: int, ino: int, flags: int) -> None:
        """Register a handle. Until `learn_size` or `resized`, the kernel may have any size."""
        # With the writeback cache, the kernel owns the size, and a short reply stands for a hole.
        if not self._fs.kernel_times and ino < HISTORY_INO:
            file = self.files.setdefault(ino, _KernelSize())
            file.handles.add(handle)
            if flags & os.O_ACCMODE != os.O_WRONLY:
                file.readers.add(handle)
            if flags & os.O_ACCMODE != os.O_RDONLY and not self._appends.bypasses_cache(flags):
                file.writers.add(handle)

    def opened_direct(self, handle: int, ino: int) -> None:
        """Note that a handle bypasses the pages, which the READs of pyfuse3 do not say."""
        if (file := self.files.get(ino)) is not None:
            file.direct_handles.add(handle)
            file.readers.discard(handle)

    def released(self, handle: int, ino: int) -> None:
        """Unregister a handle."""
        if (file := self.files.get(ino)) is not None:
            was_appending = file.is_bypassed and handle not in file.readers
            file.handles.discard(handle)
            file.direct_handles.discard(handle)
            file.readers.discard(handle)
            file.writers.discard(handle)
            if not file.handles:
                del self.files[ino]
                if len(self._unpadded) >= MAX_UNPADDED:
                    self._unpadded.clear()
                self._unpadded.discard(ino)
                if file.padding == MAX_SIZE and was_appending:
                    self._unpadded.add(ino)

    async def learn_size(self, ino: int) -> None:
        """Take the bound of a file that was not open from the view, unless the kernel is behind."""
        file = self.files.get(ino)
        if file is None or len(file.handles) > 1:
            return
        with suppress(DfsError):  # The bound stays unknown, which costs one probe.
            size = (await self._fs.getattr(ino)).size
            if ino not in self._sizes:
                file.bound = max(size, file.recent)
                if file.readers or ino not in self._unpadded:
                    file.padding = min(size, file.padding)

    # ------------------------------------------------------------------ growth

    def exposes_padding(self, ino: int, size: int) -> bool:
        """Return whether the kernel must drop a file's pages before it gets the view's `size`."""
        file = self.files.get(ino)
        if file is None or size <= file.padding:
            return False
        return file.is_bypassed or not self._invalidator.is_current(ino)

    def may_grow(self, ino: int, size: int) -> None:
        """Note a size that the kernel may take, and below which no page has padding."""
        if (file := self.files.get(ino)) is not None:
            file.may_receive(size)
            if not file.is_bypassed:
                file.padding = max(file.padding, size)
            file.refused = None

    def will_take(self, ino: int, size: int) -> None:
        """Like `may_grow`, for a reply that the kernel applies however late its caller wakes up."""
        if (file := self.files.get(ino)) is not None:
            file.unapplied = size
            self.may_grow(ino, size)

    def inode_locked(self, ino: int) -> None:
        """Note a request whose caller has the inode's lock, so the previous holder has finished."""
        if (file := self.files.get(ino)) is not None:
            file.unapplied = 0

    @contextmanager
    def raising(self, ino: int, size: int) -> Iterator[None]:
        """Surround a notification that raises the size, because a probe can overtake it."""
        file = self.files.get(ino) or _KernelSize()
        self.may_grow(ino, size)
        file.raising.append(size)
        try:
            yield
        finally:
            file.raising.remove(size)

    def before_reply(self, ino: int, size: int) -> None:
        """Note a reply with the attributes of one of the `files`, and void it if necessary."""
        if self.exposes_padding(ino, size):
            self._invalidator.expire_attributes(ino)
            self.files[ino].may_receive(size)  # The reply to a SETATTR cannot be voided.
        else:
            self.may_grow(ino, size)

    def bypassed(self, ino: int) -> None:
        """Note an uncached write, before the file system has it."""
        if (file := self.files.get(ino)) is not None:
            file.is_bypassed = True

    def has_padding(self, ino: int, below: int) -> bool:
        """Return whether a cached page may have padding below an offset."""
        file = self.files.get(ino)
        return file is not None and file.padding < below

    async def drop_padding(self, ino: int, size: int) -> None:
        """Precede a new size of a file that uncached writes may have extended."""
        file = self.files.get(ino)
        if file is None or not file.is_bypassed or file.padding >= size:
            return
        file.may_receive(size)
        file.dropping = file.dropping or trio.Lock()
        async with file.dropping:
            while file.padding < size:
                file.new_padding = MAX_SIZE
                await self._invalidator.drop_from(ino, file.padding)
                file.padding = file.new_padding

    async def drop_skipped_padding(self, ino: int, start: int, end: int) -> None:
        """Precede the reply to a cached append, which makes `end` the kernel's size.

        The kernel can lower its size after it has chosen the offset `start`. The gap is no hole,
        because the data lands at the true end of the file.
        """
        file = self.files.get(ino)
        while file is not None and file.padding < start:
            first = file.padding
            file.padding = start  # A READ during the wait lowers it again.
            await self._invalidator.drop_written(ino, first, end)

    def padded_from(self, ino: int, offset: int) -> None:
        """Note that the kernel fills a page with zeros from this offset on."""
        if (file := self.files.get(ino)) is not None:
            file.padding = min(file.padding, offset)
            file.new_padding = min(file.new_padding, offset)

    # ------------------------------------------------------------------ truncation

    def resized(self, ino: int, size: int, truncator: int | None = None) -> None:
        """Note a creation or truncation on this mount, whose size the kernel always takes.

        The `truncator` of a SETATTR sets the size when it wakes up, and a reader whose reply comes
        later can wake up first. The old bound therefore stays until a probe or `resize_applied`.
        """
        if (file := self.files.get(ino)) is None:
            return
        file.truncator = truncator
        if truncator is None and not file.waiters:  # Waiters need a probe for the same reason.
            file.bound = size
        file.applied_bound = max([size, *file.raising])
        file.padding = file.new_padding = size or MAX_SIZE  # An empty file has no page.
        file.refused = None  # A short reply that a truncation overtakes does not lower the size.
        file.may_receive(size)

    def resize_applied(self, ino: int) -> None:
        """Note a request that the kernel cannot have sent during a truncation, such as a WRITE."""
        file = self.files.get(ino)
        if file is not None and file.truncator is not None:
            file.truncator = None
            file.bound = min(file.bound, file.applied_bound)

    def expects_setattr(self, ino: int) -> bool:
        """Return whether the helper was asked to send a SETATTR that is still needed."""
        return ino in self.files and self.files[ino].expects_setattr

    async def safe_reply(
        self, handle: int, ino: int, wanted: range, data: Buffer, thread: int | None
    ) -> Buffer:
        """Return the reply to a READ of the `wanted` offsets, for which `data` is too short.

        `thread` is None with pyfuse3. Reply without awaiting.
        """
        file = self.files.get(ino)
        if file is None or self._helper is None:  # Without `run`, nothing is mounted.
            return data
        if thread is None and handle in file.direct_handles:
            return data
        if thread and thread == file.truncator:  # All threads of other PID namespaces have ID 0.
            self.resize_applied(ino)
        # The kernel asks for no page beyond its size. That also reveals a truncation on this
        # mount, whose reply the kernel has yet to apply.
        if thread is not None:
            file.bound = max(file.bound, wanted[-1] // mmap.PAGESIZE * mmap.PAGESIZE + 1)
        if wanted.start + len(data) < file.bound:
            with self._waiting(file):
                data = await self._read_at_bound(handle, ino, file, wanted, thread)
        if len(data) < len(wanted):
            self.padded_from(ino, wanted.start + len(data))
        return data

    async def lower(self, ino: int, thread: int) -> None:
        """Try to lower the kernel's size to that in the view, before a reader locks any page."""
        if (file := self.files.get(ino)) is None:
            return
        with self._waiting(file):
            for probes in range(EARLY_PROBES):
                size = (await self._fs.getattr(ino)).size
                if file.bound <= size or not await self._probe(ino, file, size, thread, probes):
                    return

    @contextmanager
    def _waiting(self, file: _KernelSize) -> Iterator[None]:
        file.waiters += 1
        self._waiters += 1
        try:
            yield
        finally:
            file.waiters -= 1
            self._waiters -= 1

    async def _read_at_bound(
        self, handle: int, ino: int, file: _KernelSize, wanted: range, thread: int | None
    ) -> Buffer:
        """Read again until the data is complete, or the kernel's size is not beyond its end."""
        probes = 0
        while True:
            data = await self._fs.read(handle, wanted.start, len(wanted))
            end = wanted.start + len(data)
            if end >= min(wanted.stop, file.bound):
                return data
            if self._is_undisturbed_retry(ino, file, wanted):
                file.bound = end
                return data
            if probes >= file.probes_for(wanted, end, is_cached=thread is not None):
                raise _refusal(ino, wanted, "a write on this mount holds the old size")
            if not await self._probe(ino, file, end, thread or 0, probes):
                if self._invalidator.is_current(ino):
                    file.refused = _RefusedRead(wanted, self._invalidator.activity)
                raise _refusal(ino, wanted, "the mount's helper process cannot reach it")
            probes += 1

    def _is_undisturbed_retry(self, ino: int, file: _KernelSize, wanted: range) -> bool:
        """Whether nothing has overtaken a READ, so that its short reply will lower the size.

        The mount does not know when the kernel has made a request, unless the page was locked by
        a READ that the mount has refused. This keeps a file readable that the helper cannot reach.
        """
        return (
            file.refused is not None
            and wanted.start in file.refused.offsets
            and file.refused.invalidations == self._invalidator.activity
            and self._invalidator.is_current(ino)
            and not (file.raising or self._appends.contested(ino))
        )

    async def _probe(
        self, ino: int, file: _KernelSize, end: int, thread: int, earlier: int
    ) -> bool:
        """Measure the kernel's size and begin to lower it; return False if that is impossible.

        The caller needs a bound of at most `end`, and has made `earlier` probes.
        """
        pause = min(PAUSE * (2**earlier - 1), LONGEST_PAUSE)
        await trio.sleep(pause)
        async with self._turn:
            if file.bound <= end:
                return True
            if self._helper is None:
                return False
            helper, device = self._helper
            self._probed.set()
            path = await self._outdated.path_of(ino)
            size = (await self._fs.getattr(ino)).size
            file.recent = max([size, *file.raising])
            is_applied = file.unapplied <= size or self._blocks_writer(ino, file, earlier)
            if not is_applied:
                wait = LOCK_WAIT + pause
                is_applied = await helper.pass_inode_lock(
                    ino, path, thread, device, DELIVERY_ATIME, wait
                )
            unapplied = 0 if is_applied else file.unapplied
            file.expects_setattr = True
            found = await helper.lower_size(ino, path, thread, device, size, DELIVERY_ATIME)
            file.expects_setattr = found is not None and found > size
            if found is None:
                if file.applied_bound > file.recent:
                    return False
                # The truncating thread sets the size before it waits for the pages of any READ.
                found = file.applied_bound
                await trio.sleep(APPLY_TIME)
            file.bound = max(found, file.recent, unapplied)
            return True

    def _blocks_writer(self, ino: int, file: _KernelSize, probes: int) -> bool:
        """Whether a write holds the inode's lock, without a request, while it waits for a READ.

        A cached write needs the page. An uncached append drops it before its request, and again
        after it has set the size. Its reply wakes it, so it has set the size once it sleeps again.
        """
        if probes < BLOCKING_PROBES - 1:
            return False
        if file.writers:
            return True
        if ino not in self._appends.known_sizes:
            return False
        return probes >= AWAKE_PROBES or not self._appends.is_last_writer_awake(ino)

    async def run(self, helper: StatProber, device: str) -> None:
        """Provide the helper until cancelled. `device` is the mount's, as MAJOR:MINOR."""
        self._helper = helper, device
        try:
            while True:
                await self._probed.wait()
                self._probed = trio.Event()
                await trio.sleep(HELPER_IDLE)
                if not (self._probed.is_set() or self.awaits_helper):
                    helper.close()
        finally:
            self._helper = None
            helper.close()


def _refusal(ino: int, wanted: range, cause: str) -> FUSEError:
    level = logging.DEBUG if len(wanted) > mmap.PAGESIZE else logging.WARNING
    log.log(level, "inode %x may have been truncated, and %s: repeat the failed read", ino, cause)
    return FUSEError(errno.EINTR)
