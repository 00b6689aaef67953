"""The parts of a paged chunk that let a reader verify and decode 8 KiB without the whole block.

Each *page* is compressed and encrypted separately. A stored block is its *page table*, followed by
its stored pages. The table is big-endian:

    stored    u16 a page: stored length; a page is one zstd frame if that is less than a raw page's
    digest    32  a page: BLAKE3 of the stored page

The header of a paged chunk or fragment has the usual fields, with digests of the stored blocks. It
ends with the *page index*:

    table     32  a block: BLAKE3 of its page table
    group     32  eight blocks: BLAKE3 of their `table` digests
    rest      32  BLAKE3 of the header between its fixed fields and the page index

`group` and `rest` form the *top*, and the ID is a keyed digest of the fixed fields and the top. A
page is thus a leaf of a Merkle tree with three levels of eight (`dfs.chunks.excerpts`).

The ID covers each byte twice: through its page and through its block. Only the writer computes
both digests. Puts, scrubs, repairs and long reads check those of the blocks, in an eighth of the
calls. As with parity, nobody but a reader would notice a writer that computed wrong page digests.

For a range of up to 256 KiB, a chunkserver replies with an excerpt. A longer range comes as whole
blocks. Blocks also remain the unit of backups and erasure coding. While a data fragment is
unavailable, a read of one of its pages therefore fetches a block from each of k other fragments.
Rewriting keeps paged data paged. The reads of one paged chunk go to the same replica while the
replicas are similarly fast, so only one server caches it.

`tests/bench/paged_chunks.py` measured these CPU times in ms per MiB for a chunk of 4 MiB, on one
core of a shared AMD EPYC with AVX2. Writers encode, chunkservers verify, and readers decode.

    Data       Form      Encode  Verify  Decode  Stored size
    Random     ordinary  0.35    0.35    0.36    1.00
    Random     paged     0.88    0.30    0.40    1.01
    Text       ordinary  4.15    1.41    1.53    0.33
    Text       paged     5.73    0.16    2.10    0.38
    Encrypted  ordinary  1.15    0.29    0.87    1.00
    Encrypted  paged     2.60    0.31    1.35    1.01
"""

import struct
from typing import TYPE_CHECKING

from blake3 import blake3
from zstandard import ZstdCompressor, ZstdDecompressor

from dfs.base.hashing import DIGEST_SIZE
from dfs.base.ids import as_paged
from dfs.chunks.compression import decompress, pays
from dfs.errors import Corrupt

if TYPE_CHECKING:
    from dfs.chunks.sealing import Sealer

Buffer = bytes | bytearray | memoryview

PAGE = 8 << 10  # BLAKE3 needs eight of its 1 KiB leaves to fill the lanes of AVX2
FANOUT = 8  # pages in a block, and blocks in a group
GROUP_SIZE = FANOUT * DIGEST_SIZE  # bytes of the `table` digests of a full group
PER_PAGE = 2 + DIGEST_SIZE  # bytes of a page table
LENGTHS = [struct.Struct(f">{count}H") for count in range(FANOUT + 1)]  # by the number of pages
_ID_KEY = blake3(derive_key_context="dfs paged chunk IDs 1").digest()


def page_count(length: int) -> int:
    """The number of pages of `length` plain bytes."""
    return -(-length // PAGE)


def top_size(blocks: int) -> int:
    """The size of the top of a page index."""
    return (-(-blocks // FANOUT) + 1) * DIGEST_SIZE


def index_size(blocks: int) -> int:
    """The size of a page index."""
    return blocks * DIGEST_SIZE + top_size(blocks)


def make_index(tables: Buffer, rest: Buffer) -> bytes:
    """The page index for the concatenated digests of the page tables, and the header's rest."""
    groups = [tables[at : at + GROUP_SIZE] for at in range(0, len(tables), GROUP_SIZE)]
    return b"".join([tables, *[blake3(part).digest() for part in (*groups, rest)]])


def make_paged_id(fixed: Buffer, top: Buffer) -> bytes:
    """The ID for the default replication factor, from which the other IDs are derived."""
    return as_paged(blake3(fixed, key=_ID_KEY).update(top).digest())


def encode_block(
    number: int, plain: memoryview, compressor: ZstdCompressor | None, sealer: "Sealer | None"
) -> tuple[bytes, Buffer, bool]:
    """Return the table and the stored pages of a block, and whether any page is compressed."""
    stored: list[Buffer] = []
    any_compressed = False
    for place, at in enumerate(range(0, len(plain), PAGE), number * FANOUT):
        page: Buffer = plain[at : at + PAGE]
        is_compressed = False
        if compressor is not None:
            packed = compressor.compress(page)
            if pays(len(packed), len(page)):
                page = packed
                is_compressed = any_compressed = True
        if sealer is not None:
            page = sealer.seal(place, page, compressed=is_compressed)
        stored.append(page)
    lengths = LENGTHS[len(stored)].pack(*map(len, stored))
    table = b"".join([lengths, *[blake3(page).digest() for page in stored]])
    is_raw = sealer is None and not any_compressed
    return table, plain if is_raw else b"".join(stored), any_compressed


class PageDecoder:
    """Collects the plain pages of one read, block by block."""

    __slots__ = ("_decompressor", "_length", "_overhead", "_sealer", "plain")

    def __init__(self, length: int, sealer: "Sealer | None", overhead: int) -> None:
        """`length` is that of the chunk. A `sealer` has added `overhead` bytes to each page."""
        self.plain: list[Buffer] = []
        self._length = length
        self._sealer = sealer
        self._overhead = overhead if sealer else 0
        self._decompressor: ZstdDecompressor | None = None

    def add(self, table: bytes, wanted: range, stored: memoryview, *, verify: bool = True) -> int:
        """Decode pages of one block from the start of `stored`, and return their stored size.

        `table` is verified, and `wanted` has page numbers of the chunk. Raises `Corrupt`.
        """
        lengths = LENGTHS[len(table) // PER_PAGE]
        sizes = lengths.unpack_from(table)
        at = 0
        for number in wanted:
            size = sizes[number % FANOUT]
            page: Buffer = stored[at : at + size]
            at += size
            digest_at = lengths.size + number % FANOUT * DIGEST_SIZE
            if verify and not table.startswith(blake3(page).digest(), digest_at):
                raise Corrupt(f"page {number} of a chunk does not match its digest")
            plain_size = min(PAGE, self._length - number * PAGE)
            is_compressed = size < plain_size + self._overhead
            if self._sealer is not None:
                page = self._sealer.open(number, page, compressed=is_compressed)
            if is_compressed:
                self._decompressor = self._decompressor or ZstdDecompressor()
                page = decompress(page, plain_size, self._decompressor, number // FANOUT)
            if len(page) != plain_size:
                raise Corrupt(f"page {number} of a chunk has a wrong length")
            self.plain.append(page)
        return at

    def result(self, offset: int, length: int) -> Buffer:
        """Return the range of the chunk whose pages were added."""
        plain = self.plain[0] if len(self.plain) == 1 else b"".join(self.plain)
        skip = offset % PAGE
        return plain if len(plain) == length else memoryview(plain)[skip : skip + length]
