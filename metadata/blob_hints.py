"""The hints of blobs: durable marks on the blobs that a node has yet to write to their replicas.

A hint is the row `o` + hash, whose value is the format number. It names no target, because the hash
and the current map determine the replicas. It never expires, because a blob cannot be outdated.
"""

from collections.abc import Iterable
from typing import NamedTuple

from dfs.base.hashing import partition_of
from dfs.metadata.store.engine import Store

PREFIX = b"o"
FORMAT = b"\x01"
PAGE = 1000  # rows read at once


class BlobHint(NamedTuple):
    """A hint as it was at one moment."""

    name: bytes
    serial: int  # changes whenever a writer relies on the hint again


class BlobHints:
    """The hints in a store, indexed in memory. Only one task at a time may change them."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._partitions: dict[int, dict[bytes, int]] = {}
        self._serial = 0

    def load(self) -> None:
        """Read the hints. If corruption hides one, the blob's other holders still have theirs."""
        after = b""
        while rows := self._store.scan(PREFIX, after, PAGE, skip_lost=True):
            self._index(row[1:] for row, _ in rows)
            after = rows[-1][0]

    def __len__(self) -> int:
        return sum(map(len, self._partitions.values()))

    def __contains__(self, name: bytes) -> bool:
        return name in self._partitions.get(partition_of(name), ())

    def partitions(self) -> list[int]:
        """The partitions that have hints."""
        return list(self._partitions)

    def of(self, partitions: Iterable[int]) -> list[BlobHint]:
        """The hints of these partitions."""
        return [BlobHint(*x) for p in partitions for x in self._partitions.get(p, {}).items()]

    def is_current(self, hint: BlobHint) -> bool:
        """Whether the hint exists, and has not been added again since it was read."""
        return self._partitions.get(partition_of(hint.name), {}).get(hint.name) == hint.serial

    async def add(self, names: list[bytes]) -> None:
        """Add hints, which are durable after the store's next sync."""
        await self._store.batch(
            [(PREFIX + name, FORMAT) for name in names], sync=False, essential=True
        )
        self._index(names)

    async def remove(self, names: Iterable[bytes]) -> None:
        """Remove those of the hints that exist. One that a crash revives is delivered again."""
        found = [name for name in dict.fromkeys(names) if name in self]
        if found:
            await self._store.batch([(PREFIX + name, None) for name in found], sync=False)
        for name in found:
            partition = partition_of(name)
            del self._partitions[partition][name]
            if not self._partitions[partition]:
                del self._partitions[partition]

    def _index(self, names: Iterable[bytes]) -> None:
        self._serial += 1
        for name in names:
            self._partitions.setdefault(partition_of(name), {})[name] = self._serial
