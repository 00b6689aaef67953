"""A compact table of the inodes that the kernel has references to, with their counts and names.

The kernel counts each entry that it receives (lookup, create, mkdir, link, readdir) and returns the
counts with FORGET. It may have cached any inode that it has not forgotten, so this table says what
to invalidate after a change by another client.

The kernel forgets inodes only under memory pressure, so a walk over a million files leaves a
million entries here. Each costs only two dict slots and two bytes objects. When the table exceeds
its budget, it asks the kernel to evict the oldest unused inodes.
"""

from collections.abc import Callable, Iterator
from itertools import islice

from dfs.base.ids import HISTORY_INO, ROOT_INO
from dfs.volume.items import GROUP_SIZE, entry_key

Name = tuple[int, bytes]  # (parent, name)

BUDGET = 128 << 20  # bytes: half a million inodes with short names
PER_INODE = 256  # bytes of an inode beyond its name, roughly
SHRINK_STEP = 30_000  # inodes that `shrink` offers at once
KEY_SIZE = GROUP_SIZE + 8  # bytes of an ENTRY's key: parent, type, hash of the name


class InodeTable:
    """The inodes that the kernel has references to, which always include the root.

    A *place* is one bytes object with the key of a directory's ENTRY item, followed by the name.
    The key contains the parent and the name's hash. Collisions are rare and are stored separately.
    """

    __slots__ = (
        "_awaited",
        "_by_key",
        "_collisions",
        "_counts",
        "_on_displaced",
        "_on_history_inode",
        "_places",
        "_prune",
        "_prune_at",
        "_shrunk_at",
        "budget",
        "freed",
        "partial",
        "root",
        "used",
    )  # fmt: skip

    def __init__(
        self,
        budget: int = BUDGET,
        prune: Callable[[list[int]], None] | None = None,
        *,
        root: int = ROOT_INO,
        on_displaced: Callable[[int, bytes], None] | None = None,
        on_history_inode: Callable[[int, bool], None] | None = None,
    ) -> None:
        """Start empty; none of the callbacks may block.

        `prune` receives inodes to evict when the table exceeds `budget` bytes. They stay until
        `forget`, and those in use are offered again after all others. `on_displaced` receives the
        old parent and name of an inode that is found under a new name. `on_history_inode` receives
        an inode of `.snapshots`, with True when the kernel gets it and False when it forgets it.
        """
        self.budget = budget
        self.root = root
        self.partial = False  # whether the kernel also has inodes from a previous process
        self.used = 0  # bytes, roughly
        self.freed = 0  # bytes of all inodes that the kernel has ever forgotten
        self._on_displaced = on_displaced
        self._on_history_inode = on_history_inode
        self._prune = prune
        self._prune_at = budget  # a lookup prunes once `used` exceeds this
        self._shrunk_at = 0  # `used` when `shrink` last offered inodes
        self._awaited = 0  # inodes that the kernel must forget before `forget` offers more
        self._places: dict[int, bytes] = {}  # inode -> its last known place
        self._counts: dict[int, int] = {}  # inode -> lookup count, if that is more than 1
        self._by_key: dict[bytes, int] = {}  # ENTRY key -> inode
        self._collisions: dict[bytes, list[int]] = {}  # ENTRY key -> other inodes

    def __len__(self) -> int:
        return len(self._places)

    def __contains__(self, ino: object) -> bool:
        """Whether the kernel holds the inode, or may."""
        return ino in self._places or ino == self.root or self.partial

    def looked_up(self, ino: int, key: bytes, name: bytes) -> None:
        """Count a reference that the kernel has received by name; `key` is the ENTRY's key."""
        place = key + name
        old = self._places.get(ino)
        if old is not None:
            self._counts[ino] = self._counts.get(ino, 1) + 1
            if old == place:
                return
            self._leave(ino, old)
            self._enter(ino, key, place)
            if len(old) > KEY_SIZE and self._on_displaced:  # it may have had no name
                self._on_displaced(int.from_bytes(old[:8], "big"), old[KEY_SIZE:])
            return
        self._enter(ino, key, place)
        if ino > HISTORY_INO and self._on_history_inode:
            self._on_history_inode(ino, True)
        if self.used > self._prune_at:
            self._prune_oldest()

    def found_without_name(self, ino: int, parent: int) -> None:
        """Count a reference that the kernel has received for a file handle."""
        if ino in self._places:
            self._counts[ino] = self._counts.get(ino, 1) + 1
        elif ino != self.root:
            self.looked_up(ino, entry_key(parent, ino), b"")  # a key of its own avoids collisions

    def moved(self, ino: int, key: bytes, name: bytes) -> None:
        """A held inode has another name now; `key` is the new ENTRY's."""
        old = self._places.get(ino)
        if old is not None:
            self._leave(ino, old)
            self._enter(ino, key, key + name)

    def forget(self, ino: int, count: int) -> bool:
        """Subtract references; return True if the kernel has none left."""
        counts = self._counts
        left = (counts.get(ino, 1) if counts else 1) - count
        if left > 0:
            if left > 1:
                counts[ino] = left
            else:
                del counts[ino]
            return False
        counts.pop(ino, None)
        if ino > HISTORY_INO and self._on_history_inode:
            self._on_history_inode(ino, False)
        place = self._places.pop(ino, None)
        if place is not None:
            self._leave(ino, place)
            self.freed += PER_INODE + len(place)
            self._awaited -= 1
            if self.used <= self.budget:
                self._prune_at = self.budget
            elif self._awaited <= 0:
                # Lookups alone do not bring the table back to its budget: they may have stopped,
                # or `_prune_at` rose while the kernel lagged behind.
                self._prune_oldest()
        return True

    def _enter(self, ino: int, key: bytes, place: bytes) -> None:
        """Record an inode's place, and index it by its ENTRY key."""
        self._places[ino] = place
        self.used += PER_INODE + len(place)
        if self._by_key.setdefault(key, ino) != ino:
            self._collisions.setdefault(key, []).append(ino)

    def _leave(self, ino: int, place: bytes) -> None:
        """Undo `_enter`, except in `_places`, which the caller updates."""
        self.used -= PER_INODE + len(place)
        key = place[:KEY_SIZE]
        others = self._collisions.get(key)
        if others is None:
            del self._by_key[key]
            return
        if self._by_key[key] == ino:
            self._by_key[key] = others.pop()
        else:
            others.remove(ino)
        if not others:
            del self._collisions[key]

    def shrink(self, size: int) -> None:
        """Offer some of the inodes above `size` bytes to `prune`; call this repeatedly.

        It does nothing after an offer that had no effect, because those inodes are in use.
        """
        if self.used <= size:
            if self._shrunk_at:  # a dict does not shrink when its items are deleted
                self._places, self._by_key = dict(self._places), dict(self._by_key)
                self._counts = dict(self._counts)
                self._shrunk_at = 0
        elif self._prune and self.used != self._shrunk_at:
            self._shrunk_at = self.used
            self._prune(self._rotate(min(SHRINK_STEP, (self.used - size // 2) // PER_INODE)))

    def _rotate(self, count: int) -> list[int]:
        """Return the oldest inodes, and move them to the end."""
        places = self._places
        oldest = list(islice(places, count))
        for ino in oldest:
            places[ino] = places.pop(ino)
        return oldest

    def _prune_oldest(self) -> None:
        """Offer the oldest sixteenth of the inodes to `prune`."""
        oldest = self._rotate(len(self._places) // 16 + 1)
        # The kernel keeps inodes in use, so leave some slack instead of pruning at every lookup.
        self._prune_at = self.used + (self.budget >> 5)
        self._awaited = len(oldest) // 2  # the kernel keeps the inodes that are in use
        if self._prune:
            self._prune(oldest)

    def _with_key(self, key: bytes) -> Iterator[int]:
        """Yield the inodes whose names have this ENTRY key."""
        first = self._by_key.get(key)
        if first is not None:
            yield first
            yield from self._collisions.get(key, ())

    def find(self, key: bytes, name: bytes) -> int:
        """The inode that the kernel knows by a name, 0 if none."""
        place = key + name
        first = self._by_key.get(key, 0)
        if not first or self._places[first] == place:
            return first
        return next((ino for ino in self._with_key(key) if self._places[ino] == place), 0)

    def name_of(self, ino: int) -> Name | None:
        """The name by which the kernel knows an inode, None if it does not or for the root."""
        place = self._places.get(ino)
        return None if place is None else (int.from_bytes(place[:8], "big"), place[KEY_SIZE:])

    def names(self, key: bytes) -> list[bytes]:
        """Names that the kernel may have cached from a bucket of a directory."""
        return [self._places[ino][KEY_SIZE:] for ino in self._with_key(key)]

    def all(self) -> list[int]:
        """All inodes held."""
        return list(self._places)

    def all_names(self) -> list[Name]:
        """All names the kernel may have cached."""
        return [
            (int.from_bytes(place[:8], "big"), place[KEY_SIZE:]) for place in self._places.values()
        ]

    def statistics(self) -> dict[str, int]:
        """Return the table's size and budget."""
        return {"inodes": len(self._places), "used": self.used, "budget": self.budget}
