"""Keeps a file's cached pages while only this mount writes to it.

With AUTO_INVAL_DATA, each cached read first checks that the file's attributes are still valid. That
keeps a stopped, partitioned or fenced mount from serving old pages, so it is the default. But
the kernel then also drops all pages of a file when a reply has a new mtime, even if its own write
has caused that.

After such a write, the mount therefore *voids* each reply with the file's attributes: it
invalidates them first. The kernel passes an overtaken reply to a caller of `stat`, but does not
apply it to the inode. The pages stay, and each read costs a GETATTR instead of a READ.

Only the reply to a SETATTR changes the kernel's mtime without dropping pages. When reads continue
without writes, a helper process therefore sets the file's atime to `DELIVERY_ATIME`. The mount
changes nothing for that request, and its reply *delivers* the attributes. Reads are then free.

**Invariant: a reply is voided only if the kernel has the file's size and permissions, and no page
that is out of date.** In any doubt, the kernel applies the reply and drops the pages.
Truncation, `link`, `SEEK_HOLE`, and renaming or dating a file that may be mapped also drop them.
So do a takeover by `--survive`, and `KernelCache.suspect_written_files`.

None of this is needed if the kernel ignores a new mtime. It does so with the writeback cache, and
with `dfs.fuse.cache.pages.trusted_pages`, which then receives the doubts.
"""

import errno
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum, auto

import trio

from dfs.client.filesystem import Attr, FileSystem
from dfs.errors import DfsError
from dfs.fuse.binding import EntryAttributes, FUSEError
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.outdated import OutdatedInodes, Permissions
from dfs.fuse.cache.pages.trusted_pages import TrustedPages
from dfs.fuse.forms import SetattrSelection
from dfs.fuse.processes.prober import StatProber

log = logging.getLogger(__name__)

# In nanoseconds: a moment in 1970. Unlike the helper's PID, it also identifies the request to the
# next process of a `--survive` mount.
DELIVERY_ATIME = 6_579_827_190_460_331
DELIVER_AFTER = 16  # requests, which together cost more than a delivery
GIVE_UP_AFTER = 32  # requests for a file that is not open, and so gets no delivery
TINY = 32 << 10  # bytes; reading such a file again is cheaper than a few GETATTRs
SMALL = 128 << 10  # bytes; one READ refills such a file, so its pages are kept only for a writer
MAX_CLOSED = 1000  # files whose pages are kept although they have no writer
HELPER_IDLE = 60.0  # seconds after which an unused helper ends


def is_delivery(attr: EntryAttributes, fields: SetattrSelection) -> bool:
    """Return whether a SETATTR comes from the helper of `KeptPages`."""
    return bool(
        fields.update_atime and not fields.update_mtime and attr.st_atime_ns == DELIVERY_ATIME
    )


class KernelCopy(Enum):
    """What the kernel has of a file."""

    CURRENT = auto()  # It may apply the next reply.
    OLD_TIMES = auto()  # It lacks only the times of its own writes, so replies are voided.
    DOUBTFUL = auto()  # It may lack more. Only a delivery, after dropping the pages, ends this.


@dataclass(slots=True)
class _WrittenFile:
    state: KernelCopy
    size: int  # the kernel's, once the running write has returned
    permissions: Permissions | None  # the kernel's, or None if they are unknown
    growth: int = 0  # the part of `size` that the running write may not have added yet
    writers: set[int] = field(default_factory=set)  # handles
    # The requests that a delivery would have made cheaper: GETATTRs since the last write, or
    # writes since the last doubt.
    requests: int = 0
    writes: int = 0
    doubts: int = 0


@dataclass(slots=True)
class _Delivery:
    ino: int
    doubts: int  # the file's count at the start
    writes: int | None = None  # the file's count at the reply to the SETATTR, if there was one


class KeptPages:
    """The files that this mount writes to; use it only from the event loop."""

    def __init__(
        self,
        fs: FileSystem,
        invalidator: Invalidator,
        outdated: OutdatedInodes,
        trusted: TrustedPages | None = None,
    ) -> None:
        """`outdated` knows the permissions that the kernel has, and the paths of inodes."""
        self._fs = fs
        self._invalidator = invalidator
        self._outdated = outdated
        self._trusted = trusted
        self.files: dict[int, _WrittenFile] = {}  # by inode
        self._closed: dict[int, None] = {}  # those without a writer, oldest first
        self._due: dict[int, int] = {}  # inode to deliver -> a thread that uses it, or 0
        self._became_due = trio.Event()
        self._delivery: _Delivery | None = None

    def opened(self, handle: int, ino: int, size: int | None) -> None:
        """Register a writable handle. `size` is the kernel's, or None if it may be out of date."""
        if self._fs.kernel_times or self._trusted is not None:  # A new mtime drops no pages.
            return
        if ino not in self.files:
            permissions = self._outdated.known_permissions(ino)
            self.files[ino] = _WrittenFile(KernelCopy.CURRENT, size or 0, permissions)
        self.files[ino].writers.add(handle)
        self._closed.pop(ino, None)
        if size is None:
            self.doubt(ino)
            self.files[ino].requests = DELIVER_AFTER  # The first write asks for the delivery.

    def released(self, handle: int, ino: int) -> None:
        """Unregister a handle of any kind."""
        file = self.files.get(ino)
        if file is None or handle not in file.writers:
            return
        file.writers.remove(handle)
        if file.writers:
            return
        if file.state is not KernelCopy.OLD_TIMES or file.size <= SMALL:
            del self.files[ino]
            return
        self._closed[ino] = None
        if len(self._closed) > MAX_CLOSED:
            self.forget(next(iter(self._closed)))

    def forget(self, ino: int) -> None:
        """Drop the state of a file, so that the kernel applies all further replies."""
        self.files.pop(ino, None)
        self._closed.pop(ino, None)

    def doubt(self, ino: int) -> None:
        """Note that a file may have changed in a way that the kernel has not seen."""
        if self._trusted is not None:
            self._trusted.doubt(ino)
        if (file := self.files.get(ino)) is None:
            return
        file.state = KernelCopy.DOUBTFUL
        file.requests = 0
        file.doubts += 1
        if not file.writers:
            self.forget(ino)

    @contextmanager
    def doubt_on_failure(self, ino: int) -> Iterator[None]:
        """Surround a change of content that can take effect although it fails."""
        try:
            yield
        except BaseException:
            self.doubt(ino)
            raise

    def before_write(self, ino: int, end: int, *, direct: bool = False) -> None:
        """Note a change up to `end` that the kernel also makes to its own pages and size.

        The caller must call `doubt` if the change fails. A program that writes with `direct` I/O
        has no use for pages, so its reads are spared the GETATTRs.
        """
        if (file := self.files.get(ino)) is None:
            return
        file.growth = max(0, end - file.size)
        file.size += file.growth
        file.writes += 1
        if file.state is not KernelCopy.DOUBTFUL:
            keeps_pages = not direct and file.size > TINY
            file.state = KernelCopy.OLD_TIMES if keeps_pages else KernelCopy.CURRENT
            file.requests = 0
        elif not direct and self._fs.session.rights(ino).writable:
            self._count_request(ino, file, thread=0)

    def applied(self, attr: Attr) -> None:
        """Note the reply to a program's SETATTR, which the kernel always applies."""
        if (file := self.files.get(attr.ino)) is not None:
            file.size = attr.size
            file.permissions = attr.mode, attr.uid, attr.gid

    def emptied(self, ino: int) -> None:
        """Note an OPEN with O_TRUNC, after which the kernel sets its size to 0."""
        if (file := self.files.get(ino)) is not None:
            file.size = 0

    def before_reply(self, attr: Attr) -> None:
        """Void the reply with these attributes of one of the `files`, if that is safe and helps."""
        file = self.files[attr.ino]
        self._compare(file, attr)
        if file.state is KernelCopy.OLD_TIMES:
            self._invalidator.expire_attributes(attr.ino)

    def _compare(self, file: _WrittenFile, attr: Attr) -> None:
        """Notice changes that pass the kernel by, such as the new mode that comes with an ACL."""
        has_size = file.size - file.growth <= attr.size <= file.size
        if attr.size == file.size:
            file.growth = 0
        same = has_size and (attr.mode, attr.uid, attr.gid) == file.permissions
        if not same and file.state is not KernelCopy.DOUBTFUL:
            self.doubt(attr.ino)

    # ------------------------------------------------------------------ deliveries

    def asked(self, ino: int, thread: int) -> None:
        """Count a thread's GETATTR for one of the `files`."""
        file = self.files[ino]
        if file.state is KernelCopy.OLD_TIMES:
            self._count_request(ino, file, thread)

    def _count_request(self, ino: int, file: _WrittenFile, thread: int) -> None:
        file.requests += 1
        if file.requests < DELIVER_AFTER:
            return
        if self._fs.files.is_open(ino):
            self._due.setdefault(ino, thread)
            self._became_due.set()
        elif file.requests >= GIVE_UP_AFTER:
            self.forget(ino)

    def admit_delivery(self, attr: Attr) -> None:
        """Accept the helper's SETATTR, whose reply must follow without an await, or raise EAGAIN.

        After a new doubt, the reply would give the new mtime to pages that may be out of date.
        """
        delivery = self._delivery
        file = self.files.get(attr.ino)
        if file is None or delivery is None or delivery.ino != attr.ino:
            raise FUSEError(errno.EAGAIN)
        self._compare(file, attr)
        if file.doubts != delivery.doubts:
            raise FUSEError(errno.EAGAIN)
        self.applied(attr)
        delivery.writes = file.writes

    async def run(self, helper: StatProber, device: str) -> None:
        """Deliver attributes until cancelled. `device` is the mount's, as MAJOR:MINOR."""
        try:
            while True:
                with trio.move_on_after(HELPER_IDLE):
                    await self._became_due.wait()
                if not self._due:
                    helper.close()
                    await self._became_due.wait()
                while self._due:
                    ino, thread = next(iter(self._due.items()))
                    try:
                        await self._deliver(ino, thread, helper, device)
                    except DfsError as e:
                        log.info("the kernel did not get the times of inode %x: %s", ino, e)
                    del self._due[ino]
                self._became_due = trio.Event()
        finally:
            helper.close()

    async def _deliver(self, ino: int, thread: int, helper: StatProber, device: str) -> None:
        file = self.files.get(ino)
        if file is None or file.requests < DELIVER_AFTER:
            return
        file.requests = 0
        delivery = _Delivery(ino, file.doubts)
        await helper.wait_started()
        path = await self._outdated.path_of(ino)
        if file.state is KernelCopy.DOUBTFUL and not await self._invalidator.wait_inode(ino):
            return
        # The helper keeps the mount busy, so it runs only while an open file does that too.
        if self.files.get(ino) is not file or not self._fs.files.is_open(ino):
            return
        self._delivery = delivery
        try:
            await helper.set_atime(ino, path, thread, device, DELIVERY_ATIME)
        finally:
            self._delivery = None
        # The state changes only now, because the helper's thread applies the reply when it wakes.
        # Another thread could apply a later reply before that, and would drop the pages.
        if self.files.get(ino) is file and file.doubts == delivery.doubts:
            self._finish(file, delivery)

    def _finish(self, file: _WrittenFile, delivery: _Delivery) -> None:
        if delivery.writes is not None:
            written_since = file.writes != delivery.writes
            file.state = KernelCopy.OLD_TIMES if written_since else KernelCopy.CURRENT
        elif file.state is KernelCopy.OLD_TIMES:
            # The helper cannot reach the file. Reading it again is cheaper than asking for ever.
            file.state = KernelCopy.CURRENT
        else:  # Each further attempt would drop the pages.
            self.forget(delivery.ino)
