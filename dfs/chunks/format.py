"""The encoding of a chunk: up to 4 MiB of file data that can be verified block by block.

A chunk consists of 64 KiB blocks, which are verified and compressed separately. Its ID is
`BLAKE3(salt | u32 plain length | digests of the blocks)`. The header contains the digests, so the
header and any subset of blocks can be verified against the ID (a two-level Merkle tree).

The salt belongs to a family of volumes and is needed to compute an ID, so unrelated volumes share
no chunks. The ID of an unencrypted chunk does not depend on compression. `dfs.base.ids` describes
how an ID carries a replication factor, and `dfs.chunks.fragments` how a chunk is erasure-coded.

The header is big-endian, and is followed by the stored blocks:

    magic     4   b"DFSC"
    version   u8  1, or 2: the blocks are sealed (`dfs.chunks.sealing`); 5 and 6 are paged
    flags     u8  0
    reserved  u16 0
    length    u32 plain bytes, 1..4 MiB
    salt      16
    stored    u32 a block: stored length; top bit = one zstd frame with its content size
    digest    32  a block: BLAKE3 of the plain block; of the stored one where blocks are sealed

An encrypted (*sealed*) chunk can thus be verified without the key, but its ID depends on
compression. All functions work on views, and never copy raw chunk data except to decompress.

A *paged* chunk can also be read in pages of 8 KiB. `dfs.chunks.pages` describes its blocks, the
rest of its header, and its ID, which depends on compression too. A long read copies its data once.
"""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from blake3 import blake3
from zstandard import ZstdCompressor, ZstdDecompressor

from dfs.base.ids import WHOLE, index_of, is_paged, scheme_of
from dfs.chunks import fragments, pages
from dfs.chunks.compression import pays
from dfs.chunks.excerpts import EXCERPT_MAGIC, decode_excerpt
from dfs.chunks.header import (
    BLOCK,
    COMPRESSED,
    DIGEST,
    FIXED,
    FIXED_SIZE,
    LENGTH,
    MAGIC,
    MAX_CHUNK,
    OVERHEAD,
    PAGED,
    PER_BLOCK,
    SALT_SIZE,
    SEALED,
    VERSION,
    Buffer,
    ChunkHeader,
    FragmentHeader,
    block_count,
    header_size,
    make_id,
    read_header,
)
from dfs.chunks.pages import PAGE
from dfs.errors import Corrupt, InvalidArgument

if TYPE_CHECKING:
    from dfs.chunks.sealing import Sealer

__all__ = [
    "BLOCK",
    "COMPRESSED",
    "DIGEST",
    "FIXED_SIZE",
    "MAGIC",
    "MAX_CHUNK",
    "MAX_ENCODED",
    "OVERHEAD",
    "PAGE",
    "PER_BLOCK",
    "SALT_SIZE",
    "SEALED",
    "VERSION",
    "Buffer",
    "ChunkHeader",
    "block_count",
    "decode",
    "decode_range",
    "encode",
    "header_size",
    "make_id",
    "read_header",
    "read_unit",
    "verify",
]

LEVEL = 1  # zstd level: the one that keeps up with a network
MAX_INCOMPRESSIBLE = 4  # incompressible blocks after which the rest of a chunk is stored raw
MAX_ENCODED = (  # a sealed, paged chunk
    MAX_CHUNK
    + header_size(MAX_CHUNK)
    + pages.index_size(block_count(MAX_CHUNK))
    + pages.page_count(MAX_CHUNK) * (pages.PER_PAGE + OVERHEAD)
)


def read_unit(chunk_id: bytes) -> int:
    """The plain bytes that are fetched and verified together: a page or a block."""
    return PAGE if is_paged(chunk_id) else BLOCK


# --------------------------------------------------------------------------------------- encoding


def _blocks(pieces: Sequence[Buffer]) -> Iterator[list[memoryview]]:
    """Cut a list of buffers in blocks; a block is the list of views that make it up."""
    block: list[memoryview] = []
    remaining = BLOCK
    for piece in pieces:
        view = memoryview(piece).cast("B")
        at = 0
        size = len(view)
        while at < size:
            part = view[at : at + remaining]
            block.append(part)
            at += len(part)
            remaining -= len(part)
            if not remaining:
                yield block
                block = []
                remaining = BLOCK
    if block:
        yield block


def encode(
    data: Buffer | Sequence[Buffer],
    salt: bytes,
    *,
    compress: bool = True,
    sealer: "Sealer | None" = None,
    paged: bool = False,
) -> tuple[bytes, list[Buffer]]:
    """Encode plain data, 1 byte to 4 MiB, into `(chunk id, buffers)`; buffers[0] is the header.

    The raw buffers are views of `data`: it must not change while they are in use.  Compression is
    tried on the first block; data that does not shrink there is stored as it is and costs its
    hash only.  Raises `InvalidArgument` for a size or salt outside the limits.
    """
    pieces = [data] if isinstance(data, bytes | bytearray | memoryview) else list(data)
    length = sum(memoryview(p).nbytes for p in pieces)
    if not 0 < length <= MAX_CHUNK:
        raise InvalidArgument(f"a chunk has 1..{MAX_CHUNK} bytes, not {length}")
    if len(salt) != SALT_SIZE:
        raise InvalidArgument(f"a chunk salt has {SALT_SIZE} bytes, not {len(salt)}")
    compressor = ZstdCompressor(level=LEVEL) if compress else None
    if paged:
        return _encode_paged(pieces, length, salt, compressor, sealer)
    if sealer is not None:
        return _encode_sealed(pieces, length, salt, compressor, sealer)
    failures = 0
    stored = bytearray()
    digests = bytearray()
    out: list[Buffer] = [b""]  # the header's place
    squeezed = False
    for block in _blocks(pieces):
        size = 0
        hasher = blake3(block[0])
        for part in block:
            size += len(part)
        for part in block[1:]:
            hasher.update(part)
        digests += hasher.digest()
        if compressor is not None:
            packed = compressor.compress(block[0] if len(block) == 1 else b"".join(block))
            if pays(len(packed), size):
                stored += LENGTH.pack(len(packed) | COMPRESSED)
                out.append(packed)
                squeezed = True
                continue
            failures += 1
            if not squeezed or failures >= MAX_INCOMPRESSIBLE:
                compressor = None
        stored += LENGTH.pack(size)
        out += block
    if not squeezed:  # the caller's own buffers, instead of 64 views of them
        out[1:] = [p for p in pieces if memoryview(p).nbytes]
    fixed = FIXED.pack(MAGIC, VERSION, 0, 0, length, salt)
    out[0] = b"".join((fixed, stored, digests))
    return make_id(salt, length, bytes(digests)), out


def _encode_sealed(
    pieces: Sequence[Buffer],
    length: int,
    salt: bytes,
    compressor: ZstdCompressor | None,
    sealer: "Sealer",
) -> tuple[bytes, list[Buffer]]:
    stored = bytearray()
    digests = bytearray()
    out: list[Buffer] = [b""]
    failures = 0
    for i, parts in enumerate(_blocks(pieces)):
        block: Buffer = parts[0] if len(parts) == 1 else b"".join(parts)
        flag = 0
        if compressor is not None:
            packed = compressor.compress(block)
            if pays(len(packed), len(block)):
                block = packed
                flag = COMPRESSED
            else:
                failures += 1
                if failures >= MAX_INCOMPRESSIBLE:
                    compressor = None
        sealed = sealer.seal(i, block, compressed=bool(flag))
        stored += LENGTH.pack(len(sealed) | flag)
        digests += blake3(sealed).digest()
        out.append(sealed)
    fixed = FIXED.pack(MAGIC, SEALED, 0, 0, length, salt)
    out[0] = b"".join((fixed, stored, digests))
    return make_id(salt, length, bytes(digests)), out


def _encode_paged(
    pieces: Sequence[Buffer],
    length: int,
    salt: bytes,
    compressor: ZstdCompressor | None,
    sealer: "Sealer | None",
) -> tuple[bytes, list[Buffer]]:
    stored = bytearray()
    digests = bytearray()
    tables = bytearray()
    out: list[Buffer] = []
    failures = 0
    for i, parts in enumerate(_blocks(pieces)):
        block = parts[0] if len(parts) == 1 else memoryview(b"".join(parts))
        table, body, is_compressed = pages.encode_block(i, block, compressor, sealer)
        failures += not is_compressed
        if failures >= MAX_INCOMPRESSIBLE:
            compressor = None
        stored += LENGTH.pack((len(table) + len(body)) | (COMPRESSED if is_compressed else 0))
        hasher = blake3(table)
        tables += hasher.digest()
        digests += hasher.update(body).digest()
        out += table, body
    fixed = FIXED.pack(MAGIC, (SEALED if sealer else VERSION) + PAGED, 0, 0, length, salt)
    page_index = pages.make_index(tables, stored + digests)
    header = b"".join((fixed, stored, digests, page_index))
    return pages.make_paged_id(fixed, page_index[len(tables) :]), [header, *out]


# --------------------------------------------------------------------------------------- decoding


def verify(encoded: Buffer, chunk_id: bytes, into: memoryview | None = None) -> ChunkHeader:
    """Verify the header and all blocks of a chunk or fragment against its ID; raises `Corrupt`.

    The ID of a stripe matches the whole chunk that was split into it, which is what backups hold.
    If `into` is given, each block is copied there and verified while it is in the CPU cache.
    """
    view = memoryview(encoded)
    header = ChunkHeader.parse(view)
    scheme = scheme_of(chunk_id) if index_of(chunk_id) == WHOLE else None
    if scheme is None or isinstance(header, FragmentHeader):
        header.verify_id(chunk_id)
    size = header.size
    if len(view) != size + header.stored_size:
        raise Corrupt(f"{len(view)} bytes for a chunk of {size + header.stored_size}")
    if into is not None:
        into[:size] = view[:size]
    decompressor = ZstdDecompressor() if max(header.stored) & COMPRESSED else None
    offsets = header.offsets
    for i in header.held:
        start = size + offsets[i]
        end = size + offsets[i + 1]
        if into is not None:
            into[start:end] = view[start:end]
        header.verify_block(i, (view if into is None else into)[start:end], decompressor)
    if scheme is not None and fragments.split([view], scheme)[0] != chunk_id:
        raise Corrupt(f"the data of stripe {chunk_id.hex()[:16]} does not match its id")
    return header


def decode(encoded: Buffer, chunk_id: bytes, sealer: "Sealer | None" = None) -> bytes:
    """The plain data of a whole encoded chunk, verified; for tools and tests (it copies)."""
    if scheme_of(chunk_id):
        chunk_id = verify(encoded, chunk_id).chunk_id
    length = ChunkHeader.parse(encoded).length
    return bytes(decode_range(encoded, chunk_id, 0, length, sealer))


def decode_range(
    answer: Buffer, chunk_id: bytes, offset: int, length: int, sealer: "Sealer | None" = None
) -> Buffer:
    """Verified plain bytes `[offset, offset + length)` from a server's answer.

    `answer` is the range's excerpt (`dfs.chunks.excerpts`), or the header and exactly the blocks
    that cover the range. The result may be a view of it. Raises `Corrupt`, or `InvalidArgument`
    when the range leaves the chunk.
    """
    if answer[: len(EXCERPT_MAGIC)] == EXCERPT_MAGIC:
        return decode_excerpt(answer, chunk_id, offset, length, sealer)
    header = ChunkHeader.parse(answer)
    header.verify_id(chunk_id)
    header.check_range(offset, length)
    header.sealer = sealer
    return header.range(offset, length, memoryview(answer)[header.size :])
