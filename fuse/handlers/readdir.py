"""READDIRPLUS: filling the kernel's buffer with directory entries.

Entries carry attributes only if the kernel may cache them, and in a large directory only if
`dfs.fuse.handlers.listing` expects them to be used. Each entry with attributes that fits into the
reply counts as a lookup, except `.` and `..`.
"""

from collections.abc import Callable, Sequence

from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import Attr, FileSystem
from dfs.client.lookups import PathWalk
from dfs.fuse.binding import EntryAttributes
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.cache.validity import SHORT
from dfs.fuse.forms import AddName, ReplyForms
from dfs.fuse.handlers.listing import LargeListings
from dfs.fuse.locking.reader_guard import DatabaseReaderGuard
from dfs.volume import items

PAGE_MIN, PAGE_FIRST, PAGE_MAX = 32, 256, 2048  # entries that are asked for at once
WITH_ATTRIBUTES = 256  # of them: each may need a tree leaf, and all must fit into the cache

Fill = Callable[[EntryAttributes, Attr], EntryAttributes]


class DirectoryReader:
    """The READDIRPLUS implementation of a mount, shared by all its directory handles."""

    def __init__(
        self,
        fs: FileSystem,
        cache: KernelCache,
        forms: ReplyForms,
        blank: EntryAttributes,
        fill: Fill,
        guard: DatabaseReaderGuard | None = None,
    ) -> None:
        """`fill(blank, attr)` builds each entry; one object suffices, because replies copy it."""
        self._fs = fs
        self._inodes = cache.inodes
        self._removed = cache.removed
        self._blank = blank
        blank.entry_timeout = blank.attr_timeout = SHORT
        self._fill = fill
        self._relatime = cache.relatime
        self.without_atime: set[int] = set()  # the handles that were opened with O_NOATIME
        self._guard = guard
        self._validity = cache.validity
        self._sizes = cache.sizes
        self._add_entry = forms.add_entry
        self._add_name = forms.add_name
        self._page = PAGE_FIRST  # entries that fit in the kernel's buffer, as seen last
        self.listings = LargeListings()

    async def read(self, fh: int, ino: int, start: int, token: object) -> None:
        """Fill the buffer behind `token` from the cookie `start` on."""
        if not start and ino < HISTORY_INO:
            await self._fs.session.refresh(ino)  # The handle may be old, or have been rewound.
        for cookie, name in ((1, b"."), (2, b"..")):
            if start < cookie:
                with PathWalk(ino, defers_directories=True):
                    # `..` of the mount's root is the root itself.
                    attr = await self._fs.lookup(ino, b"." if ino == self._inodes.root else name)
                if cookie == 1:
                    if self._relatime and fh not in self.without_atime:
                        self._fs.atimes.record_access(attr)
                    self.listings.begin(fh, ino, attr.size if self._add_name is not None else 0)
                if not self._add_entry(token, name, self._fill(self._blank, attr), cookie):
                    return
                start = cookie
        if self._validity.caches_entries(ino):
            with self._validity.filling():
                await self._cacheable(fh, ino, start, token)
        elif self._add_name is None:
            await self._entries(fh, ino, start, token, None, cacheable=False)
        else:
            await self._names(fh, start, token, self._add_name)

    async def _cacheable(self, fh: int, ino: int, start: int, token: object) -> None:
        listing = self.listings.get(fh)
        if listing is None or self._add_name is None:
            await self._entries(fh, ino, start, token, None)
        elif listing.next_page():
            listing.shown(await self._names(fh, start, token, self._add_name))
        else:
            listing.shown(1, await self._entries(fh, ino, start, token, self._add_name))

    async def _entries(
        self,
        fh: int,
        ino: int,
        start: int,
        token: object,
        add_first: AddName | None,
        *,
        cacheable: bool = True,
    ) -> bytes:
        """Add entries with attributes; with `add_first`, add a probe first and return its name."""
        fs = self._fs
        looked_up = self._inodes.looked_up
        fill = self._fill
        blank = self._blank
        add_entry = self._add_entry
        entry_key = items.entry_key
        limit = self._page
        total = 0
        probe = b""
        while True:
            entries = await fs.readdir(fh, start, min(limit, WITH_ATTRIBUTES))
            taken = len(entries)
            valid = self._validity.for_listing(ino, entries) if cacheable else 0.0
            blank.entry_timeout = blank.attr_timeout = valid
            if self._sizes.names_uncached:
                blank.entry_timeout = 0.0
            if self._guard and any(self._guard.watches(name) for name, _, _ in entries):
                blank.entry_timeout = 0.0
            if start == 2:
                self._validity.listing_started(ino, valid)
            for n, (name, cookie, attr) in enumerate(entries):
                if add_first is not None:
                    if not add_first(token, name, attr.ino, attr.kind, cookie):
                        taken = n
                        break
                    probe = name
                    add_first = None
                else:
                    if not add_entry(token, name, fill(blank, attr), cookie):
                        taken = n
                        break
                    looked_up(attr.ino, entry_key(ino, cookie), name)
                    if attr.kind == items.DIR and attr.ino < HISTORY_INO:
                        self._removed.note_directory(attr)
                start = cookie
            if self._done(fh, entries, taken, total):
                return probe
            total += taken
            limit = max(PAGE_MIN, limit - taken)

    async def _names(self, fh: int, start: int, token: object, add_name: AddName) -> int:
        """Entries without attributes; returns how many."""
        limit = self._page
        total = 0
        while True:
            names = await self._fs.readdir_names(fh, start, limit)
            taken = len(names)
            for n, (name, cookie, child, kind) in enumerate(names):
                if not add_name(token, name, child, kind, cookie):
                    taken = n
                    break
                start = cookie
            done = self._done(fh, names, taken, total)
            total += taken
            if done:
                return total
            limit = PAGE_MIN

    def _done(
        self,
        fh: int,
        found: Sequence[tuple[bytes, int, *tuple[object, ...]]],
        taken: int,
        before: int,
    ) -> bool:
        """Record that `taken` entries of `found` fitted into the reply, after `before` others.

        Return whether the reply is full or the directory has ended.
        """
        # Names can share a cookie, so the position includes the names that were returned with it.
        place = found[taken - 1][1] if taken else 0
        for name, cookie, *_ in reversed(found[:taken]):
            if cookie != place:
                break
            self._fs.returned(fh, name, cookie)
        if taken < len(found):
            # Next time, fetch as many entries as fitted, and one more to detect a full reply.
            self._page = max(PAGE_MIN, min(before + taken + 1, PAGE_MAX))
            return True
        return not found
