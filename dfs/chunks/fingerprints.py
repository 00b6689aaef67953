"""Decides whether some plain bytes equal a range of a chunk, without the chunk's data.

For a whole block, the header's digest suffices. Where that covers stored bytes, the candidate is
compressed and encrypted as the block was. Another version of zstd may compress differently, which
makes equal bytes look different, but never the reverse.

After an overwrite, a file uses only a part of a block. A chunkserver then computes a *range digest*
from the verified block. The range lies within one *unit*, which is a page or else a block.

    unit                     range digest
    not sealed               BLAKE3 of the plain range
    sealed, not compressed   the unit's seed, and BLAKE3 of the range of its ciphertext
    sealed and compressed    BLAKE3 of the stored unit, so the candidate must be the whole unit
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from zstandard import ZstdCompressor

from dfs.base.hashing import digest
from dfs.chunks import pages
from dfs.chunks.format import LEVEL, read_unit
from dfs.chunks.header import (
    BLOCK,
    COMPRESSED,
    DIGEST,
    OVERHEAD,
    Buffer,
    ChunkHeader,
    FragmentHeader,
)
from dfs.errors import InvalidArgument

if TYPE_CHECKING:
    from dfs.chunks.sealing import Sealer

_SEED = 16  # `sealing.SEED`; a chunkserver does not load that module's ciphers


class Fingerprint(NamedTuple):
    """Recognizes `length` bytes. `matches` takes `size` bytes that begin `before` bytes earlier."""

    length: int
    before: int
    size: int
    matches: Callable[[bytes], bool]


def block_fingerprint(
    header: ChunkHeader, offset: int, length: int, sealer: "Sealer | None"
) -> Fingerprint:
    """Return the fingerprint of a range within a block, from any header but one of parity."""
    number, before = divmod(offset, BLOCK)
    matches = partial(_is_block, header, number, sealer if header.sealed else None)
    return Fingerprint(length, before, header.block_length(number), matches)


def _is_block(header: ChunkHeader, number: int, sealer: "Sealer | None", data: bytes) -> bool:
    is_compressed = bool(header.stored[number] & COMPRESSED)
    if header.page_index:
        compressor = ZstdCompressor(level=LEVEL) if is_compressed else None
        table, _, _ = pages.encode_block(number, memoryview(data), compressor, sealer)
        return header.page_index.startswith(digest(table), number * DIGEST)
    if is_compressed and (header.sealed or isinstance(header, FragmentHeader)):
        data = ZstdCompressor(level=LEVEL).compress(data)
    if sealer is not None:
        data = sealer.seal(number, data, compressed=is_compressed)
    return digest(data) == header.digest(number)


def range_digests(
    answer: Buffer, chunk_id: bytes, first_block: int, ranges: Iterable[tuple[int, int]]
) -> list[bytes]:
    """Return the digest of each (offset, length), given a header and blocks from `first_block` on.

    Raises `Corrupt`, or `InvalidArgument` for a range that is not within one unit of the chunk.
    """
    header = ChunkHeader.parse(answer)
    header.verify_id(chunk_id)
    if isinstance(header, FragmentHeader) and header.index >= header.scheme.k:
        raise InvalidArgument("a parity fragment has no plain bytes")
    unit = read_unit(chunk_id)
    blocks: dict[int, memoryview] = {}
    found = []
    for offset, length in ranges:
        header.check_range(offset, length)
        number, skip = divmod(offset, BLOCK)
        if number not in header.held or not 0 < length <= unit - offset % unit:
            raise InvalidArgument(f"bytes {offset}+{length} are not within one block or page")
        if number not in blocks:
            at = header.size + header.offsets[number] - header.offsets[first_block]
            stored = memoryview(answer)[at : at + header.stored_length(number)]
            blocks[number] = memoryview(header.block(number, stored))
        if header.sealed:
            found.append(_sealed_digest(header, blocks[number], offset, length))
        else:
            found.append(digest(blocks[number][skip : skip + length]))
    return found


def _sealed_digest(header: ChunkHeader, stored: memoryview, offset: int, length: int) -> bytes:
    number, skip = divmod(offset, BLOCK)
    plain_size = header.block_length(number)
    if header.page_index:
        page, skip = divmod(skip, pages.PAGE)
        sizes = pages.LENGTHS[pages.page_count(plain_size)].unpack_from(stored)
        at = len(sizes) * pages.PER_PAGE + sum(sizes[:page])
        stored = stored[at : at + sizes[page]]
        plain_size = min(pages.PAGE, plain_size - page * pages.PAGE)
    if len(stored) < plain_size + OVERHEAD:
        return digest(stored)
    return bytes(stored[:_SEED]) + digest(stored[_SEED + skip : _SEED + skip + length])


def range_fingerprint(
    range_digest: bytes,
    chunk_id: bytes,
    chunk_length: int,
    place: tuple[int, int],
    sealer: "Sealer | None",
) -> Fingerprint:
    """Return the fingerprint of an (offset, length) from its result of `range_digests`."""
    offset, length = place
    if sealer is None:
        return Fingerprint(length, 0, length, lambda data: digest(data) == range_digest)
    unit = read_unit(chunk_id)
    number, before = divmod(offset, unit)
    seed = range_digest[:-DIGEST]

    def is_range(data: bytes) -> bool:
        return seed + sealer.digest_ciphertext(number, seed, before, data) == range_digest

    def is_unit(data: bytes) -> bool:
        packed = ZstdCompressor(level=LEVEL).compress(data)
        return digest(sealer.seal(number, packed, compressed=True)) == range_digest

    if seed:
        return Fingerprint(length, 0, length, is_range)
    return Fingerprint(length, before, min(unit, chunk_length - number * unit), is_unit)
