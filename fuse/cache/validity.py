"""Validity: for how long the kernel may answer names and attributes from its caches.

For a second, about as long as the session's view is valid.  While nobody else can change the volume
it is until the lease of that ends, which holds even if this process is stopped.  If somebody else
wants the volume before, the kernel is told to ask again for every name that it may still rely on,
and only then the delegation goes.  Operations are served meanwhile: the kernel takes such a notice
when all requests that change the same directory are answered.

One notice for all names (FUSE_NOTIFY_INC_EPOCH) would be less work, and does harm: what is mounted
below a directory of the mount is unmounted by it, and open files are shown as deleted.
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
MAX_NAMES = 10_000  # names that the kernel is told of at once; others are valid for a second
MARGIN = 1.0  # seconds for a listing and who looks at its entries
LATE = 0.5  # seconds after which no thread of a program has an old answer on its way
Names = dict[tuple[int, bytes], int]  # (parent, name) or (inode, b"") -> inode, 0 if it is absent
Entries = Sequence[tuple[bytes, int, Attr]]  # of a directory, as `FileSystem.readdir` has them


class ListingCache(Enum):
    """Which listings the kernel answers from its caches."""

    NOTHING = auto()
    NEXT = auto()  # what is listed from now on
    OLD = auto()  # also what it has


class _Told:
    """What the kernel was told within the length of a lease."""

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
    """Says it for each answer, in the step in which that is given; call from the loop."""

    def __init__(
        self,
        session: Session,
        expire: Callable[[Mapping[tuple[int, bytes], int]], None],
        can_expire: Callable[[], bool] | None = None,
        *,
        brief: bool = False,
    ) -> None:
        """`expire(names)` has the kernel ask for these again; it may wait, and runs in a thread.

        `brief`: nothing is valid for more than a second.
        """
        self._session = session
        self._expire = expire
        self._brief = brief
        self._alone = (
            session.exclusive or session.lease_remaining == inf
        )  # as long as there is a session
        self._can_expire = can_expire
        self._lasting = False  # the same, asked once in a while
        self._told, self._before = _Told(), _Told()
        self._late: Names = {}  # names that the kernel is being told of
        self._listed: dict[int, float] = {}  # directory -> until when all its names are valid
        self._turn = -inf  # when what was told before is not valid any more
        self._pages = 0  # of listings that are being filled
        self._idle = trio.Event()
        self._part: Callable[[], None] | None = None
        self._wanted = trio.Event()
        self._now = session.cluster.clock.monotonic
        session.on_fenced(lambda _held, _inos: self._wanted.set())

    def can_expire(self) -> bool:
        """Return whether names can be expired early without harm; long validity depends on that."""
        return self._can_expire is not None and self._can_expire()

    def for_entry(self, parent: int, name: bytes, ino: int) -> float:
        """Seconds for the answer to a LOOKUP or the like; `ino` is 0 if there is no such name.

        For attributes alone `parent` is the inode, and `name` empty.
        """
        valid = self._seconds()
        if valid > SHORT and not self._alone:
            told = self._told
            if (
                ino >= HISTORY_INO
                or parent >= HISTORY_INO
                or told.count + len(told.names) >= MAX_NAMES
            ):
                return SHORT
            told.names[parent, name] = ino
        return valid

    def for_listing(self, parent: int, entries: Entries) -> float:
        """The same for entries of a directory; see `filling`."""
        valid = self._seconds()
        if valid > SHORT and not self._alone and entries:
            told, count = self._told, len(entries)
            page = parent, entries[0][0], count
            if page not in told.pages:
                if parent >= HISTORY_INO or told.count + len(told.names) + count > MAX_NAMES:
                    return SHORT
                told.count += count
                told.listed.add(parent)
            told.pages[page] = [(name, attr.ino) for name, _, attr in entries]
        return valid

    def listing_started(self, ino: int, valid: float) -> None:
        """A listing of a directory begins, whose names are valid for so many seconds."""
        if valid > SHORT:
            if len(self._listed) >= MAX_NAMES:
                self._listed.clear()
            self._listed[ino] = self._now() + valid - MARGIN

    def listing_cache(self, ino: int) -> ListingCache:
        """What the kernel may do about listings of a directory that is being opened.

        Once names have to be looked up again, another listing is the cheapest way.
        """
        if self._seconds() <= SHORT or ino >= HISTORY_INO:
            return ListingCache.NOTHING
        return ListingCache.OLD if self._now() < self._listed.get(ino, -inf) else ListingCache.NEXT

    def renamed(self, old: tuple[int, bytes], new: tuple[int, bytes], ino: int) -> None:
        """To the kernel a new name, (parent, name), is valid for as long as the old one was."""
        if old in self._told or old in self._before or old in self._late:
            self._told.names[new] = ino

    def _seconds(self) -> float:
        left = 0.0 if self._brief else self._session.lease_remaining
        if left < SHORT + 1:
            # An answer that took long is good for its own request, but too old for later ones.
            return SHORT if self._session.fresh else 0.0
        if self._alone:
            return min(left, LONGEST) // 1
        now = self._now()
        if now >= self._turn:
            self._turn = now + LEASE_SECONDS
            self._before, self._told = self._told, _Told()
            self._lasting = self.can_expire()
        return left // 1 if self._lasting else SHORT

    @contextmanager
    def filling(self) -> Iterator[None]:
        """While a page of a listing is filled, which may wait: it is not answered yet."""
        self._pages += 1
        try:
            yield
        finally:
            self._pages -= 1
            if not self._pages:
                self._idle.set()

    async def run(self) -> None:
        """See to it that the kernel asks again before others can change anything."""
        self._session.on_lease_recall(self._parting)
        try:
            while True:
                await self._wanted.wait()
                self._wanted = trio.Event()
                with trio.move_on_after(LEASE_SECONDS):  # then nothing is valid any more
                    await self._forget()
                self._late = {}
                self._go()
        finally:
            self._session.on_lease_recall(None)
            self._go()

    def _parting(self, part: Callable[[], None]) -> None:
        self._part = part
        self._wanted.set()

    def _go(self) -> None:
        part, self._part = self._part, None
        if part is not None:
            part()

    async def _forget(self) -> None:
        while self._pages:
            self._idle = trio.Event()
            await self._idle.wait()
        names = self._late = self._before.all() | self._told.all()
        self._before, self._told = _Told(), _Told()
        self._listed.clear()
        if names:
            await trio.to_thread.run_sync(self._expire, names, abandon_on_cancel=True)
            self._go()
            await trio.sleep(LATE)
            # Attributes that come late it ignores by itself.
            late = dict.fromkeys((key for key in names | self._told.names if key[1]), 0)
            await trio.to_thread.run_sync(self._expire, late, abandon_on_cancel=True)
