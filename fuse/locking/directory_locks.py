"""Makes a `flock` on a directory keep out the holders on other mounts.

The kernel grants that lock by itself, so the mount can neither delay nor refuse the call. Instead:

    A holder's requests are served only while its mount has a claim on the directory.

`directory_holders` finds the locks. The claim is a `flock` of the same mode in the cluster. Like
any lock, it begins with a current view, and ends after the mount's writes are committed. A request
waits for it, because the program may have meant to wait. After `PATIENCE`, the holder's requests
fail, because the program may have meant not to.
"""

import errno
import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf

import trio

from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import FileSystem
from dfs.client.session.commit.stranded import HeldLock
from dfs.errors import FsError
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.callers import FuseCaller
from dfs.fuse.killed_callers import is_killed
from dfs.fuse.locking.barrier import kernel_path
from dfs.fuse.locking.claims import DatabaseClaim, DatabaseClaims
from dfs.fuse.locking.descriptors import DescriptorReader, FlockMode
from dfs.fuse.locking.directory_holders import DirectoryHolders, OpenDirectory
from dfs.fuse.locking.mapped_writes import MappedWrites
from dfs.fuse.locking.refusals import RefusalLog

log = logging.getLogger(__name__)

PATIENCE = 25.0  # seconds, which outlast the locks of a dead mount
FIRST_POLL, LAST_POLL = 0.002, 0.1  # seconds between polls, which double after a new process
KILL_CHECK = 0.25  # seconds between checks whether a waiting caller was killed
RETRY_DELAY = 1.0  # seconds after a claim has failed
NEED = "a program has locked this directory"
LOCKED_ELSEWHERE = "another mount has locked it first. `dfs locks` shows the host"
READ_TOO_EARLY = "it may have read a file while another mount had the lock. Repeat the operation"


@dataclass(slots=True)
class _DirectoryClaim:
    """What this mount's holders need for one directory, and what the mount has."""

    holders: set[OpenDirectory] = field(default_factory=set)
    wanted: FlockMode = FlockMode.NONE
    held: FlockMode = FlockMode.NONE
    locks: DatabaseClaim | None = None
    last_change: int = 0  # by another client, when the claim was granted
    asked_at: float = inf  # while an attempt is running
    deadline: float = inf  # of the requests that wait
    error: FsError | None = None  # of the last attempt
    is_used: bool = True  # It has admitted a request since its grant.
    follows: _DirectoryClaim | None = None  # for which a holder waits; that one is taken first
    attempt: trio.CancelScope = field(default_factory=trio.CancelScope)
    decided: trio.Event = field(default_factory=trio.Event)

    def wake(self) -> None:
        self.decided.set()
        self.decided = trio.Event()


class DirectoryLocks:
    """The claims for the directory locks of one mount. A refusal raises `FsError`."""

    def __init__(self, fs: FileSystem, cache: KernelCache, mapped: MappedWrites) -> None:
        self._fs = fs
        self._cache = cache
        self._mapped = mapped
        self._sizes = cache.sizes
        self._refresh = DatabaseClaims(fs, cache).refresh
        self._refusals = RefusalLog(fs.session.cluster.clock)
        self._holders = DirectoryHolders(
            cache.inodes.root, lambda: cache.sizes.last_change, self._mode_changed
        )
        self.watched = self._holders.by_handle  # While it is empty, no request needs a check.
        self.listed = self._holders.listed
        self.released = self._holders.released
        self.listeners: list[Callable[[], None]] = []  # called when `held` changes
        self.waiting = 0  # requests
        self._claims: dict[int, _DirectoryClaim] = {}  # by inode
        self._nursery: trio.Nursery | None = None
        self._interval = FIRST_POLL
        self._pause = trio.CancelScope()

    def opened(self, handle: int, ino: int, thread: int) -> None:
        """Note an OPENDIR."""
        if self._nursery is None or ino >= HISTORY_INO or self._fs.session.locks.is_local:
            return
        if self._holders.opened(handle, ino, thread):
            self._interval = FIRST_POLL
        if self._claims:
            self._notify()  # The handle may belong to a holder.
        if self._pause.deadline > (poll_at := trio.current_time() + self._interval):
            self._pause.deadline = poll_at

    async def run(self, device: str) -> None:
        """Follow the locks on the mount with this device number, until cancelled."""
        self._holders.reader = DescriptorReader(device)
        async with trio.open_nursery() as self._nursery:
            for ino, claim in self._claims.items():
                self._nursery.start_soon(self._follow, ino, claim)
            while True:
                with trio.move_on_after(self._interval if self.watched else inf) as self._pause:
                    await trio.sleep_forever()
                self._interval = min(2 * self._interval, LAST_POLL)
                self._holders.poll()

    # ------------------------------------------------------------------ requests

    def admits_nowait(self, thread: int, ino: int) -> bool:
        """Return whether a request on an open file needs neither `admit` nor its variants."""
        locked = self._locks_of(thread)
        for each in locked:
            if not self._is_claimed(each) or self._is_behind(each, ino):
                return False
        self._use(locked)
        return True

    def _locks_of(self, thread: int, ino: int = 0) -> list[OpenDirectory]:
        if not (self._claims or self._fs.session.has_peers):
            return []  # A poll finds the lock before another mount can have started.
        return self._holders.locks_of(thread, ino)

    async def admit(self, ctx: FuseCaller | None) -> None:
        """Return when the mount has the claims for all locks of the caller."""
        if self.watched and ctx is not None and (locked := self._locks_of(ctx.pid)):
            await self._await_claims(locked, ctx.pid)

    async def admit_attributes(self, ctx: FuseCaller | None, ino: int) -> None:
        """`admit` a GETATTR, after which the kernel may serve an open file from its cache."""
        if self.watched and ctx is not None and (locked := self._locks_of(ctx.pid, ino)):
            await self._await_claims(locked, ctx.pid)
            # A claim keeps its directory open like a file.
            is_open_file = self._fs.files.is_open(ino) and ino not in self._claims
            for directory in locked:
                if is_open_file and self._is_behind(directory, ino):
                    await self._refresh(ino)
                    directory.refreshed.add(ino)

    def file_opened(self, thread: int, ino: int) -> None:
        """Note an OPEN, which has brought the kernel's pages up to date."""
        if self._claims and ino in self._sizes:
            for directory in self._holders.locks_of(thread):
                directory.refreshed.add(ino)

    async def admit_write(self, thread: int, ino: int, *, may_have_read: bool) -> None:
        """`admit` a WRITE, and refuse it once if it could undo the previous holder's changes.

        The kernel serves reads from its cache without a request, and so before the claim.
        """
        locked = self._locks_of(thread)
        await self._await_claims(locked, thread)
        for directory in locked:
            if self._is_behind(directory, ino):
                directory.refreshed.add(ino)
                claim = self._claims.get(directory.ino)
                change = self._sizes.change_of(ino)
                if may_have_read and claim and directory.last_change < change <= claim.last_change:
                    raise self._refusal(directory.ino, READ_TOO_EARLY)

    def _is_behind(self, directory: OpenDirectory, ino: int) -> bool:
        return ino in self._sizes and ino not in directory.refreshed

    def _is_claimed(self, directory: OpenDirectory) -> bool:
        if not directory.mode:
            return True
        claim = self._claims[directory.ino]
        return claim.held >= directory.mode and claim.locks is not None and claim.locks.is_valid()

    async def _await_claims(self, locked: list[OpenDirectory], thread: int) -> None:
        while pending := [each for each in locked if not self._is_claimed(each)]:
            first = min(pending, key=lambda each: self._claims[each.ino].asked_at)
            self._give_way(locked, self._claims[first.ino])
            await self._wait(first.ino, thread)
        self._use(locked)

    def _claims_of(self, locked: list[OpenDirectory]) -> list[_DirectoryClaim]:
        return [self._claims[each.ino] for each in locked if each.mode]

    def _use(self, locked: list[OpenDirectory]) -> None:
        for claim in self._claims_of(locked):
            claim.is_used = True

    def _give_way(self, locked: list[OpenDirectory], awaited: _DirectoryClaim) -> None:
        """Return the unused claims of a holder who has been waiting for another one.

        The order of its `flock` calls is unknown, so keeping them could cause a deadlock.
        """
        if trio.current_time() < awaited.asked_at + KILL_CHECK:
            return
        for claim in self._claims_of(locked):
            if claim.held and not claim.is_used:
                claim.held = FlockMode.NONE
                claim.follows = awaited
                claim.deadline = awaited.deadline
                claim.attempt.cancel()

    async def _wait(self, ino: int, thread: int) -> None:
        claim = self._claims[ino]
        if claim.held:
            raise FsError("the lock on a directory was lost: open the directory again", errno.EIO)
        if claim.error is not None:
            raise FsError(str(claim.error), claim.error.errno)
        if trio.current_time() >= claim.deadline:
            raise self._refusal(ino, LOCKED_ELSEWHERE)
        self.waiting += 1
        try:
            with trio.move_on_after(KILL_CHECK):
                await claim.decided.wait()
                return
        finally:
            self.waiting -= 1
        if self._fs.session.in_outage:  # That wait has its own limit, or none on a hard mount.
            claim.deadline = trio.current_time() + PATIENCE
        if is_killed(thread):  # The kernel keeps it until the reply.
            raise FsError("the caller was killed", errno.EINTR)

    def _refusal(self, ino: int, cause: str) -> FsError:
        self._refusals.warn(ino, kernel_path(self._cache.inodes, ino) or b"/", NEED, cause)
        return FsError(cause, errno.ENOLCK)

    # ------------------------------------------------------------------ claims

    def _mode_changed(self, directory: OpenDirectory) -> None:
        claim = self._claims.get(directory.ino)
        if claim is None:
            claim = self._claims[directory.ino] = _DirectoryClaim()
            if self._nursery is not None:
                self._nursery.start_soon(self._follow, directory.ino, claim)
        if directory.mode:
            claim.holders.add(directory)
        else:
            claim.holders.discard(directory)
        wanted = max((each.mode for each in claim.holders), default=FlockMode.NONE)
        if wanted != claim.wanted:
            claim.wanted = wanted
            # A reader may be at work under the claim of the writer before it, which so must stay.
            claim.held = wanted if wanted < claim.held else FlockMode.NONE
            claim.deadline = trio.current_time() + PATIENCE
            claim.error = None
            claim.attempt.cancel()
        claim.wake()
        self._notify()

    async def _follow(self, ino: int, claim: _DirectoryClaim) -> None:
        """Keep the claim that the holders need, until there are none."""
        while claim.wanted or claim.locks is not None:
            if claim.locks is not None and not claim.held:
                await self._collect_pages(ino)
                await claim.locks.release()
                claim.locks = None
                continue
            with trio.CancelScope() as claim.attempt:
                try:
                    if not claim.held:
                        await self._take(ino, claim)
                    elif claim.held == FlockMode.SHARED and claim.locks is not None:
                        await self._collect_pages(ino)
                        await claim.locks.share_directory()
                    await trio.sleep_forever()
                except FsError as e:
                    log.warning("cannot claim the locked directory %x: %s", ino, e)
                    claim.error = e
                    claim.wake()
                    await trio.sleep(RETRY_DELAY)
                    claim.error = None
        del self._claims[ino]

    async def _collect_pages(self, ino: int) -> None:
        for _, lock in self._fs.session.locks.locks_on(ino):
            await self._mapped.before_unlock(ino, lock.owner[1])

    async def _take(self, ino: int, claim: _DirectoryClaim) -> None:
        first = claim.follows
        claim.follows = None
        while first is not None and first.wanted and not first.held:
            await first.decided.wait()
        claim.locks = DatabaseClaim(self._fs)
        claim.asked_at = trio.current_time()
        try:
            await claim.locks.lock_directory(ino, shared=claim.wanted == FlockMode.SHARED)
        finally:
            claim.asked_at = inf
        if claim.attempt.cancel_called:
            return
        claim.is_used = False
        for changed in filter(self._sizes.__contains__, self._cache.open_inodes.all()):
            self._cache.invalidator.expire_attributes(changed)  # Its next read sends GETATTR.
        claim.last_change = self._sizes.last_change
        claim.held = claim.wanted
        self._notify()
        claim.wake()

    # ------------------------------------------------------------------ takeover with --survive

    def _notify(self) -> None:
        for listener in self.listeners:
            listener()

    def held(self) -> list[tuple[int, int, int]]:
        """The handles of the holders that have their claims, each with its process and mode."""
        return [
            (handle, each.holder, int(each.mode))
            for claim in self._claims.values()
            for each in claim.holders
            if self._is_claimed(each)
            for handle in each.handles
        ]

    def adopt(
        self, handles: Iterable[tuple[int, int]], held: Iterable[tuple[int, int, int]]
    ) -> list[HeldLock]:
        """Take over the (handle, inode) pairs of the previous process, and what it has `held`.

        Returns the locks, which the caller gives to the session.
        """
        holders = {handle: (process, FlockMode(mode)) for handle, process, mode in held}
        for handle, ino in handles:
            self._holders.inherit(handle, ino, *holders.get(handle, (0, FlockMode.NONE)))
        locks = []
        for ino, claim in self._claims.items():
            claim.locks = DatabaseClaim(self._fs)
            claim.held = claim.wanted
            locks.append(claim.locks.adopt_directory(ino, shared=claim.held == FlockMode.SHARED))
        return locks
