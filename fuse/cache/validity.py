"""The time for which the kernel may cache names and attributes.

The default is one second, about as long as the session's view is valid. Replies about what the
mount's leases cover are valid until the leases end, which is safe even if this process is stopped.
Before the mount returns a lease earlier, it expires every name with a long validity. It keeps
serving meanwhile, because the kernel accepts such a notification only when all requests that change
the directory are answered.

For the same reason, a subtree lease that blocks such a request is returned before the names have
expired. Names that exist are then invalidated like those without a lease. Absent names are not
tracked, so a writable mount does not let the kernel cache them under a subtree lease.

One FUSE_NOTIFY_INC_EPOCH for all names would be cheaper, but it detaches submounts and makes open
files appear deleted.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import Enum, auto
from math import inf

import trio

from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import Attr
from dfs.client.session.session import Session
from dfs.client.session.write_lease import LEASE_SECONDS

SHORT = 1.0  # seconds
LONGEST = 3600.0  # for what never changes
MAX_NAMES = 10_000  # the most names with a long validity, which bounds a recall
MARGIN = 1.0  # seconds that a listing and the use of its entries may take
LATE = 0.5  # seconds after which no thread can still apply an old reply
Names = dict[tuple[int, bytes], int]  # (parent, name) or (inode, b"") -> inode, 0 if it is absent
Entries = Sequence[tuple[bytes, int, Attr]]  # of a directory, as `FileSystem.readdir` has them


class ListingCache(Enum):
    """The directory listings that the kernel may answer from its cache."""

    NOTHING = auto()
    NEXT = auto()  # only the listing that follows
    OLD = auto()  # also a listing that is already cached


class _LongLived:
    """The names that received a long validity during one lease period."""

    __slots__ = ("count", "listed", "names", "pages")

    def __init__(self) -> None:
        self.names: Names = {}
        # Pages of listings by parent, first name and length: most are read again and again.
        self.pages: dict[tuple[int, bytes, int], list[tuple[bytes, int]]] = {}
        self.count = 0  # of names in those
        self.listed: set[int] = set()  # their parents

    def __contains__(self, key: tuple[int, bytes]) -> bool:
        """Whether a name may be among them."""
        return key in self.names or key[0] in self.listed

    def all(self) -> Names:
        found = {
            (parent, name): ino for (parent, _, _), page in self.pages.items() for name, ino in page
        }
        return found | self.names


class CacheValidity:
    """Chooses the validity of each reply; the caller must send the reply without awaiting."""

    def __init__(
        self,
        session: Session,
        expire: Callable[[Mapping[tuple[int, bytes], int]], None],
        can_expire: Callable[[], bool] | None = None,
        *,
        brief: bool = False,
    ) -> None:
        """`expire(names)` expires names in the kernel; it may block, and runs in a thread.

        Under a lease, long validity requires `can_expire()`. `brief` limits all validity to a
        second.
        """
        self._session = session
        self._expire = expire
        self._brief = brief
        self._only_writer = (
            session.exclusive or session.lease_remaining == inf
        )  # no other writer can appear
        self._can_expire = can_expire
        self._lasting = False  # `can_expire()`, sampled once per lease period
        self._current, self._previous = _LongLived(), _LongLived()
        self._expiring: Names = {}  # names that are being expired
        self._listed: dict[int, float] = {}  # directory -> until when all its names are valid
        self._period_end = -inf  # when the names of the previous period have expired
        self._pages = 0  # of listings that are being filled
        self._idle = trio.Event()
        self._recalls: list[Callable[[], None]] = []  # each lets a lease be returned
        self._serving: list[Callable[[], None]] = []  # those that the running expiry covers
        self._recalled = trio.Event()
        self._now = session.cluster.clock.monotonic
        session.on_fenced(lambda _held, _inos: self._recalled.set())

    def can_expire(self) -> bool:
        """Return whether names can be expired early without harm; long validity depends on that."""
        return self._can_expire is not None and self._can_expire()

    def for_entry(self, parent: int, name: bytes, ino: int) -> float:
        """Return the seconds of validity for a name; `ino` is 0 if the name is absent.

        For attributes without a name, `parent` is the inode and `name` is empty.
        """
        valid = self._seconds(parent, ino) if ino else self._seconds(parent)
        if valid > SHORT and not self._only_writer:
            current, session = self._current, self._session
            if not (ino or session.mode == "ro" or session.lease_remaining):
                return SHORT
            if (
                ino >= HISTORY_INO
                or parent >= HISTORY_INO
                or current.count + len(current.names) >= MAX_NAMES
            ):
                return SHORT
            current.names[parent, name] = ino
        return valid

    def for_listing(self, parent: int, entries: Entries) -> float:
        """Return the seconds of validity for a page of entries; call it inside `filling`."""
        if self._session.lease_remaining:
            valid = self._seconds(parent)
        else:  # An entry may be the root of another lease, or a hard link from one.
            leased = self._session.is_current(parent)
            valid = self._seconds(
                parent, *(a.ino for _, _, a in entries if a.nlink > 1 or not leased)
            )
        if valid > SHORT and not self._only_writer and entries:
            current, count = self._current, len(entries)
            page = parent, entries[0][0], count
            if page not in current.pages:
                if parent >= HISTORY_INO or current.count + len(current.names) + count > MAX_NAMES:
                    return SHORT
                current.count += count
                current.listed.add(parent)
            current.pages[page] = [(name, attr.ino) for name, _, attr in entries]
        return valid

    def listing_started(self, ino: int, valid: float) -> None:
        """Note the start of a listing whose names are valid for `valid` seconds."""
        if valid > SHORT:
            if len(self._listed) >= MAX_NAMES:
                self._listed.clear()
            self._listed[ino] = self._now() + valid - MARGIN

    def listing_cache(self, ino: int) -> ListingCache:
        """Return which listings the kernel may cache for a directory that is being opened.

        Once the names have expired, a new listing is the cheapest way to refresh them.
        """
        if self._seconds(ino) <= SHORT or ino >= HISTORY_INO:
            return ListingCache.NOTHING
        return ListingCache.OLD if self._now() < self._listed.get(ino, -inf) else ListingCache.NEXT

    def renamed(self, old: tuple[int, bytes], new: tuple[int, bytes], ino: int) -> None:
        """Track a new (parent, name), to which the kernel carries over the old name's validity."""
        if old in self._current or old in self._previous or old in self._expiring:
            self._current.names[new] = ino

    def _seconds(self, *inos: int) -> float:
        session = self._session
        left = 0.0 if self._brief else session.lease_remaining_for(*inos)
        if left < SHORT + 1:
            # A slow reply is valid for its own request, but too old for later ones. So is a reply
            # from before another session got the lease.
            if session.others_write_behind and any(map(session.is_leased_elsewhere, inos)):
                return 0.0
            return SHORT if session.fresh or session.is_current(*inos) else 0.0
        if self._only_writer:
            return min(left, LONGEST) // 1
        now = self._now()
        if now >= self._period_end:
            self._period_end = now + LEASE_SECONDS
            self._previous, self._current = self._current, _LongLived()
            self._lasting = self.can_expire()
        return left // 1 if self._lasting else SHORT

    @contextmanager
    def filling(self) -> Iterator[None]:
        """Delay the return of the lease while a page of a listing is filled but not yet sent."""
        self._pages += 1
        try:
            yield
        finally:
            self._pages -= 1
            if not self._pages:
                self._idle.set()

    async def run(self) -> None:
        """Expire the long-lived names whenever a lease is recalled or lost, until cancelled."""
        self._session.on_lease_recall(self._on_recall)
        try:
            while True:
                await self._recalled.wait()
                self._recalled = trio.Event()
                self._serving, self._recalls = self._recalls, []
                with trio.move_on_after(LEASE_SECONDS):  # then nothing is valid any more
                    await self._expire_all()
                self._expiring = {}
                self._finish_recall()
        finally:
            self._session.on_lease_recall(None)
            self._serving += self._recalls
            self._finish_recall()

    def _on_recall(self, return_lease: Callable[[], None]) -> None:
        self._recalls.append(return_lease)
        self._recalled.set()

    def _finish_recall(self) -> None:
        while self._serving:
            self._serving.pop()()

    async def _expire_all(self) -> None:
        while self._pages:
            self._idle = trio.Event()
            await self._idle.wait()
        names = self._expiring = self._previous.all() | self._current.all()
        self._previous, self._current = _LongLived(), _LongLived()
        self._listed.clear()
        if names:
            await trio.to_thread.run_sync(self._expire, names, abandon_on_cancel=True)
            self._finish_recall()
            await trio.sleep(LATE)
            # Expire the names again in case a thread applied its reply late. The kernel itself
            # ignores late attributes.
            late = dict.fromkeys((key for key in names | self._current.names if key[1]), 0)
            await trio.to_thread.run_sync(self._expire, late, abandon_on_cancel=True)
