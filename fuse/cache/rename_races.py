"""Keeping the kernel from taking a rename by another client for its own.

For rename(2) the kernel looks up the old name and then the new one. If both lead to one inode, it
returns 0 and sends no RENAME, as POSIX requires for two hard links. Another client can make the
same rename between the two lookups, and both programs would then have won.

A LOOKUP does not say which system call it serves. But every path walk outside a lease sends GETATTR
for the directory first, and the kernel sends none between the two lookups of a rename. A lookup is
therefore *suspect* if it finds an inode that has left a name which the calling thread may still
hold: the name of the thread's previous lookup, or one that the kernel had cached under a lease.

A suspect lookup gets ESTALE, so that the kernel starts the call again. It does so only once. If the
call may already be a retry, a lookup that is certainly the second of a rename gets ENOENT instead.
The kernel then sends RENAME, which the leader decides. The kernel never retries the lookup of a
name that a call such as mkdir(2) is about to make, so that lookup gets its ordinary answer.

A *place* is (directory, name). The *rival* of a suspect lookup is the other place at which the
thread may hold the same inode.
"""

import errno
from math import inf
from typing import NamedTuple

from dfs.base.clock import current_clock
from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import Attr, FileSystem
from dfs.errors import FsError
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.inodes import InodeTable, Name
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.pages.stale_sizes import StaleSizes
from dfs.fuse.cache.permission_checks import is_making_name
from dfs.fuse.cache.validity import CacheValidity
from dfs.volume.items import entry_key

MAX_THREADS = 4096  # whose last requests are remembered; forgetting one can cost an ESTALE
EXCHANGE_LOOKS = 8  # at each of two names that another client keeps exchanging
UNCACHED = 10.0  # seconds after an ESTALE in which the kernel may not cache the directory


class _Found(NamedTuple):
    """The answer to a lookup."""

    place: Name
    ino: int  # 0 if the name is absent
    time: float


class _Walk:
    """What one thread has asked since its last GETATTR."""

    __slots__ = ("checked_at", "last", "previous", "refused")

    def __init__(self, checked_at: float) -> None:
        self.checked_at = checked_at  # time of the GETATTR; -inf if unknown or after a second name
        self.last: _Found | None = None
        self.previous: _Found | None = None  # the lookup of another name before `last`
        self.refused = 0  # the inode of `last` if that lookup got the first ESTALE, or else 0

    def advance(self, found: _Found) -> None:
        """Record a lookup. The kernel repeats one if the answer differs from its cached name."""
        if self.last is not None and self.last.place != found.place:
            self.previous = self.last
            self.checked_at = -inf
            self.refused = 0
        self.last = found


class RenameRaces:
    """The last requests of each thread; use it only from the event loop."""

    def __init__(
        self,
        fs: FileSystem,
        inodes: InodeTable,
        sizes: StaleSizes,
        validity: CacheValidity,
        invalidator: Invalidator,
    ) -> None:
        self._fs = fs
        self._inodes = inodes
        self._sizes = sizes
        self._validity = validity
        self._invalidator = invalidator
        self._walks: dict[int, _Walk] = {}  # by thread, oldest first
        self._uncached: dict[int, float] = {}  # directory -> since when
        self._refused: dict[int, tuple[int, ...]] = {}  # thread -> directories, until its GETATTR
        self._now = current_clock()

    def are_possible(self, directory: int) -> bool:
        """Return whether another client can have renamed into a directory during a system call."""
        session = self._fs.session
        if session.exclusive or self._fs.read_only or directory >= HISTORY_INO:
            return False
        return not session.rights(directory).current

    def begin_walk(self, thread: int) -> None:
        """Note a GETATTR, which the kernel never sends between the two lookups of a rename."""
        self._remember(thread, _Walk(self._now()))
        self._refused.pop(thread, None)

    def end_walk(self, thread: int) -> None:
        """Note that a thread's rename has reached the mount."""
        self._walks.pop(thread, None)

    def _remember(self, thread: int, walk: _Walk) -> _Walk:
        self._walks.pop(thread, None)
        if len(self._walks) >= MAX_THREADS:
            del self._walks[next(iter(self._walks))]
        self._walks[thread] = walk
        return walk

    def rival_name(self, thread: int, place: Name, attr: Attr | None) -> Name | None:
        """Record a lookup. Return another name of its inode that the thread may hold, if any."""
        walk = self._walks.get(thread) or self._remember(thread, _Walk(-inf))
        walk.advance(_Found(place, attr.ino if attr else 0, self._now()))
        if attr is None:
            return None
        if walk.previous is not None and walk.previous.ino == attr.ino:
            return walk.previous.place
        known = self._inodes.name_of(attr.ino)
        if known is None or known == place or not known[1]:
            return None
        # A name that the thread has taken from the cache since its GETATTR is still protected,
        # unless a lease has ended in the meantime.
        return known if self._validity.may_have_outdated_names(since=walk.checked_at) else None

    async def settle(self, thread: int, place: Name, attr: Attr, rival: Name) -> Attr | None:
        """Return the answer to a lookup that has a `rival_name`, or raise ESTALE or ENOENT.

        None means that the lookup is valid. This may wait, so the caller must then repeat it.
        """
        # If both names are hard links of the file, the kernel is right to send no RENAME.
        if attr.nlink > 1 and not attr.is_dir:
            linked = await self._find(rival)
            if linked is not None and linked.ino == attr.ino:
                return None
        if (walk := self._walks.get(thread)) is None or is_making_name(thread):
            return None
        directory = place[0]
        if walk.refused == attr.ino and self._is_checked(directory, since=inf):
            # The kernel was only revalidating a cached name. It has dropped that name instead of
            # failing the call, and asks again. A retry of the call would have sent GETATTR.
            walk.refused = 0
            raise FUSEError(errno.ESTALE)
        if not self._sizes.expects(thread):  # This is a first attempt, so the kernel will retry.
            walk.refused = attr.ino
            self.expect_retry(thread, directory)
            raise FUSEError(errno.ESTALE)
        if not self._is_second_of_rename(thread, walk, place, attr.ino):
            return None
        # The names may have been exchanged, even repeatedly, and RENAME_EXCHANGE needs both to
        # exist. The other file is then what the name had at the time of the first lookup.
        for each in (rival, place) * EXCHANGE_LOOKS:
            other = await self._find(each)
            if other is None or other.is_dir:  # The kernel would take a directory for removed.
                break
            if other.ino != attr.ino:
                return other
        raise FUSEError(errno.ENOENT)

    async def _find(self, place: Name) -> Attr | None:
        try:
            return await self._fs.find(*place)
        except FsError as e:
            if e.errno not in (errno.ENOENT, errno.ESTALE):  # the directory may be gone too
                raise
            return None

    def _is_second_of_rename(self, thread: int, walk: _Walk, place: Name, ino: int) -> bool:
        first = walk.previous
        if first is None or first.ino != ino or not self._is_checked(place[0], since=first.time):
            return False
        if thread:
            return True
        # All callers outside the PID namespace have ID 0, so the lookups may be those of two
        # programs. ENOENT is right for both only if the name has not replaced another file.
        parent, name = place
        key = entry_key(parent, self._fs.namespace.cookie(name))
        return self._inodes.find(key, name) in (0, ino)

    def expect_retry(self, thread: int, *directories: int) -> None:
        """Note that a rename may get ESTALE, and make sure that its retry begins with GETATTR."""
        self._sizes.expect_retry(thread)
        # A lease may begin before the retry, and would let the kernel leave out that GETATTR.
        self._refused[thread] = directories
        for directory in directories:
            if self._is_checked(directory, since=inf):
                # A lease may have just ended, so that the kernel still has attributes from it.
                self._invalidator.expire_attributes(directory)
            else:
                self.stop_caching(directory)

    def stop_caching(self, directory: int) -> None:
        """Make the next path walks through a directory send GETATTR, even if a lease begins."""
        if not self._is_uncached(directory):
            if len(self._uncached) >= MAX_THREADS:
                del self._uncached[next(iter(self._uncached))]
            self._uncached[directory] = self._now()
        self._invalidator.expire_attributes(directory)

    def forbids_caching(self, directory: int) -> bool:
        """Return whether the kernel must ask for a directory's attributes despite a lease."""
        if self._refused and self._awaits_retry(directory):
            return True
        return directory in self._uncached and self._is_uncached(directory)

    def _awaits_retry(self, directory: int) -> bool:
        """Whether a thread got ESTALE in a directory, and has yet to send GETATTR."""
        expects = self._sizes.expects
        self._refused = {thread: inos for thread, inos in self._refused.items() if expects(thread)}
        return any(directory in inos for inos in self._refused.values())

    def _is_uncached(self, directory: int) -> bool:
        """Whether `stop_caching` still applies to all threads."""
        since = self._uncached.get(directory)
        if since is not None and self._now() > since + UNCACHED:
            del self._uncached[directory]
            return False
        return since is not None

    def _is_checked(self, directory: int, *, since: float) -> bool:
        """Whether each path walk that began after `since` has sent GETATTR for the directory.

        With `since=inf`, the question is whether a walk that begins now would send it.
        """
        session = self._fs.session
        if session.oplocks.is_shared(directory) or not session.rights(directory).keeps_place:
            return True
        return self._is_uncached(directory) and self._uncached[directory] <= since
