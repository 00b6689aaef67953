"""The names of directories in the order of keys.

A volume stores entries in hash order, so sorting needs the whole directory. The sorted names of
large directories are therefore cached and updated from the journal. A request that is cancelled
while it sorts them leaves its progress to the next one.

Later pages cost time in proportion to their size, even while the directory changes.

An index keeps 32 leaves of 512 to 1,023 names in memory, and one name of every other leaf. The rest
is in a temporary file. A bucket caches its largest directory and 32 MiB of others, or less if its
share of the gateway's memory is smaller. Each counts as at most 6 MiB.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice

import trio

from dfs.client.session.session import Session
from dfs.errors import DfsError
from dfs.s3.store.sorted_names import SortedNames
from dfs.system.scratch import Scratch, ScratchSorter
from dfs.volume import items
from dfs.volume.items import DIR, REG
from dfs.volume.view import Txn

SMALL = 128  # entries below which a directory is not cached
RUN = 4096  # entries that are read or merged without yielding to other tasks
BUDGET = 32 << 20  # bytes of all cached indexes except the largest
MAX_MEMORY = 6 << 20  # bytes that an index counts at most, because the rest is on disk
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
        self.size = 0  # bytes that all names would take in memory
        self.failure: DfsError | None = None  # of a temporary file, which invalidates the index
        self.loaded_to: bytes | None = b""  # the key of the last entry read; None after the end
        self.changed: dict[bytes, None] = {}  # keys of entries that may have new names
        self.updating = trio.Lock()
        self._names = SortedNames()
        self._collected = ScratchSorter[bytes](Scratch())
        self._merged: Iterator[bytes] | None = None
        self.update(names)

    def page(self, first: bytes, limit: int) -> list[bytes]:
        """Return up to `limit` names from `first` on."""
        with self._valid():
            return self._names.page(first, limit)

    def add(self, name: bytes) -> None:
        """COMPAT(0.3): `update` with one name."""
        self.update([name])

    def update(self, names: Iterable[bytes]) -> None:
        """Insert the names that are not present."""
        with self._valid():
            self.size += _memory([name for name in names if self._names.add(name)])

    def discard(self, missing: Sequence[bytes]) -> None:
        """Remove names of one `page`, which the view lacks at this moment."""
        with self._valid():
            for name in missing:
                self._names.discard(name)
        self.size -= _memory(missing)

    def collect(self, names: Sequence[bytes]) -> None:
        """Keep names for `merge_some`. That is much cheaper than `update` in random order."""
        with self._valid():
            for name in names:
                self._collected.add(name)
        self.size += _memory(names)

    def merge_some(self) -> bool:
        """Insert the next collected names, and return whether there were any."""
        with self._valid():
            if self._merged is None:  # The iterator frees the sorter's file at its end.
                self._merged = iter(self._collected)
                del self._collected
            for name in (names := [*islice(self._merged, RUN)]):
                self._names.add(name)
        return bool(names)

    @contextmanager
    def _valid(self) -> Iterator[None]:
        if self.failure is not None:
            raise self.failure
        try:
            yield
        except DfsError as e:
            self.failure = e
            raise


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
                    # The budget counts only names, so changes must stay in proportion to them.
                    if len(index.changed) > min(MAX_CHANGES, SMALL + index.size // NAME_OVERHEAD):
                        del self._cached[key[: items.GROUP_SIZE]]

    async def get(self, ino: int) -> NameIndex:
        """Return an index with every name that the directory has had since before this call."""
        group = items.group(ino, items.ENTRY)
        if group in self._cached and self._cached[group].failure is not None:
            del self._cached[group]
        if group not in self._cached:
            page = await self._session.read(partial(_scan, group, b"", SMALL))
            if len(page) < SMALL:
                return NameIndex(await self._sorted_names(page))
        index = self._cached[group] = self._cached.pop(group, NameIndex([]))
        async with index.updating:
            await self._load(group, index)
            changed = list(index.changed)
            for at in range(0, len(changed), SMALL):
                await self._session.read(partial(self._update, index, changed[at : at + SMALL]))
                await trio.lowlevel.checkpoint()
        self._evict()
        return index

    async def _load(self, group: bytes, index: NameIndex) -> None:
        while index.loaded_to is not None:
            page = await self._session.read(partial(_scan, group, index.loaded_to, RUN))
            index.collect(await self._sorted_names(page))
            index.loaded_to = page[-1][0] if page else None
            if page:
                self._evict()
                await trio.lowlevel.checkpoint()
        while index.merge_some():
            await trio.lowlevel.checkpoint()

    async def _sorted_names(self, page: Sequence[tuple[bytes, bytes]]) -> list[bytes]:
        names: list[bytes] = []
        for at in range(0, len(page), SMALL):
            buckets = [value for _, value in page[at : at + SMALL]]
            names += await self._session.read(partial(self._names, buckets))
        return sorted(names)

    def _names(self, buckets: Iterable[bytes], txn: Txn) -> Iterable[bytes]:
        return self._naming(txn, [e for bucket in buckets for e in items.decode_entries(bucket)])

    def _update(self, index: NameIndex, keys: Sequence[bytes], txn: Txn) -> None:
        index.update(self._names(filter(None, map(txn.get, keys)), txn))
        for key in keys:
            index.changed.pop(key, None)

    def _evict(self) -> None:
        """Drop unused indexes. The largest is exempt, or each of its pages could sort it again."""
        sizes = {group: index.size for group, index in self._cached.items()}
        sizes.pop(max(sizes, key=sizes.__getitem__, default=b""), None)
        budget = min(BUDGET, self._session.nodes.allowance.limit)  # the volume's share of memory
        excess = sum(min(size, MAX_MEMORY) for size in sizes.values()) - budget
        for group in list(self._cached)[:-1]:
            if excess > 0 and group in sizes:
                excess -= min(self._cached.pop(group).size, MAX_MEMORY)


def _scan(group: bytes, after: bytes, limit: int, txn: Txn) -> list[tuple[bytes, bytes]]:
    return txn.scan(group, after, limit)


def _memory(names: Sequence[bytes]) -> int:
    return sum(map(len, names)) + NAME_OVERHEAD * len(names)
