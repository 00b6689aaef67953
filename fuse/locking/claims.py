"""Locks that a mount takes on behalf of a database library whose own locks it does not receive.

A *claim* is a set of ordinary locks, so leases, failovers, lost sessions and older releases need no
special case. It ends at the latest with the kernel's last handle of one file, its *anchor*.
`writer_guard`, `journal_guard` and `reader_guard` take the claims, and `directory_locks` takes one
for each directory that a program has locked.
"""

import errno
from collections.abc import Awaitable, Callable
from math import inf
from typing import NamedTuple

import trio

from dfs.base.ids import NO_SESSION
from dfs.client.data.filelocks import LockSpec
from dfs.client.data.handles import FileHandle
from dfs.client.filesystem import FileSystem
from dfs.client.session.commit.stranded import HeldLock
from dfs.errors import FsError
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.locking.barrier import TIMEOUT, kernel_path
from dfs.fuse.locking.memory_files import SQLITE_LOCK_BYTES, DatabaseLibrary
from dfs.fuse.locking.refusals import OPEN_ELSEWHERE, RefusalLog
from dfs.fuse.locking.shared_memory import OPEN_ATTEMPTS, RETRY_DELAY
from dfs.rpc.flow.slow_requests import slow_requests_of
from dfs.volume.grants.locks import END, EXCLUSIVE, SHARED, LockTarget, RangeLock


class ClaimedRange(NamedTuple):
    """One lock of a claim. The handoff log of `--survive` stores these fields."""

    ino: int
    start: int
    end: int
    kind: int


class DatabaseClaim:
    """The locks for one database. Each has a handle of its own, which is also its owner."""

    def __init__(self, fs: FileSystem) -> None:
        self._fs = fs
        self._handles: list[int] = []
        self.ranges: list[ClaimedRange] = []

    async def lock(self, ino: int, start: int, end: int, *, shared: bool) -> int:
        """Add a lock and return its handle. Raises EAGAIN on a conflict."""
        handle = await self._fs.open(ino, writable=not shared)
        self._handles.append(handle)
        spec = LockSpec(handle, start=start, end=end)
        await self._fs.lock(handle, spec, shared=shared, wait=False)
        self.ranges.append(ClaimedRange(ino, start, end, SHARED if shared else EXCLUSIVE))
        return handle

    async def lock_directory(self, ino: int, *, shared: bool) -> None:
        """Add a `flock` on a directory, and wait for it."""
        handle = self._add_handle(ino)
        await self._fs.lock(handle, LockSpec(handle, flock=True), shared=shared)

    async def share_directory(self) -> None:
        """Make the lock of `lock_directory` a shared one, without a gap."""
        (handle,) = self._handles
        await self._fs.lock(handle, LockSpec(handle, flock=True), shared=True)

    def adopt(self, held: ClaimedRange) -> HeldLock:
        """Add a lock of the mount's previous process, which the caller gives to the session."""
        self.ranges.append(held)
        return self._adopt(held, flock=False)

    def adopt_directory(self, ino: int, *, shared: bool) -> HeldLock:
        """`adopt` a lock from `lock_directory`."""
        return self._adopt(ClaimedRange(ino, 0, END, SHARED if shared else EXCLUSIVE), flock=True)

    def _adopt(self, held: ClaimedRange, *, flock: bool) -> HeldLock:
        handle = self._add_handle(held.ino)
        self._fs.handles.file(handle).locks = frozenset({(flock, handle)})
        lock = RangeLock(held.start, held.end, held.kind, (NO_SESSION, handle))
        return LockTarget(held.ino, flock), lock

    def _add_handle(self, ino: int) -> int:
        fs = self._fs
        handle = fs.handles.add(FileHandle(fs.files.open(ino), readable=True, writable=False))
        self._handles.append(handle)
        return handle

    def is_valid(self) -> bool:
        """Whether the locks are still held; `--after-conflict reopen` continues without them."""
        try:
            for handle in self._handles:
                self._fs.open_file(handle)
        except FsError:
            return False
        return True

    async def release(self) -> None:
        """End the locks, after the mount's writes are committed."""
        with trio.CancelScope(shield=True):
            for handle in self._handles:
                await self._fs.release(handle)


TakeLocks = Callable[[DatabaseClaim], Awaitable[None]]


class DatabaseClaims:
    """The claims of one mount."""

    def __init__(self, fs: FileSystem, cache: KernelCache) -> None:
        self._fs = fs
        self._cache = cache
        self._held: dict[int, DatabaseClaim] = {}  # by anchor
        self._taking = trio.Lock()  # Two attempts of this mount would refuse each other.
        self._refusals = RefusalLog(fs.session.cluster.clock)
        self.listeners: list[Callable[[], None]] = []  # called when a claim begins or ends

    def held(self) -> list[tuple[int, list[ClaimedRange]]]:
        """The anchor and the locks of each claim."""
        return [(anchor, claim.ranges) for anchor, claim in self._held.items() if claim.is_valid()]

    def adopt(self, anchor: int, ranges: list[ClaimedRange]) -> list[HeldLock]:
        """Take over a claim of the mount's previous process; see `DatabaseClaim.adopt`."""
        claim = self._held[anchor] = DatabaseClaim(self._fs)
        return [claim.adopt(held) for held in ranges]

    def _notify(self) -> None:
        for listener in self.listeners:
            listener()

    def holds(self, anchor: int) -> bool:
        """Whether the mount has this claim."""
        return anchor in self._held and self._held[anchor].is_valid()

    async def find_open(self, parent: int, name: bytes) -> int | None:
        """The inode of a file, if a program on this mount has it open."""
        attr = await self._fs.find(parent, name)
        if attr is None or not attr.is_file or not self.is_open(attr.ino):
            return None
        return attr.ino

    def has_changed_elsewhere(self, ino: int) -> bool:
        """Whether a program may have seen a size of this file that another client has changed."""
        return self._cache.sizes.may_be_stale(ino)

    def has_other_writers(self, ino: int) -> bool:
        """Whether another client has changed a file at any time since the kernel got its inode.

        This holds only with pyfuse3, where no `LockBarrier` forgets those changes.
        """
        return ino in self._cache.sizes.behind

    def is_open(self, ino: int) -> bool:
        """Whether the kernel has a handle of a file."""
        return ino in self._cache.open_inodes.all()

    async def take(self, anchor: int, take_locks: TakeLocks) -> bool:
        """Make sure of a claim; return False if `take_locks` keeps raising EAGAIN.

        The attempts are repeated because the previous holder's `close` does not wait for its mount.
        """
        if self.holds(anchor):
            return True
        for _ in range(OPEN_ATTEMPTS):
            try:
                async with self._taking:
                    if not self.holds(anchor):
                        await self._attempt(anchor, take_locks)
            except FsError as e:
                if e.errno != errno.EAGAIN:
                    raise
            else:
                return True
            await trio.sleep(RETRY_DELAY)
        return False

    async def take_sqlite(self, database: int) -> bool:
        """`take` the claim of a writer, which conflicts with each of SQLite's own locks."""

        async def take_locks(claim: DatabaseClaim) -> None:
            await claim.lock(database, *SQLITE_LOCK_BYTES, shared=False)
            await self.refresh(database)

        return await self.take(database, take_locks)

    async def _attempt(self, anchor: int, take_locks: TakeLocks) -> None:
        if lost := self._held.pop(anchor, None):
            await lost.release()
        claim = DatabaseClaim(self._fs)
        try:
            await take_locks(claim)
        except BaseException:
            await claim.release()
            raise
        self._held[anchor] = claim
        self._notify()
        await self.released(anchor)  # Its last handle may have been closed meanwhile.

    async def released(self, ino: int) -> None:
        """Note that the kernel has released a handle, and end a claim with the last one."""
        if ino in self._held and not self.is_open(ino):
            await self.end(ino)

    async def end(self, anchor: int) -> None:
        """End a claim, if the mount has it."""
        if claim := self._held.pop(anchor, None):
            self._notify()
            await claim.release()

    async def refresh(self, ino: int) -> None:
        """Show the previous holder's changes to a file that was opened before the claim.

        `LockBarrier` would deadlock here. It waits for the invalidation of names, which waits for
        the directory that the kernel has locked for the caller's request.
        """
        await self.drop_old_pages(ino)
        if self.has_changed_elsewhere(ino) and self.is_open(ino):
            await self._cache.grown.deliver(ino, (await self._fs.getattr(ino)).size)

    async def drop_old_pages(self, ino: int) -> None:
        """Make the kernel drop the pages and attributes that are older than the view."""
        invalidator = self._cache.invalidator
        if invalidator.is_current(ino):
            return
        with slow_requests_of(self._fs.session.cluster.rpc).move_on_after(TIMEOUT):
            if await invalidator.write_back(ino, inf):
                return
        raise FsError(f"the kernel did not drop its pages within {TIMEOUT:g} s", errno.EIO)

    def refusal(
        self, anchor: int, library: DatabaseLibrary, cause: str = OPEN_ELSEWHERE
    ) -> FsError:
        """Log why the library may not open a database, and return the error for it."""
        self._refusals.warn(anchor, kernel_path(self._cache.inodes, anchor), library.need, cause)
        return FsError(cause, library.refusal)
