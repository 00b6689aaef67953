"""The names of directories in the order of keys.

A volume stores entries in hash order, so sorting needs the whole directory. The sorted names of
large directories are therefore cached and updated from the journal.
"""

import heapq
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import islice

import trio

from dfs.client.session.session import Session
from dfs.volume import items
from dfs.volume.items import DIR, REG
from dfs.volume.view import Txn

SMALL = 128  # entries below which a directory is not cached
RUN = 4096  # entries that are read or merged without yielding to other tasks
BUDGET = 32 << 20  # bytes of all cached indexes except the largest
NAME_OVERHEAD = 48  # bytes of memory per name, besides its characters
MAX_CHANGES = 20_000  # changed entries after which an unused index is dropped

Entries = Sequence[tuple[bytes, int, int]]  # (name, inode, type)
Naming = Callable[[Txn, Entries], Iterable[bytes]]


def key_names(_txn: Txn, entries: Entries) -> list[bytes]:
    """Return the names of files and, with `/` appended, those of subdirectories."""
    return [name + b"/" if kind == DIR else name for name, _, kind in entries if kind in (DIR, REG)]


class NameIndex:
    """The sorted names of one directory's entries.

    The journal does not say which name a removed entry had. The index therefore keeps a removed
    name until a reader finds it missing and calls `discard`.
    """

    def __init__(self, names: list[bytes]) -> None:
        self.names = names
        self.memory = 0  # bytes
        self.loaded = False
        self.changed: dict[bytes, None] = {}  # keys of entries that may have new names
        self.updating = trio.Lock()

    def page(self, first: bytes, limit: int) -> list[bytes]:
        """Return up to `limit` names from `first` on."""
        at = bisect_left(self.names, first)
        return self.names[at : at + limit]

    def add(self, name: bytes) -> None:
        """Insert a name unless it is present."""
        at = bisect_left(self.names, name)
        if self.names[at : at + 1] != [name]:
            self.names.insert(at, name)
            self.memory += _memory([name])

    def discard(self, missing: Sequence[bytes]) -> None:
        """Remove sorted names of one `page`, which the view lacks at this moment."""
        if missing:
            span = slice(*(bisect_left(self.names, n) for n in (missing[0], missing[-1] + b"\0")))
            gone = set(missing)
            self.names[span] = [name for name in self.names[span] if name not in gone]
            self.memory -= _memory(missing)


class NameIndexes:
    """The cache of the indexes of one session."""

    def __init__(self, session: Session, naming: Naming = key_names) -> None:
        """`naming` gives entries the names by which they sort. Such a name must never change."""
        self._naming = naming
        self._session = session
        self._cached: dict[bytes, NameIndex] = {}  # by group of entries, least recently used first
        session.on_change(self._on_change)
        session.on_own_commit(self._on_change)

    def _on_change(self, keys: Sequence[bytes] | None) -> None:
        if keys is None:
            self._cached.clear()
        elif self._cached:
            for key in keys:
                if index := self._cached.get(key[: items.GROUP_SIZE]):
                    index.changed[key] = None
                    if len(index.changed) > MAX_CHANGES:
                        del self._cached[key[: items.GROUP_SIZE]]

    async def get(self, ino: int) -> NameIndex:
        """Return an index with every name that the directory has had since before this call."""
        group = items.group(ino, items.ENTRY)
        if group not in self._cached:
            page = await self._session.read(partial(_scan, group, b"", SMALL))
            if len(page) < SMALL:
                return NameIndex(await self._sorted_names(page))
        index = self._cached[group] = self._cached.pop(group, NameIndex([]))
        async with index.updating:
            if not index.loaded:
                await self._load(group, index)
            changed = list(index.changed)
            for at in range(0, len(changed), SMALL):
                await self._session.read(partial(self._update, index, changed[at : at + SMALL]))
                await trio.lowlevel.checkpoint()
        self._evict()
        return index

    async def _load(self, group: bytes, index: NameIndex) -> None:
        runs, after = [], b""
        while page := await self._session.read(partial(_scan, group, after, RUN)):
            runs.append(await self._sorted_names(page))
            after = page[-1][0]
            await trio.lowlevel.checkpoint()
        index.names, index.memory = [], 0
        merged = heapq.merge(*runs)
        while names := list(islice(merged, RUN)):
            index.names += names
            index.memory += _memory(names)
            await trio.lowlevel.checkpoint()
        index.loaded = True

    async def _sorted_names(self, page: Sequence[tuple[bytes, bytes]]) -> list[bytes]:
        names: list[bytes] = []
        for at in range(0, len(page), SMALL):
            buckets = [value for _, value in page[at : at + SMALL]]
            names += await self._session.read(partial(self._names, buckets))
        return sorted(names)

    def _names(self, buckets: Iterable[bytes], txn: Txn) -> Iterable[bytes]:
        return self._naming(txn, [e for bucket in buckets for e in items.decode_entries(bucket)])

    def _update(self, index: NameIndex, keys: Sequence[bytes], txn: Txn) -> None:
        for name in self._names(filter(None, map(txn.get, keys)), txn):
            index.add(name)
        for key in keys:
            index.changed.pop(key, None)

    def _evict(self) -> None:
        """Drop unused indexes. The largest is exempt, or each of its pages could sort it again."""
        sizes = {group: index.memory for group, index in self._cached.items()}
        sizes.pop(max(sizes, key=sizes.__getitem__, default=b""), None)
        excess = sum(sizes.values()) - BUDGET
        for group in list(self._cached)[:-1]:
            if excess > 0 and group in sizes:
                excess -= self._cached.pop(group).memory
        if excess > 0:  # the index in use exceeds the budget too, so it becomes the exempt one
            self._cached = dict([self._cached.popitem()])


def _scan(group: bytes, after: bytes, limit: int, txn: Txn) -> list[tuple[bytes, bytes]]:
    return txn.scan(group, after, limit)


def _memory(names: Sequence[bytes]) -> int:
    return sum(map(len, names)) + NAME_OVERHEAD * len(names)
