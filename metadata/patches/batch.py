"""Turns the puts and deletions of blobs into changes of their rows (`format.py`).

No counter says whether a base is in use, because damage to the store can bring back the older value
of a row. A base is instead deleted in the batch that deletes the last patch beside it.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from dfs.base.hashing import DIGEST_SIZE
from dfs.errors import Corrupt
from dfs.metadata.patches.format import (
    BASE,
    BLOB_PREFIX,
    FIRST,
    PREFIX,
    SPENT,
    PatchPlace,
    compress,
    place_of,
    read_base,
)
from dfs.metadata.patches.selection import base_of, patchable_node, series_of
from dfs.metadata.store.engine import Store
from dfs.volume.trees.node import TreeNode

# Clones share a series, and a repair delivers versions in any order, so an older base may fit best.
TRIED_BASES = 4
MAX_BASE_RATIO = 2  # to the size of a node, which may be the only one that keeps the base


class _BaseUse(NamedTuple):
    """The newest patch of a base, and the bytes that were written for the base until then."""

    place: PatchPlace
    spent: int

    def is_worth(self, frame: bytes) -> bool:
        """Whether one more patch is cheaper than a new base.

        Patches grow as a node drifts from its base. The mean cost of a version is lowest if the
        base is replaced as soon as a patch would raise that mean. Counting the new version in
        advance also keeps a patch below half the cost of the first version.
        """
        versions = FIRST - self.place.patch + 1
        return len(frame) * (versions + 1) <= self.spent


class BlobRowBatch:
    """One atomic change. No other may begin until reads of the store see its `operations`."""

    def __init__(self, store: Store, *, may_patch: bool) -> None:
        """Without `may_patch`, blobs are stored whole."""
        self._store = store
        self._may_patch = may_patch
        self._rows: dict[bytes, bytes | None] = {}
        self._used = defaultdict[bytes, dict[int, _BaseUse]](dict)  # by series and base
        self._released = Counter[PatchPlace]()  # the number of deleted patches of each base
        self.patches = 0

    def change(self, name: bytes, blob: bytes | None) -> None:
        """Store a verified blob, or with None delete it. A batch changes each blob at most once."""
        try:
            stored = self._store.get(BLOB_PREFIX + name)
        except Corrupt:  # If it was a pointer, `drop_if_orphaned` finds its patch later.
            stored = None
        if stored is not None and (place := place_of(name, stored)):
            self._drop_patch(place, name)
        self._rows[BLOB_PREFIX + name] = None if blob is None else self._value_for(name, blob)

    def drop_if_orphaned(self, key: bytes) -> None:
        """Delete a patch without a pointer, or a base without a patch. Raises `Corrupt`."""
        place = PatchPlace.of_key(key)
        if place.patch == BASE:
            self._released.setdefault(place, 0)
            return
        name = key[-DIGEST_SIZE:]
        if self._store.get(BLOB_PREFIX + name) != place.pointer:
            self._drop_patch(place, name)

    def operations(self) -> list[tuple[bytes, bytes | None]]:
        """Return the batch for the store. Deleting blobs takes no put, which a full disk needs."""
        unused = [base.base_key for base in self._released if not self._is_needed(base)]
        return [*self._rows.items(), *((key, None) for key in unused)]

    def _drop_patch(self, place: PatchPlace, name: bytes) -> None:
        self._rows[place.key(name)] = None
        self._released[place._replace(patch=BASE)] += 1

    def _is_needed(self, base: PatchPlace) -> bool:
        """Whether a base may have a patch after this batch."""
        if base.base in self._used[base.series]:
            return True
        limit = self._released[base] + 1
        try:
            patches = self._store.scan(base.base_prefix, b"", limit, end=base.base_key)
        except Corrupt:
            return True
        return any(key not in self._rows for key, _ in patches)

    def _value_for(self, name: bytes, blob: bytes) -> bytes:
        """Return the value for the row of a blob, and add the rows to which it points."""
        node = patchable_node(blob) if self._may_patch else None
        if node is None:
            return blob
        try:
            return self._patch(name, blob, node) or blob
        except Corrupt:  # The store has reported damage in this series. A whole blob avoids it.
            return blob

    def _patch(self, name: bytes, blob: bytes, node: TreeNode) -> bytes | None:
        """Add a patch, with a new base if none fits, and return its pointer."""
        series = series_of(node)
        free_number = FIRST
        for use in islice(self._bases(series), TRIED_BASES):
            free_number = min(free_number, use.place.base - 1)
            base = read_base(self._row, use.place)
            if base is None or len(base) > MAX_BASE_RATIO * len(blob):
                continue
            frame = compress(blob, base)
            if use.is_worth(frame):
                return self._add_patch(use, name, frame)
        base = base_of(node)
        if base is None:
            return None
        place = PatchPlace(series, free_number, BASE)
        self._rows[place.base_key] = base_frame = compress(base)
        return self._add_patch(_BaseUse(place, len(base_frame)), name, compress(blob, base))

    def _add_patch(self, use: _BaseUse, name: bytes, frame: bytes) -> bytes:
        place = use.place._replace(patch=use.place.patch - 1)
        spent = use.spent + len(frame)
        self._rows[place.key(name)] = SPENT.pack(spent) + frame
        self._used[place.series][place.base] = _BaseUse(place, spent)
        self.patches += 1
        return place.pointer

    def _bases(self, series: bytes) -> Iterator[_BaseUse]:
        """Yield the bases of a series, newest first, including those of this batch."""
        pending = sorted(self._used[series].values())
        after = b""
        while True:
            found = [use for use in pending if use.place.base_key > after]
            for key, value in self._store.scan(PREFIX + series, after, 1):
                place = PatchPlace.of_key(key)
                spent = len(value) if place.patch == BASE else SPENT.unpack_from(value)[0]
                found.append(_BaseUse(place, spent))
            if not found:
                return
            newest = min(found)
            yield newest
            after = newest.place.base_key

    def _row(self, key: bytes) -> bytes | None:
        return self._rows[key] if key in self._rows else self._store.get(key)
