"""Snapshots of a store, for reads that span several awaits."""

from collections.abc import Iterator
from typing import Self

from dfs.errors import InvalidArgument
from dfs.metadata.store.reader import StoreReader

SCAN_LIMIT = 1000

Item = tuple[bytes, bytes]


class StoreSnapshot:
    """A consistent view of the store, in which values also do not expire.

    It keeps its memtables in memory and its tables open until it and its iterators are closed or
    dropped. The kernel frees the space of replaced tables when their last reader is gone.
    """

    __slots__ = ("_reader",)

    def __init__(self, reader: StoreReader) -> None:
        self._reader: StoreReader | None = reader

    def _open(self) -> StoreReader:
        if self._reader is None:
            raise InvalidArgument("the snapshot is closed; take another one")
        return self._reader

    def get(self, key: bytes) -> bytes | None:
        """See `Store.get`."""
        return self._open().get(key)

    def scan(
        self,
        prefix: bytes,
        after: bytes = b"",
        limit: int = SCAN_LIMIT,
        *,
        end: bytes = b"",
        skip_lost: bool = False,
        max_bytes: int = 0,
    ) -> list[Item]:
        """See `Store.scan`."""
        start, stop = bounds(prefix, after, end)
        return self._open().scan(start, stop, limit, skip_lost=skip_lost, max_bytes=max_bytes)

    def iterate(
        self,
        prefix: bytes = b"",
        after: bytes = b"",
        end: bytes = b"",
        *,
        skip_lost: bool = False,
    ) -> Iterator[Item]:
        """See `Store.iterate`."""
        start, stop = bounds(prefix, after, end)
        return _items(self._open(), start, stop, skip_lost)

    def close(self) -> None:
        """Release the snapshot. Running iterators continue, and a second call does nothing."""
        self._reader = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


def _items(reader: StoreReader, start: bytes, end: bytes, skip_lost: bool) -> Iterator[Item]:
    for stretch in reader.stretches(start, end, skip_lost=skip_lost):
        yield from stretch


def bounds(prefix: bytes, after: bytes, end: bytes) -> tuple[bytes, bytes]:
    """[start, end) of the keys with a prefix, above one key and below another if given."""
    start = max(prefix, after + b"\0") if after else prefix
    stop = prefix_end(prefix)
    if end:
        stop = min(end, stop) if stop else end
    return start, stop


def prefix_end(prefix: bytes) -> bytes:
    """The first key after all keys with the prefix; empty if there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b""
