"""SSTable: an immutable sorted file of keys and values (Bigtable, Chang et al., OSDI 2006).

    header   "dfs-sst\\0" | version u32 | zeros u32
    blocks   each: crc32 u32 | codec u8 | payload      codec 0: plain, 1: zstd
    filter   encoded Bloom filter of all keys
    shares   like a block's payload: the statistics of keys by first byte, see `policy.KeyShare`;
             present only if there are several kinds; older releases skip it
    index    crc32 u32 | codec u8 | payload like a block's: (first keys, offsets, last key)
    footer   magic | version u32 | index offset, index length, filter offset, filter length u64 |
             entries, tombstones, plain bytes u64 | filter crc u32 | footer crc u32

A block's plain payload is the MessagePack pair (keys, values), a deletion's value is nil.  The crc
covers codec and payload and is seeded with the block's offset, so that a block read from another
place is damage too.  Offsets has one more element than first keys: where the last block ends.
Version 2 is a table with values that expire: such a value is the pair (bytes, seconds since the
epoch).  Tables without any are written as version 1.
"""

import struct
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from copy import copy
from enum import Enum, auto
from typing import Any, Final, Literal, NamedTuple

import zstandard

from dfs.base.codec import unpack
from dfs.base.hashing import crc32
from dfs.env import Disk
from dfs.errors import Corrupt, DfsError, NotFound, RemoteProtocolError, StoreFailed
from dfs.metadata.store.memtable import Value
from dfs.metadata.store.tables import bloom
from dfs.metadata.store.tables.block_index import BYTES_PER_BLOCK, TableIndex
from dfs.metadata.store.tables.cache import Block, BlockCache

MAGIC = b"dfs-sst\0"
VERSIONS = (1, 2)
HEADER = struct.Struct("<8sII")
BLOCK = struct.Struct("<IB")  # crc, codec
FOOTER = struct.Struct("<8sI4Q3QI")  # then the crc
FOOTER_SIZE = FOOTER.size + 4
PLAIN, ZSTD = 0, 1

ENTRY = 84  # bytes of two object headers and two places in tuples
FILTER_BLOCK = 104  # bytes of an int of 512 bits and its place in a list
Part = Literal["index", "filter"]  # the attributes of a table that are loaded on demand


class _Absence(Enum):
    MISSING = auto()


MISSING: Final = _Absence.MISSING  # absent, as opposed to deleted

Shares = tuple[tuple[int, int, int, int], ...]  # kind, values, bytes, deletions: `policy.KeyShare`
MetaFields = tuple[str, int, int, int, int, bytes, bytes, int, int, Shares]  # of a `TableMeta`


class TableMeta(NamedTuple):
    """What the manifest knows of a table."""

    name: str
    size: int  # bytes of the file
    entries: int
    tombstones: int
    plain: int  # bytes of keys and values
    first: bytes  # keys below it are no longer of this table, even if the file has some
    last: bytes
    expiring: int = 0  # entries that expire
    expires: int = 0  # seconds since the epoch at which the last of them does
    # Not in the manifest, but in the table; empty if there is only one kind, or none is known.
    shares: Shares = ()


class _PerThread(threading.local):
    """Shared by all tables, because a decompressor is larger than a table's index."""

    def __init__(self) -> None:
        self.decompress = zstandard.ZstdDecompressor().decompress


_zstd = _PerThread()


class FilterReads:
    """What point reads of one level got from the filters of its tables."""

    __slots__ = ("false_positives", "hits", "negatives")

    def __init__(self) -> None:
        self.hits = 0  # the key was in the table
        self.negatives = 0  # the filter said no: no block was looked at
        self.false_positives = 0  # the filter said maybe, the block said no


class SSTable:
    """An open table.  The file stays readable while this object lives, even after its removal."""

    __slots__ = (
        "__weakref__", "_file", "_first_keys", "_index_size", "base", "filter", "index", "last",
        "meta", "on_filter_load", "on_load", "path", "reads",
    )  # fmt: skip

    def __init__(self, disk: Disk, prefix: str, meta: TableMeta, number: int) -> None:
        """Open the file; raises `NotFound`.  `number` is the table's own in its process's cache."""
        self.meta = meta
        self.last = meta.last
        self.path = disk.path(f"{prefix}/{meta.name}")
        self._file = disk.open(f"{prefix}/{meta.name}")
        self.base = number << 32  # block i has the cache key `base + i`
        self.index: TableIndex | None = None
        self.filter: list[int] | None = None
        self._index_size = 0  # known from the first load on
        self._first_keys: tuple[bytes, ...] = ()
        self.reads = FilterReads()
        # called with the size of a loaded index, and of a loaded filter
        self.on_load: Callable[[SSTable, int], None] | None = None
        self.on_filter_load: Callable[[SSTable, int], None] | None = None

    def cut(self, first: bytes) -> SSTable:
        """The same file, without the keys below `first`."""
        other = copy(self)
        other.meta = self.meta._replace(first=first)
        other.index = other.filter = None  # each has its own, so that the budget counts them
        return other

    def load(self) -> TableIndex:
        """Return the index, and read it if it is not in memory; raises `Corrupt`."""
        index = self.index
        if index is None:
            index = self.index = TableIndex(*self._read_index())
            self._index_size = index.size
            if self.on_load is not None:
                self.on_load(self, index.size)
        return index

    def load_filter(self) -> list[int]:
        """Return the filter, and read it if it is not in memory; raises `Corrupt`."""
        blocks = self.filter
        if blocks is None:
            _, _, at, length, crc = self._footer()
            data = self._pread(at, length, "filter")
            if crc32(data) != crc:
                raise Corrupt(f"{self.path}: damaged filter")
            blocks = self.filter = bloom.load(data)
            if self.on_filter_load is not None:
                self.on_filter_load(self, len(blocks) * FILTER_BLOCK)
        return blocks

    def memory_needed(self, block_bytes: int) -> int:
        """The bytes that index and filter take when loaded; an estimate before they were read."""
        meta = self.meta
        index = self._index_size or BYTES_PER_BLOCK * min(meta.entries, meta.plain // block_bytes)
        blocks = len(self.filter or ()) or meta.entries * bloom.BITS_PER_KEY // bloom.BLOCK_BITS
        return index + blocks * FILTER_BLOCK

    def learn(self) -> None:
        """Load the table's statistics by kind of key, if it has any. Raises `Corrupt`."""
        at, _, filter_at, filter_length, _ = self._footer()
        start = filter_at + filter_length
        if start < at:
            shares, _ = self._decode(start, at - start, "list of shares")
            self.meta = self.meta._replace(shares=shares)

    def _footer(self) -> tuple[int, int, int, int, int]:
        """(start, length) of the index and of the filter, and the filter's checksum."""
        size = self.meta.size
        data = self._pread(max(0, size - FOOTER_SIZE), FOOTER_SIZE, "footer")
        footer = data[: FOOTER.size]
        if crc32(footer) != int.from_bytes(data[FOOTER.size :], "little"):
            raise Corrupt(f"{self.path}: damaged footer")
        magic, version, at, length, filter_at, filter_length, *_, filter_crc = FOOTER.unpack(footer)
        if magic != MAGIC or version not in VERSIONS:
            raise Corrupt(f"{self.path}: format {magic!r} version {version}, this reads {VERSIONS}")
        return at, length, filter_at, filter_length, filter_crc

    def _read_index(self) -> tuple[tuple[bytes, ...], tuple[int, ...]]:
        at, length, *_ = self._footer()
        (first_keys, offsets, _last), _ = self._decode(at, length, "index")
        return first_keys, offsets

    def _pread(self, at: int, length: int, what: str) -> bytes:
        try:
            data = self._file.pread(length, at)
        except (StoreFailed, OSError) as e:
            raise Corrupt(f"{self.path}: cannot read the {what}: {e}") from e
        if len(data) != length:
            raise Corrupt(f"{self.path}: the {what} is truncated")
        return data

    def _decode(self, at: int, length: int, what: str) -> tuple[Any, int]:
        data = self._pread(at, length, what)
        crc, codec = BLOCK.unpack_from(data)
        payload = data[BLOCK.size :]
        if crc != crc32(payload, crc32(data[4:5], at & 0xFFFFFFFF)):
            raise Corrupt(f"{self.path}: damaged {what} at offset {at}")
        try:
            if codec == ZSTD:
                payload = _zstd.decompress(payload)
            value = unpack(payload)
        except (zstandard.ZstdError, RemoteProtocolError) as e:
            raise Corrupt(f"{self.path}: undecodable {what} at offset {at}: {e}") from e
        assert isinstance(value, tuple)  # noqa: S101 - the checksum says that we wrote it
        return value, len(payload)

    def block(self, i: int) -> Block:
        """Read and verify block `i`; raises `Corrupt` whose detail is `i`."""
        return self._block(i)[0]

    def _block(self, i: int) -> tuple[Block, int]:
        """Block `i`, and its bytes before decoding."""
        offsets = self.load().offsets
        at = offsets[i]
        try:
            (keys, values), plain = self._decode(at, offsets[i + 1] - at, f"block {i}")
        except Corrupt as e:
            raise Corrupt(str(e), i) from e
        return (keys, values), plain

    def _exact_keys(self) -> tuple[bytes, ...]:
        """The whole first keys. Only a job, or a damaged table until its salvage, keeps them."""
        if not self._first_keys:
            self._first_keys = self._read_index()[0]
        return self._first_keys

    def first_block(self, key: bytes) -> int:
        """Exactly the block that would hold a key; raises `Corrupt`."""
        return max(0, bisect_right(self._exact_keys(), key) - 1)

    def used_blocks(self) -> range:
        """Exactly the blocks that may hold keys from `meta.first` on; raises `Corrupt`."""
        return range(self.first_block(self.meta.first), len(self._exact_keys()))

    def range_of(self, i: int) -> tuple[bytes, bytes]:
        """[start, end) of the keys that block `i` may hold; raises `Corrupt`."""
        first_keys = self._exact_keys()
        end = first_keys[i + 1] if i + 1 < len(first_keys) else self.meta.last + b"\0"
        return max(first_keys[i], self.meta.first), end

    def find(self, key: bytes, hashed: list[bloom.KeyHash], cache: BlockCache) -> Value | _Absence:
        """Return the value, None for a deletion, or `MISSING`. Raises `Corrupt`.

        `hashed` caches the key's hash between tables, and starts empty. A cached block saves
        computing it. The key must not be below `meta.first`.
        """
        index = self.index
        if index is not None and not hashed:
            block = cache.get(self.base + index.last_candidate(key))
            if block is not None:
                keys, values = block
                at = bisect_right(keys, key)
                if at:
                    return values[at - 1] if keys[at - 1] == key else MISSING
        if not hashed:
            hashed.append(bloom.key_hash(key))
        n, mask = hashed[0]
        filters = self.filter or self.load_filter()
        if filters[n % len(filters)] & mask != mask:
            self.reads.negatives += 1
            return MISSING
        keys, values = self._block_of(key, cache)
        at = bisect_right(keys, key) - 1
        if keys[at] == key:
            self.reads.hits += 1
            return values[at]
        self.reads.false_positives += 1
        return MISSING

    def _block_of(self, key: bytes, cache: BlockCache) -> Block:
        i = max(0, self.load().last_candidate(key))
        try:
            block = cache.get(self.base + i) or self.cached_block(i, cache)
        except Corrupt:
            if self.range_of(i)[0] <= key:  # otherwise the damage does not concern this key
                raise
        else:
            if block[0][0] <= key:
                return block
        return self.cached_block(max(0, i - 1), cache)

    def cached_block(self, i: int, cache: BlockCache) -> Block:
        """Return block `i` through the cache."""
        block = cache.peek(self.base + i)
        if block is None:
            block, plain = self._block(i)
            cache.put(self.base + i, plain + ENTRY * len(block[0]), block)
        return block

    def scan(self, start: bytes) -> Iterator[Block]:
        """Yield the keys and values from `start` on, block by block, bypassing the cache."""
        start = max(start, self.meta.first)
        for n in self.load().blocks(start):
            keys, values = self.block(n)
            if keys[0] < start:
                skip = bisect_left(keys, start)
                keys = keys[skip:]
                values = values[skip:]
            if keys:
                yield keys, values


def open_table(disk: Disk, prefix: str, meta: TableMeta, number: int) -> SSTable:
    """Open a table; a file that is not there is `Corrupt`, because the manifest lists it."""
    try:
        return SSTable(disk, prefix, meta, number)
    except NotFound as e:
        raise Corrupt(f"{disk.path(f'{prefix}/{meta.name}')} is missing") from e
    except DfsError:
        raise
