"""The headers of chunks and fragments, which locate and verify their blocks.

`dfs.chunks.format` and `dfs.chunks.fragments` describe the two layouts, and `dfs.chunks.pages`
what their paged forms add.

A chunk consists of *blocks* of 64 KiB, of which the last may be shorter. *Plain* bytes are the
user's data, and *stored* bytes are what compression and encryption make of them. A *sealed* block
is encrypted, and a *raw* block is stored as it is. In a whole chunk that is neither sealed nor
paged, the digests cover the plain bytes. Otherwise they cover the stored bytes, so that
verification needs no key.
"""

import struct
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import TYPE_CHECKING

from blake3 import blake3
from zstandard import ZstdDecompressor

from dfs.base.ids import WHOLE, Scheme, copies_of, fragment_id, with_copies, with_scheme
from dfs.chunks import pages
from dfs.chunks.compression import decompress
from dfs.errors import Corrupt, Forbidden, InvalidArgument

if TYPE_CHECKING:
    from dfs.chunks.sealing import Sealer

Buffer = bytes | bytearray | memoryview

BLOCK = 64 << 10
MAX_CHUNK = 4 << 20
SALT_SIZE = 16
DIGEST = 32
MAGIC = b"DFSC"
VERSION, SEALED = 1, 2  # the versions of whole chunks
FRAGMENT, SEALED_FRAGMENT = 3, 4  # the versions of fragments
PAGED = 4  # is added to each of these versions for its paged form
SEALED_VERSIONS = SEALED, SEALED_FRAGMENT, SEALED + PAGED, SEALED_FRAGMENT + PAGED
_WHOLE_VERSIONS = VERSION, SEALED, VERSION + PAGED, SEALED + PAGED
_FRAGMENT_VERSIONS = FRAGMENT, SEALED_FRAGMENT, FRAGMENT + PAGED, SEALED_FRAGMENT + PAGED
COMPRESSED = 1 << 31  # a flag in the stored length of a block

# Magic, version, fragment index, k << 8 | m, plain length, salt. A whole chunk has 0 for the index
# and for k and m.
FIXED = struct.Struct(">4sBBHI16s")
FIXED_SIZE = FIXED.size
_INDEX_AT = 5  # the offset of a fragment's index
LENGTH = struct.Struct(">I")
PER_BLOCK = 4 + DIGEST  # header bytes for a block: its stored length and its digest
OVERHEAD = 32  # bytes by which a block, or a page, grows when it is sealed
NO_KEY = "this data is encrypted, and no key was provided"


def block_count(length: int) -> int:
    """Number of blocks of a chunk of `length` plain bytes."""
    return -(-length // BLOCK)


def header_size(length: int) -> int:
    """Size of the header of a chunk of `length` plain bytes, without a page index."""
    return FIXED_SIZE + block_count(length) * PER_BLOCK


def make_id(salt: bytes | memoryview, length: int, digests: bytes | memoryview) -> bytes:
    """Chunk id from the salt, the plain length and the concatenated digests of the blocks."""
    hasher = blake3(salt)
    hasher.update(LENGTH.pack(length))
    hasher.update(digests)
    return hasher.digest()


class ChunkHeader:
    """A parsed chunk header, which locates and verifies the blocks.

    Parsing checks only the structure, so call `verify_id` before trusting the content. `block` and
    `plain` then verify data against the digests.
    """

    __slots__ = (
        "digests",
        "held",
        "length",
        "offsets",
        "page_index",
        "salt",
        "sealed",
        "sealer",
        "size",
        "stored",
    )

    def __init__(
        self,
        length: int,
        salt: bytes,
        stored: tuple[int, ...],
        digests: memoryview,
        *,
        sealed: bool = False,
        page_index: bytes = b"",
    ) -> None:
        self.page_index = page_index  # empty unless the chunk is paged
        self.sealed = sealed
        self.sealer: Sealer | None = None  # without it, sealed blocks are only verified
        self.length = length
        self.salt = salt
        self.stored = stored  # per block: stored length, with the COMPRESSED bit
        self.digests = digests
        self.held = range(len(stored))  # the blocks that follow the header
        self.size = FIXED_SIZE + len(stored) * PER_BLOCK + len(page_index)
        offsets = [0]  # of the blocks, counted from the end of the header
        at = 0
        for value in stored:
            at += value & ~COMPRESSED
            offsets.append(at)
        self.offsets = offsets

    @classmethod
    def parse(cls, buf: Buffer) -> ChunkHeader:
        """Parse the header at the start of `buf`; raises `Corrupt` when its form is wrong."""
        view = memoryview(buf)
        if len(view) < FIXED_SIZE:
            raise Corrupt(f"chunk header is truncated after {len(view)} bytes")
        magic, version, flags, reserved, length, salt = FIXED.unpack_from(view)
        whole = version in _WHOLE_VERSIONS and not flags and not reserved
        if magic != MAGIC or not (whole or version in _FRAGMENT_VERSIONS):
            newest = max(_FRAGMENT_VERSIONS)
            raise Corrupt(f"not a chunk header of a version up to {newest}: {bytes(view[:8])!r}")
        sealed = version in SEALED_VERSIONS
        paged = version > PAGED
        unit = pages.PAGE if paged else BLOCK
        overhead = (OVERHEAD if sealed else 0) + (pages.PER_PAGE if paged else 0)  # for a unit
        if not 0 < length <= MAX_CHUNK:
            raise Corrupt(f"chunk header with the impossible length {length}")
        count = block_count(length)
        if len(view) < FIXED_SIZE + count * PER_BLOCK:
            raise Corrupt(f"chunk header is truncated after {len(view)} bytes")
        stored = struct.unpack_from(f">{count}I", view, FIXED_SIZE)
        last = length - (count - 1) * BLOCK
        # Raw blocks all have the same length, which is checked only once.
        for value, plain in (*dict.fromkeys(stored[:-1], BLOCK).items(), (stored[-1], last)):
            size = (value & ~COMPRESSED) - overhead * -(-plain // unit)
            # A compressed block must be shorter than its plain bytes, and any other equally long.
            if not 0 < size < plain if value & COMPRESSED else size != plain:
                raise Corrupt(f"a block of a chunk has the impossible stored length {size}")
        if not whole:
            return FragmentHeader(view, stored)
        start = FIXED_SIZE + 4 * count
        digests = view[start : start + DIGEST * count]
        if not paged:
            return cls(length, salt, stored, digests, sealed=sealed)
        page_index = _parse_page_index(view, header_size(length), count)
        return cls(length, salt, stored, digests, sealed=sealed, page_index=page_index)

    def pack(self, digests: Iterable[Buffer], scheme: Scheme | None = None) -> bytes:
        """Encode a header for the same data with these digests: of a chunk, or of a stripe."""
        rest = b"".join((*map(LENGTH.pack, self.stored), *digests))
        if self.page_index:
            rest += pages.make_index(self.page_index[: len(self.stored) * DIGEST], rest)
        return self._pack_fixed(scheme) + rest

    def _pack_fixed(self, scheme: Scheme | None) -> bytes:
        if scheme is None:
            version = SEALED if self.sealed else VERSION
            place = 0, 0
        else:
            version = SEALED_FRAGMENT if self.sealed else FRAGMENT
            place = WHOLE, scheme.k << 8 | scheme.m
        if self.page_index:
            version += PAGED
        return FIXED.pack(MAGIC, version, *place, self.length, self.salt)

    @property
    def stored_size(self) -> int:
        """Bytes of all the stored blocks."""
        return self.offsets[-1]

    @property
    def chunk_id(self) -> bytes:
        """The ID that the digests yield, for the default replication factor."""
        if self.page_index:
            top = self.page_index[len(self.stored) * DIGEST :]
            return pages.make_paged_id(self._pack_fixed(None), top)
        return make_id(self.salt, self.length, self.digests)

    def verify_id(self, chunk_id: bytes) -> None:
        """Raise `Corrupt` unless this is the header of that chunk."""
        digest = self.chunk_id
        if digest != chunk_id and with_copies(digest, copies_of(chunk_id)) != chunk_id:
            raise Corrupt(f"the header of chunk {chunk_id.hex()[:16]} does not match its id")

    def block_length(self, i: int) -> int:
        """Plain length of block `i`."""
        return min(BLOCK, self.length - i * BLOCK)

    def stored_length(self, i: int) -> int:
        """Stored length of block `i`."""
        return self.offsets[i + 1] - self.offsets[i]

    def digest(self, i: int) -> memoryview:
        """The digest of block `i`."""
        return self.digests[i * DIGEST : (i + 1) * DIGEST]

    def hashed_before_compression(self, i: int) -> bool:
        """Whether a whole chunk's digest of block `i` differs from that of the stored bytes."""
        return not (self.sealed or self.page_index) and bool(self.stored[i] & COMPRESSED)

    def verify_block(
        self, i: int, stored: Buffer, decompressor: ZstdDecompressor | None = None
    ) -> None:
        """Raise `Corrupt` unless these are the stored bytes of block `i`."""
        if self.page_index:
            self._check_digest(i, stored)
        else:
            self.block(i, stored, decompressor)

    def block(self, i: int, stored: Buffer, decompressor: ZstdDecompressor | None = None) -> Buffer:
        """Verify block `i` and return its plain bytes; without a `sealer`, it stays encrypted."""
        if self.sealed or self.page_index:
            self._check_digest(i, stored)
            return self._decode(i, stored, decompressor)
        plain = self._decode(i, stored, decompressor)
        self._check_digest(i, plain)
        return plain

    def _check_digest(self, i: int, data: Buffer) -> None:
        if blake3(data).digest() != self.digest(i):
            raise Corrupt(f"block {i} of a chunk does not match its digest")

    def _decode(self, i: int, stored: Buffer, decompressor: ZstdDecompressor | None) -> Buffer:
        """Decrypt and decompress a block."""
        if self.sealed and self.sealer is None:
            return stored
        if self.page_index:
            return self._decode_pages(i * BLOCK, self.block_length(i), memoryview(stored))
        if self.sealed and self.sealer is not None:
            stored = self.sealer.open(i, stored, compressed=bool(self.stored[i] & COMPRESSED))
        plain: Buffer = stored
        size = self.block_length(i)
        if self.stored[i] & COMPRESSED:
            plain = decompress(stored, size, decompressor or ZstdDecompressor(), i)
        if len(plain) != size:
            raise Corrupt(f"block {i} of a chunk does not match its digest")
        return plain

    def _decode_pages(self, offset: int, length: int, stored: memoryview) -> Buffer:
        """Verify and decode a range of a paged chunk, given the stored blocks that cover it."""
        decoder = pages.PageDecoder(self.length, self.sealer if self.sealed else None, OVERHEAD)
        first_page = offset // pages.PAGE
        end_page = pages.page_count(offset + length)
        blocks = range(offset // BLOCK, block_count(offset + length))
        start = self.offsets[blocks.start]
        if len(stored) != self.offsets[blocks.stop] - start:
            raise Corrupt(f"{len(stored)} bytes for blocks {blocks.start}+{len(blocks)} of a chunk")
        for i in blocks:
            block = stored[self.offsets[i] - start : self.offsets[i + 1] - start]
            base = i * pages.FANOUT
            count = pages.page_count(self.block_length(i))
            wanted = range(max(base, first_page), min(base + count, end_page))
            table = bytes(block[: count * pages.PER_PAGE])
            body = block[len(table) :]
            if len(wanted) == count:
                self._check_digest(i, block)
                if self.sealed or self.stored[i] & COMPRESSED:
                    decoder.add(table, wanted, body, verify=False)
                else:
                    decoder.plain.append(body)
            elif self.page_index.startswith(blake3(table).digest(), i * DIGEST):
                skip = sum(pages.LENGTHS[wanted.start - base].unpack_from(table))
                decoder.add(table, wanted, body[skip:])
            else:
                raise Corrupt(f"the page table of block {i} of a chunk does not match its digest")
        plain = decoder.result(offset, length)
        # A cache would count a view of one page as 8 KiB, although it keeps the whole block.
        return bytes(plain) if length <= pages.PAGE else plain

    def plain(self, first: int, count: int, stored: Buffer) -> list[Buffer]:
        """Verified plain bytes of `count` blocks from `first` on, given their stored bytes.

        Blocks that are stored raw come back as views of `stored`, neighbours as one view.  Raises
        `Corrupt` if `stored` is not exactly those blocks.
        """
        offsets = self.offsets
        if not 0 <= first < first + count <= len(self.stored):
            raise InvalidArgument(f"blocks {first}+{count} of {len(self.stored)}")
        view = memoryview(stored)
        base = offsets[first]
        if len(view) != offsets[first + count] - base:
            raise Corrupt(f"{len(view)} bytes for blocks {first}+{count} of a chunk")
        decompressor: ZstdDecompressor | None = None
        out: list[Buffer] = []
        raw_from = -1  # start in `view` of the run of raw blocks before this one; -1: no run
        for i in range(first, first + count):
            at = offsets[i] - base
            end = offsets[i + 1] - base
            if self.stored[i] & COMPRESSED or self.sealed or self.page_index:
                if decompressor is None:
                    decompressor = ZstdDecompressor()
                if raw_from >= 0:
                    out.append(view[raw_from:at])
                    raw_from = -1
                out.append(self.block(i, view[at:end], decompressor))
            else:
                self.block(i, view[at:end])
                if raw_from < 0:
                    raw_from = at
        if raw_from >= 0:
            out.append(view[raw_from:])
        return out

    def check_range(self, offset: int, length: int) -> None:
        """Raise `InvalidArgument` when a range leaves the chunk."""
        if not 0 <= offset <= offset + length <= self.length:
            raise InvalidArgument(f"bytes {offset}+{length} of a chunk of {self.length} bytes")

    def range(self, offset: int, length: int, stored: Buffer) -> Buffer:
        """Verified plain bytes of a range inside the chunk, given the stored blocks covering it.

        A range in raw blocks is a view of `stored`.  Raises `Corrupt`, and `Forbidden` for what is
        sealed if there is no key.
        """
        if self.sealed and self.sealer is None:
            raise Forbidden(NO_KEY)
        first = offset // BLOCK
        count = block_count(offset + length) - first
        if not count:
            return b""
        if self.page_index:
            return self._decode_pages(offset, length, memoryview(stored))
        if count == 1:
            plain = self.block(first, stored)
        else:
            parts = self.plain(first, count, stored)
            plain = parts[0] if len(parts) == 1 else b"".join(parts)
        skip = offset - first * BLOCK
        if skip == 0 and len(plain) == length:
            return plain
        return memoryview(plain)[skip : skip + length]


class FragmentHeader(ChunkHeader):
    """The header of one fragment of a stripe.

    Lengths, ranges and block numbers are those of the whole chunk, and the blocks of the other
    fragments take no space. A data fragment is thus read like a chunk. The blocks of a parity
    fragment are numbered by row.
    """

    __slots__ = ("encoded", "index", "rows", "scheme")

    def __init__(self, view: memoryview, stored: tuple[int, ...]) -> None:
        _, version, index, code, length, salt = FIXED.unpack_from(view)
        self.index: int = index
        self.scheme = scheme = Scheme(*divmod(code, 256))
        if not scheme.valid or index >= scheme.width:
            raise Corrupt(f"header of the impossible fragment {index} of {scheme}")
        count = len(stored)
        self.rows = rows = -(-count // scheme.k)
        size = header_size(length) + scheme.m * rows * DIGEST
        if len(view) < size:
            raise Corrupt(f"fragment header is truncated after {len(view)} bytes")
        page_index = _parse_page_index(view, size, count) if version > PAGED else b""
        self.encoded = view[: size + len(page_index)]
        sizes = [value & ~COMPRESSED for value in stored]
        start = FIXED_SIZE + 4 * count
        if index >= scheme.k:  # a parity fragment, whose digests follow those of the data blocks
            sizes = [max(sizes[row::rows]) for row in range(rows)]
            start += (count + (index - scheme.k) * rows) * DIGEST
        sealed = version in SEALED_VERSIONS
        digests = view[start:size]
        super().__init__(length, salt, stored, digests, sealed=sealed, page_index=page_index)
        self.size = len(self.encoded)
        first = first_block(scheme, rows, index)
        self.held = held = range(first, min(first + rows, count))
        self.offsets = [0, *accumulate([sizes[i] if i in held else 0 for i in range(count)])]

    def sibling(self, index: int) -> FragmentHeader:
        """The header of another fragment of the stripe."""
        return FragmentHeader(memoryview(with_index(self.encoded, index)), self.stored)

    @property
    def chunk_id(self) -> bytes:
        """The ID of the fragment."""
        digest = stripe_digest(with_index(self.encoded, WHOLE))
        return fragment_id(with_scheme(digest, self.scheme, self.rows), self.index)

    def verify_id(self, chunk_id: bytes) -> None:
        """Raise `Corrupt` unless this is the header of that fragment."""
        if self.chunk_id != chunk_id:
            raise Corrupt(f"the header of fragment {chunk_id.hex()[:16]} does not match its id")

    def verify_block(
        self,
        i: int,
        stored: Buffer,
        decompressor: ZstdDecompressor | None = None,
    ) -> None:
        """Raise `Corrupt` unless these are the stored bytes of block `i`."""
        self._check_digest(i, stored)

    def block(self, i: int, stored: Buffer, decompressor: ZstdDecompressor | None = None) -> Buffer:
        """Verify block `i` of a data fragment; see `ChunkHeader.block`."""
        self._check_digest(i, stored)
        return self._decode(i, stored, decompressor)


def _parse_page_index(header: memoryview, at: int, blocks: int) -> bytes:
    """Return the page index that starts here. Its top is then known to cover the whole header."""
    size = pages.index_size(blocks)
    found = bytes(header[at : at + size])
    if len(found) < size:
        raise Corrupt(f"chunk header is truncated after {len(header)} bytes")
    if found != pages.make_index(found[: blocks * DIGEST], header[FIXED_SIZE:at]):
        raise Corrupt("the header of a chunk does not match its page index")
    return found


def stripe_digest(header: bytes) -> bytes:
    """The digest for a stripe's ID, given its encoded header with the index `WHOLE`."""
    _, version, _, _, length, _ = FIXED.unpack_from(header)
    if version <= PAGED:
        return blake3(header).digest()
    return pages.make_paged_id(header[:FIXED_SIZE], header[-pages.top_size(block_count(length)) :])


def first_block(scheme: Scheme, rows: int, index: int) -> int:
    """The number of the block that fragment `index` has in row 0."""
    return index * rows if index < scheme.k else 0


def with_index(header: Buffer, index: int) -> bytes:
    """An encoded fragment header with another index."""
    return b"".join((header[:_INDEX_AT], bytes((index,)), header[_INDEX_AT + 1 :]))


def read_header(pread: Callable[[int, int], bytes], offset: int, length: int) -> bytes:
    """Read the header of a chunk or fragment of `length` plain bytes with `pread(size, offset)`."""
    head = pread(header_size(length), offset)
    if len(head) >= FIXED_SIZE:
        _, version, _, code, _, _ = FIXED.unpack_from(head)
        blocks = block_count(length)
        more = pages.index_size(blocks) if version > PAGED else 0
        if version in _FRAGMENT_VERSIONS and (scheme := Scheme(*divmod(code, 256))).valid:
            rows = -(-blocks // scheme.k)
            more += scheme.m * rows * DIGEST
        if more:
            head += pread(more, offset + len(head))
    return head
