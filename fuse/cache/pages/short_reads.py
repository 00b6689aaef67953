"""Keeps programs from reading the zeros with which the kernel pads a short reply to READ.

The kernel fills the rest of the requested pages with zeros, and takes the end of the reply for the
file's new size. But it keeps its old size if an invalidation, a write or another reply has
overtaken the READ. After a truncation that is likely, and the zeros then count as content.

**Invariant: a READ of pages gets a short reply only when the kernel's size is not beyond its end.**

The mount keeps an upper bound of the kernel's size of each open file, so the ordinary end of a file
costs nothing. No notification lowers a size. A READ that ends below the bound therefore waits while
a helper process makes the kernel fetch the attributes, until the helper sees the smaller size.

The kernel ignores fetched attributes during an append. The helper then also sends the SETATTR of
`dfs.fuse.cache.pages.kept_pages`, which takes turns with the appends. If an append in turn waits
for a page of the READ, only a failure of the READ resolves that. The kernel repeats a failed
read-ahead by itself. Otherwise the program gets EINTR, and its next read finds the new size.

The helper cannot reach a file that has no path, if the mount may neither open file handles nor see
the reader in /proc. A READ then fails with EIO if it has a page beyond the end. The last page is
served with a warning, and is the one exception to the invariant.
"""

import errno
import logging
import mmap
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from dfs.base.codec import Buffer
from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import FileSystem
from dfs.client.posix.attributes import MAX_SIZE, fs_error
from dfs.errors import DfsError
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.outdated import OutdatedInodes
from dfs.fuse.cache.pages.kept_pages import DELIVERY_ATIME, HELPER_IDLE
from dfs.fuse.cache.pages.stale_sizes import StaleSizes
from dfs.fuse.processes.prober import StatProber

log = logging.getLogger(__name__)

PROBES = 11  # for one READ; the pauses between them add up to about a second
READ_AHEAD_PROBES = 4  # A read-ahead locks many pages, and no program sees its failure.
PAUSE = 0.0005  # seconds; it doubles with each probe
SETATTR_AFTER = 2  # probes


@dataclass(slots=True)
class _KernelSize:
    bound: int = MAX_SIZE
    recent: int = 0  # the largest size that the kernel may have received since the last probe began
    reads: int = 0  # that wait for a lower bound
    has_shrunk: bool = False  # while it was open
    expects_setattr: bool = False
    handles: set[int] = field(default_factory=set)
    direct_handles: set[int] = field(default_factory=set)


class ShortReads:
    """The kernel's sizes of the open files; use it only from the event loop."""

    def __init__(
        self, fs: FileSystem, sizes: StaleSizes, outdated: OutdatedInodes, invalidator: Invalidator
    ) -> None:
        """`outdated` knows the paths of inodes."""
        self._fs = fs
        self._sizes = sizes
        self._outdated = outdated
        self._invalidator = invalidator
        self.files: dict[int, _KernelSize] = {}  # by inode
        self._helper: tuple[StatProber, str] | None = None  # with the mount's device, during `run`
        self._turn = trio.Lock()  # held by the READ that uses the helper
        self._probed = trio.Event()

    @property
    def awaits_helper(self) -> bool:
        """Whether a READ waits for the helper, whose own requests must then be served."""
        return self._turn.locked()

    def opened(self, handle: int, ino: int) -> None:
        """Register a handle. Until `learn_size` or `resized`, the kernel may have any size."""
        # With the writeback cache, the kernel owns the size, and a short reply stands for a hole.
        if not self._fs.kernel_times and ino < HISTORY_INO:
            self.files.setdefault(ino, _KernelSize()).handles.add(handle)

    def opened_direct(self, handle: int, ino: int) -> None:
        """Note that a handle bypasses the pages, which the READs of pyfuse3 do not say."""
        if (file := self.files.get(ino)) is not None:
            file.direct_handles.add(handle)

    def released(self, handle: int, ino: int) -> None:
        """Unregister a handle."""
        if (file := self.files.get(ino)) is not None:
            file.handles.discard(handle)
            file.direct_handles.discard(handle)
            if not file.handles:
                del self.files[ino]

    async def learn_size(self, ino: int) -> None:
        """Take the bound of a file that was not open from the view, unless the kernel is behind."""
        file = self.files.get(ino)
        if file is None or len(file.handles) > 1:
            return
        with suppress(DfsError):  # The bound stays unknown, which costs one probe.
            size = (await self._fs.getattr(ino)).size
            if ino not in self._sizes:
                file.bound = max(size, file.recent)

    def may_grow(self, ino: int, size: int) -> None:
        """Note a size that the kernel may take from a reply, a write or a notification."""
        if (file := self.files.get(ino)) is not None:
            file.bound = max(file.bound, size)
            file.recent = max(file.recent, size)

    def before_reply(self, ino: int, size: int) -> None:
        """Note a reply with the attributes of one of the `files`.

        A truncated file may grow again while the kernel has its padded pages. The kernel raises the
        size before it drops them, and waits for unanswered READs in between. It must therefore
        ignore the reply until the invalidation has dropped those pages.
        """
        file = self.files[ino]
        if file.has_shrunk and size >= file.bound and not self._invalidator.is_current(ino):
            self._invalidator.expire_attributes(ino)
        self.may_grow(ino, size)

    def resized(self, ino: int, size: int) -> None:
        """Note a creation or truncation on this mount, whose size the kernel always takes."""
        if (file := self.files.get(ino)) is not None and not file.reads:
            file.bound = size  # Waiting reads need a probe, because the kernel takes it only later.
        self.may_grow(ino, size)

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
        if file is None or (thread is None and handle in file.direct_handles):
            return data
        # The kernel asks for no page beyond its size. That also reveals a truncation on this
        # mount, whose reply the kernel has yet to apply.
        least = 0 if thread is None else wanted[-1] // mmap.PAGESIZE * mmap.PAGESIZE + 1
        file.bound = max(file.bound, least)
        is_read_ahead = thread is not None and len(wanted) > mmap.PAGESIZE
        probes = 0
        file.reads += 1
        try:
            if wanted.start + len(data) < file.bound:  # The file may only have grown meanwhile.
                data = await self._fs.read(handle, wanted.start, len(wanted))
            while len(data) < len(wanted) and (end := wanted.start + len(data)) < file.bound:
                if probes == (READ_AHEAD_PROBES if is_read_ahead else PROBES):
                    log.debug("the kernel keeps an old size of inode %x, so a READ fails", ino)
                    raise fs_error(errno.EINTR)
                await trio.sleep(PAUSE * (2**probes - 1))
                async with self._turn:
                    if end < file.bound and not await self._probe(ino, file, thread or 0, probes):
                        if end < least:
                            raise fs_error(errno.EIO, f"inode {ino:x} was truncated during a read")
                        file.bound = end  # Otherwise the file's last page could never be read.
                probes += 1
                data = await self._fs.read(handle, wanted.start, len(wanted))
        finally:
            file.reads -= 1
        return data

    async def _probe(self, ino: int, file: _KernelSize, thread: int, earlier: int) -> bool:
        """Measure the kernel's size and begin to lower it; return False if that is impossible."""
        if self._helper is None:
            return False
        helper, device = self._helper
        self._probed.set()
        path = await self._outdated.path_of(ino)
        known = file.bound
        file.recent = size = (await self._fs.getattr(ino)).size
        if earlier >= SETATTR_AFTER:
            file.expects_setattr = True
        atime = DELIVERY_ATIME if file.expects_setattr else 0
        found = await helper.lower_size(ino, path, thread, device, size, atime)
        if found is None:
            log.warning(
                "the helper process cannot reach inode %x to check its size in the kernel: mount as"
                " root, in the PID namespace of the programs or above it",
                ino,
            )
            return False
        if size < found or size < known < MAX_SIZE:
            file.has_shrunk = True
        file.bound = max(found, file.recent)
        if found <= size:
            file.expects_setattr = False
        return True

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
