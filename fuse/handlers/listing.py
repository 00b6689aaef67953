"""The heuristic that decides whether a large directory is listed with attributes or without.

An entry with attributes costs ten times as much as a name: the inodes are spread over the tree, and
the kernel must create and later forget each one. A large directory therefore starts with names
only. If the reader looks up enough of them, the next page has attributes for all entries but the
first, the *probe*. That continues for as long as the reader looks up the probe. Linux applies a
similar rule with FUSE_READDIRPLUS_AUTO.
"""

LARGE = 50_000  # entries; about as many as are listed within the second that attributes are valid
SHARE = 4  # one in this many entries of a page must be looked up


class LargeListing:
    """The state of the heuristic for one directory handle."""

    __slots__ = ("_looked", "_probe", "_shown", "ino", "names_only")

    def __init__(self, ino: int) -> None:
        self.ino = ino
        self.names_only = True  # whether the page to come, or being read, has names only
        self._probe: bytes | None = None
        self._shown = self._looked = 0

    def next_page(self) -> bool:
        """Start a page, and return whether it has names only."""
        if self._shown:
            self.names_only = self._looked * SHARE < self._shown
        self._probe = None
        self._shown = self._looked = 0
        return self.names_only

    def shown(self, count: int, probe: bytes | None = None) -> None:
        """Count entries listed without attributes; `probe` is set if the others had attributes."""
        self._shown += count
        self._probe = probe

    def looked_up(self, name: bytes) -> None:
        """Count a lookup in this directory."""
        if self._probe is None or name == self._probe:
            self._looked += 1


class LargeListings:
    """The open listings of large directories, indexed by handle and by directory."""

    __slots__ = ("_by_handle", "_by_ino", "large")

    def __init__(self, large: int = LARGE) -> None:
        """A directory of more than `large` entries is large."""
        self.large = large
        self._by_handle: dict[int, LargeListing] = {}
        self._by_ino: dict[int, list[LargeListing]] = {}

    def __len__(self) -> int:
        return len(self._by_handle)

    def begin(self, handle: int, ino: int, size: int) -> None:
        """Note that a handle is at the start of a directory with `size` entries."""
        self.end(handle)
        if size > self.large:
            listing = self._by_handle[handle] = LargeListing(ino)
            self._by_ino.setdefault(ino, []).append(listing)

    def get(self, handle: int) -> LargeListing | None:
        """Return the handle's listing, or None if its directory is not large."""
        return self._by_handle.get(handle)

    def end(self, handle: int) -> None:
        """The handle is closed, or read from the beginning again."""
        listing = self._by_handle.pop(handle, None)
        if listing is not None:
            others = self._by_ino[listing.ino]
            others.remove(listing)
            if not others:
                del self._by_ino[listing.ino]

    def looked_up(self, ino: int, name: bytes) -> None:
        """A name of a directory was looked up and found."""
        for listing in self._by_ino.get(ino, ()):
            listing.looked_up(name)
