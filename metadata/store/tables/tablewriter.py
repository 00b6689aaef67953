"""Writing an SSTable in one pass; `dfs.metadata.store.tables.table` describes the format."""

from collections.abc import Iterable

import zstandard

from dfs.base.codec import pack
from dfs.base.hashing import crc32
from dfs.env import Disk
from dfs.metadata.store.memtable import Value
from dfs.metadata.store.tables import bloom
from dfs.metadata.store.tables.table import (
    BLOCK,
    FOOTER,
    HEADER,
    MAGIC,
    PLAIN,
    ZSTD,
    Shares,
    TableMeta,
)

WRITE_BYTES = 1 << 20
# A share counts the items whose keys begin with the same byte. These are its fields.
_VALUES, _BYTES, _DELETIONS = range(3)


def _encode(payload: bytes, offset: int, compressor: zstandard.ZstdCompressor | None) -> bytes:
    codec = PLAIN
    if compressor is not None:
        small = compressor.compress(payload)
        if len(small) < len(payload) * 7 // 8:
            payload = small
            codec = ZSTD
    head = bytes([codec])
    return BLOCK.pack(crc32(payload, crc32(head, offset & 0xFFFFFFFF)), codec) + payload


def write_table(
    disk: Disk,
    name: str,
    items: Iterable[tuple[bytes, Value]],
    *,
    block_bytes: int,
    compression: int,
    table_bytes: int = 1 << 62,
    bits_per_key: float = bloom.BITS_PER_KEY,
) -> tuple[TableMeta | None, bytes | None]:
    """Write items (ascending, distinct keys) until the file has `table_bytes`; synced.

    `bits_per_key` is the size of the filter.  Memory is a few blocks, 12 bytes per key, and the
    index.

    Returns the table, None if there were no items, and the first key that did not fit, if any.
    """
    compressor = zstandard.ZstdCompressor(level=compression) if compression else None
    file = disk.open(name, create=True, truncate=True)
    try:
        out = [HEADER.pack(MAGIC, 1, 0)]
        waiting = HEADER.size  # bytes in `out`
        at = HEADER.size  # the offset of the next block
        first_keys: list[bytes] = []
        offsets: list[int] = []
        digests = bytearray()
        keys: list[bytes] = []
        values: list[Value] = []
        entries = tombstones = expiring = 0  # numbers of items
        plain = 0  # bytes of all keys and values before compression
        filled = 0  # bytes in the current block
        expires = 0  # the latest expiry
        kinds: dict[int, list[int]] = {}  # first byte of keys -> values, their bytes, deletions
        kind = -1
        share = [0, 0, 0]
        rest: bytes | None = None
        last = b""

        def end_block() -> int:
            nonlocal waiting, at, filled
            stored = _encode(pack((keys, values)), at, compressor)
            first_keys.append(keys[0])
            offsets.append(at)
            digests.extend(b"".join(map(bloom.digest, keys)))
            keys.clear()
            values.clear()
            filled = 0
            at += len(stored)
            out.append(stored)
            waiting += len(stored)
            if waiting >= WRITE_BYTES:
                file.append(out)
                file.fdatasync()  # or commits would queue behind one sync of all of it
                out.clear()
                waiting = 0
            return at

        for key, value in items:
            size = len(key)
            if isinstance(value, bytes):
                size += len(value)
            elif value is not None:
                data, _ = value
                size += len(data)
            if keys and filled + size > block_bytes:
                written = end_block()
                if written >= table_bytes:
                    rest = key
                    break
            if key[:1] != last[:1] or not entries:
                kind = key[0] if key else 0
                share = kinds.setdefault(kind, [0, 0, 0])
            if value is None:
                share[_DELETIONS] += 1
            else:
                share[_VALUES] += 1
                share[_BYTES] += size
            if not isinstance(value, bytes):
                if value is None:
                    tombstones += 1
                else:
                    expiring += 1
                    _, expiry = value
                    expires = max(expires, expiry)
            keys.append(key)
            values.append(value)
            filled += size + 8
            plain += size
            entries += 1
            last = key
        if keys:
            end_block()
        if not entries:
            disk.unlink(name)
            return None, None
        offsets.append(at)
        filters = bloom.build(digests, bits_per_key)
        version = 2 if expiring else 1
        counts = (entries, tombstones, plain)
        shares: Shares = ()
        if len(kinds) > 1:
            shares = tuple(
                (first_byte, counted[_VALUES], counted[_BYTES], counted[_DELETIONS])
                for first_byte, counted in kinds.items()
            )
        out.append(_finish(version, first_keys, offsets, last, filters, shares, counts))
        file.append(out)
        file.fdatasync()
        size = file.size()
    finally:
        file.close()
    directory, _, short = name.rpartition("/")
    disk.sync_dir(directory)
    numbers = (entries, tombstones, plain, first_keys[0], last, expiring, expires)
    return TableMeta(short, size, *numbers, shares), rest


def _finish(
    version: int,
    first_keys: list[bytes],
    offsets: list[int],
    last: bytes,
    filters: bytes,
    shares: Shares,
    counts: tuple[int, int, int],
) -> bytes:
    at = offsets[-1]
    known = _encode(pack(shares), at + len(filters), None) if shares else b""
    index_at = at + len(filters) + len(known)
    index = _encode(pack((first_keys, offsets, last)), index_at, zstandard.ZstdCompressor(level=1))
    footer = FOOTER.pack(
        MAGIC, version, index_at, len(index), at, len(filters), *counts, crc32(filters)
    )
    return filters + known + index + footer + crc32(footer).to_bytes(4, "little")
