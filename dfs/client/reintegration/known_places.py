"""Remembers where a client has last seen each directory.

Garbage collection may delete the tree of a lost session during an outage, and the leader trims the
journal just as soon. Only the client then knows under which paths its programs have worked.
"""

from collections.abc import Callable, Sequence
from itertools import islice

from dfs.volume import items
from dfs.volume.fsck.inode_names import Link
from dfs.volume.trees.node import Missing
from dfs.volume.view import View

MAX_DIRECTORIES = 16_384  # about 4 MiB


class KnownPlaces:
    """The parents and names of the directories that were last found, created or renamed."""

    def __init__(self) -> None:
        self._places: dict[int, Link] = {}  # by inode, the least recently seen first
        self._removed: set[int] = set()
        self._limit = MAX_DIRECTORIES
        self._cached: Callable[[int], Link | None] = lambda _ino: None

    def add_cache(self, place_of: Callable[[int], Link | None]) -> None:
        """Also ask a cache of names, whose user needs no lookups to stay in a directory."""
        self._cached = place_of

    def note(self, ino: int, parent: int, name: bytes) -> None:
        """Record that a directory has this name."""
        if name in (b".", b".."):
            return
        self._places.pop(ino, None)
        self._places[ino] = parent, name
        if len(self._places) > self._limit:
            self._forget_oldest()

    def note_rename(self, ino: int, parent: int, name: bytes) -> None:
        """Record the new name of an inode, if it is a known directory."""
        if ino in self._places:
            self.note(ino, parent, name)

    def note_removal(self, ino: int) -> None:
        """Record that this client has removed a directory. A replay may still need its place."""
        if ino in self._places:
            self._removed.add(ino)

    def forget_removed(self) -> None:
        """Drop the removed directories. All removals must be committed."""
        while self._removed:
            self._places.pop(self._removed.pop(), None)

    def follow(self, view: View, keys: Sequence[bytes] | None) -> None:
        """Record the renames among the changes of other sessions that `view` has applied."""
        for key in keys if keys and self._places else ():
            if key[items.GROUP_SIZE - 1] != items.ENTRY:
                continue
            try:
                value = view.get(key)
            except Missing:  # The old place then causes a conflict, which hides no rename.
                continue
            for name, ino, _ in items.decode_entries(value) if value is not None else ():
                self.note_rename(ino, int.from_bytes(key[:8]), name)

    def place_of(self, ino: int) -> Link | None:
        """Return the place at which a directory was last seen, or None if that is unknown."""
        return self._places.get(ino) or self._cached(ino)

    def _forget_oldest(self) -> None:
        """Keep the newer half with its ancestors, which a walk sees only once."""
        kept = set()
        for newer in islice(reversed(self._places), MAX_DIRECTORIES // 2):
            ino = newer
            while ino in self._places and ino not in kept:
                kept.add(ino)
                ino, _ = self._places[ino]
        self._places = {ino: place for ino, place in self._places.items() if ino in kept}
        self._removed &= kept
        self._limit = len(kept) + MAX_DIRECTORIES // 2
