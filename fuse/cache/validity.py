"""The time for which the kernel may cache names and attributes.

The kernel may cache a name, or the attributes of a directory, only while a lease of the mount
protects them. The validity never outlasts the lease, so it is safe even if this process is stopped.
The mount remembers these names, and expires them when it returns a lease early
(`dfs.fuse.cache.expiry`).

The attributes of a file that is not open are valid for a second without a lease. They only save a
GETATTR after the lookup, because each lookup of its name replaces them.

Names are remembered by *period*, which lasts at least as long as a validity that is granted in it.
Only the names of the current and the previous period can therefore still be cached. Names beyond
`MAX_NAMES` are *untracked*: they are valid for `SHORT`, and the return of a lease waits until they
time out. A *recall* is the leader's request to return a lease. Inode numbers from `HISTORY_INO` on
belong to `.snapshots`.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum, auto
from math import inf

import trio

from dfs.base.clock import current_clock
from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import Attr
from dfs.client.session.commit.write_lease import LEASE_SECONDS
from dfs.client.session.rights import InodeRights
from dfs.client.session.session import Session
from dfs.fuse.cache.expiry import MAX_REPLY_DELAY, Expire, MayNotify, NameExpiry, Names
from dfs.volume import items

SHORT = 1.0  # seconds
TICK = 0.02  # seconds by which the kernel may round a validity up
MAX_VALIDITY = 3600.0  # for what never changes
MAX_NAMES = 10_000  # the most names that are remembered in a period, which bounds a recall
MARGIN = 1.0  # seconds that a listing and the use of its entries may take
Entries = Sequence[tuple[bytes, int, Attr]]  # of a directory, as `FileSystem.readdir` has them


class ListingCache(Enum):
    """The directory listings that the kernel may answer from its cache."""

    NOTHING = auto()
    NEXT = auto()  # only the listing that follows
    OLD = auto()  # also a listing that is already cached


class _CachedNames:
    """The names that the kernel was allowed to cache during one period."""

    __slots__ = ("count", "listed", "names", "pages")

    def __init__(self) -> None:
        self.names: Names = {}
        # Pages of listings by parent and hash: most are read again and again.
        self.pages: dict[tuple[int, int], list[tuple[bytes, int]]] = {}
        self.count = 0  # of names in those
        self.listed: set[int] = set()  # their parents

    def __contains__(self, key: tuple[int, bytes]) -> bool:
        """Whether a name may be among them."""
        return key in self.names or key[0] in self.listed

    def all(self) -> Names:
        found = {
            (parent, name): ino for (parent, _), page in self.pages.items() for name, ino in page
        }
        return found | self.names


class CacheValidity:
    """Chooses the validity of each reply; the caller must send the reply without awaiting."""

    def __init__(
        self,
        session: Session,
        expire: Expire,
        can_expire: Callable[[], bool] | None = None,
        *,
        may_notify: MayNotify | None = None,
        brief: bool = False,
        survives: bool = False,
        on_exposed: Callable[[], None] | None = None,
    ) -> None:
        """`expire(names)` expires names in the kernel; it may block, and runs in a thread.

        Under a lease, long validity requires `can_expire()`. `brief` limits all validity to a
        second. `on_exposed` is called when the kernel may have a name that no write lease protects.
        If the mount `survives` this process, the successor would not know which names to expire, so
        they last only a second under a lease. `may_notify` is for `NameExpiry.expire_outdated`.
        """
        self._may_notify = may_notify
        self._session = session
        self._expire = expire
        self._brief = brief
        self._survives = survives
        self._on_exposed = on_exposed
        # No other writer can appear.
        self._only_writer = session.exclusive or session.rights().protected_until == inf
        self._can_expire = can_expire
        self._lasting = False  # `can_expire()`, sampled once per lease period
        self._current = _CachedNames()
        self._previous = _CachedNames()
        self._valid_until = -inf  # when all of these time out
        self._untracked_until = -inf  # the same for names that are not remembered
        self._unprotected_until = -inf  # and for attributes that no lease protects
        self._expiries: list[NameExpiry] = []  # names of ended leases that are being expired
        self._expired_at = -inf  # when the names of an ended lease were last gone
        self._nursery: trio.Nursery | None = None
        self._listed: dict[int, float] = {}  # directory -> until when all its names are valid
        self._period_end = -inf  # when the names of the previous period have expired
        self._pages = 0  # of listings that are being filled
        self._idle = trio.Event()  # set when `_pages` drops to 0
        self._recalls: list[Callable[[], None]] = []  # each lets a lease be returned
        self._recalled = trio.Event()
        self._now = current_clock()
        self._lease_clock = session.cluster.clock.monotonic  # for the times in `InodeRights`
        session.on_fenced(lambda _held, _inos: self._recalled.set())
        session.on_change(self._changed_elsewhere)

    def can_expire(self) -> bool:
        """Return whether names can be expired early without harm; long validity depends on that."""
        return self._can_expire is not None and self._can_expire()

    def for_entry(self, parent: int, name: bytes, ino: int) -> float:
        """Return the seconds of validity for a name; `ino` is 0 if the name is absent.

        For attributes without a name, `parent` is the inode and `name` is empty.
        """
        if parent == HISTORY_INO:  # Snapshots come and go without a change of the volume.
            return SHORT
        if ino >= HISTORY_INO or parent >= HISTORY_INO:
            return self._seconds(parent) if self._only_writer else SHORT
        # A name cannot move or disappear without a change of its inode.
        rights = self._session.rights(ino or parent)
        valid = self._seconds_under(rights)
        if self._only_writer:
            return valid
        if not valid and ino and self._is_on_path(rights):
            valid = SHORT  # Other clients may still change the directory's times and size.
        if not valid or (not ino and valid <= SHORT):
            return 0.0
        if not self._remember(1, valid):
            return SHORT
        self._current.names[parent, name] = ino
        return valid

    def for_open_file(self, ino: int) -> float:
        """Return the seconds of validity for the attributes of a file that no lease protects."""
        session = self._session
        volume = session.rights()
        if self.expiring or (volume.pending_elsewhere and session.rights(ino).pending_elsewhere):
            return 0.0
        # A slow reply is valid for its own request, but too old for later ones.
        if not volume.fresh:
            return 0.0
        self._unprotected_until = self._now() + SHORT + MAX_REPLY_DELAY
        return SHORT

    @property
    def has_unprotected_attributes(self) -> bool:
        """Whether the kernel may still use attributes from `for_open_file`."""
        return self._now() < self._unprotected_until

    def caches_entries(self, directory: int) -> bool:
        """Return whether the kernel could keep the attributes that a listing gives it."""
        if directory >= HISTORY_INO:  # Each lookup within a restore point is checked.
            return directory == HISTORY_INO
        return self._seconds(directory) > 0

    def for_listing(self, parent: int, entries: Entries) -> float:
        """Return the seconds of validity for a page of entries; call it inside `filling`."""
        if parent == HISTORY_INO or (parent > HISTORY_INO and not self._only_writer):
            return SHORT
        if self._session.rights().current:
            valid = self._seconds(parent)
        else:  # A hard link may belong to a directory outside the lease.
            valid = self._seconds(parent, *(a.ino for _, _, a in entries if a.nlink > 1))
        if valid and not self._only_writer and entries:
            current = self._current
            page = parent, hash(tuple([(name, attr.ino) for name, _, attr in entries]))
            added = 0 if page in current.pages else len(entries)
            if not self._remember(added, valid):
                return SHORT
            if added:
                current.count += added
                current.listed.add(parent)
                current.pages[page] = [(name, attr.ino) for name, _, attr in entries]
        return valid

    def _remember(self, count: int, valid: float) -> bool:
        """Return whether there is room for more names. Otherwise their validity must be `SHORT`."""
        if self._on_exposed and self._session.has_read_lease:
            self._on_exposed()
        if self._current.count + len(self._current.names) + count > MAX_NAMES:
            self.assume_cached()
            return False
        self._valid_until = max(self._valid_until, self._now() + valid)
        return True

    def assume_cached(self) -> None:
        """Return no lease until names time out that the kernel may have for `SHORT` from now."""
        self._untracked_until = self._now() + SHORT + TICK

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
        if old in self._current or old in self._previous:
            self._current.names[new] = ino
        if unprotected := [each.valid_until for each in self._expiries if old in each.names]:
            self._start(self._new_expiry({new: ino}, max(unprotected)))

    def _seconds(self, *inos: int) -> float:
        return self._seconds_under(self._session.rights(*inos))

    def _seconds_under(self, rights: InodeRights) -> float:
        """Return the validity in whole seconds that these rights allow; 0 forbids caching."""
        left = rights.protected_until - self._lease_clock()
        if left < SHORT + MAX_REPLY_DELAY or (self._expiries and self.expiring):
            return 0.0
        if self._only_writer:
            return SHORT if self._brief else min(left, MAX_VALIDITY) // 1
        self._start_period()
        return left // 1 if self._lasting else SHORT

    def _is_on_path(self, rights: InodeRights) -> bool:
        """Whether a lease, possibly on a descendant, protects an inode's name for `SHORT`."""
        self._start_period()
        left = rights.place_until - self._lease_clock()
        return not self.expiring and left >= SHORT + MAX_REPLY_DELAY

    def _start_period(self) -> None:
        """Forget the names that have timed out, if it is time for that."""
        if (now := self._now()) >= self._period_end:
            self._lasting = not (self._brief or self._survives) and self.can_expire()
            self._period_end = now + (LEASE_SECONDS if self._lasting else SHORT + MAX_REPLY_DELAY)
            self._previous, self._current = self._current, _CachedNames()

    # ------------------------------------------------------------------ the end of a lease

    @property
    def expiring(self) -> bool:
        """Whether the kernel may have names that no lease protects. It may then cache nothing."""
        return bool(self._expiries) and any(each.pending for each in self._expiries)

    def may_have_outdated_names(self, since: float) -> bool:
        """Return whether the kernel may have used a name, after `since`, whose lease has ended."""
        if self._valid_until == -inf:  # It was never allowed to cache one.
            return False
        # A lease can also expire unnoticed, but it then passes to another client seconds later.
        return bool(self._expiries) or since <= max(self._expired_at, self._now() - SHORT)

    def has_unprotected_names(self, directory: int) -> bool:
        """Return whether the kernel may still have names in a directory that no lease protects."""
        session = self._session
        if not self._expiries or session.rights(directory).current:
            return False
        inos = (ino for expiry in self._expiries for ino in expiry.children.get(directory, ()))
        return not all(ino and session.rights(ino).keeps_place for ino in inos)

    def unprotected_keys(self, directory: int) -> set[bytes]:
        """Return the keys of the oplocks under which other sessions could change those names."""
        return {key for each in self._expiries for key in each.oplock_keys.get(directory, ())}

    async def expire_outdated(self, directory: int) -> None:
        """See `NameExpiry.expire_outdated`."""
        for expiry in self._expiries.copy():
            await expiry.expire_outdated(directory, self._may_notify)

    def _changed_elsewhere(self, keys: Sequence[bytes] | None) -> None:
        for expiry in self._expiries:
            expiry.changed(keys)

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
        """Expire the cached names whenever a lease is recalled or lost, until cancelled."""
        self._session.on_lease_recall(self._on_recall)
        try:
            async with trio.open_nursery() as self._nursery:
                while True:
                    await self._recalled.wait()
                    # A recall that arrives during `_stop_caching` waits for the next round.
                    self._recalled, served = trio.Event(), len(self._recalls)
                    await self._stop_caching()
                    self._finish_recalls(served)
        finally:
            self._nursery = None
            self._session.on_lease_recall(None)
            self._finish_recalls(len(self._recalls))

    def _on_recall(self, return_lease: Callable[[], None]) -> None:
        self._recalls.append(return_lease)
        self._recalled.set()

    def _finish_recalls(self, count: int) -> None:
        for _ in range(count):
            self._recalls.pop(0)()

    async def _stop_caching(self) -> None:
        """Return when the kernel can use nothing that it has cached without asking the mount."""
        untracked_until = self._untracked_until
        with trio.move_on_after(LEASE_SECONDS):
            while self._pages:
                self._idle = trio.Event()
                await self._idle.wait()
        names = self._previous.all() | self._current.all()
        self._previous, self._current = _CachedNames(), _CachedNames()
        self._listed.clear()
        if names and self._now() < self._valid_until + MAX_REPLY_DELAY:
            expiry = self._new_expiry(names, self._valid_until + TICK)
            await expiry.expire_attributes()
            self._start(expiry)
        await trio.sleep_until(untracked_until)
        self._expired_at = self._now()

    def _new_expiry(self, names: Names, valid_until: float) -> NameExpiry:
        if self._on_exposed:
            self._on_exposed()
        self._expiries.append(NameExpiry(names, valid_until, self._expire, self._entry_key))
        return self._expiries[-1]

    def _entry_key(self, parent: int, name: bytes) -> bytes:
        return items.entry_key(parent, items.name_hash(self._session.params["salt"], name))

    def _start(self, expiry: NameExpiry) -> None:
        async def finish() -> None:
            await expiry.expire_names(notify=self.can_expire())
            self._expiries.remove(expiry)
            self._expired_at = self._now()

        if self._nursery is not None:
            self._nursery.start_soon(finish)
