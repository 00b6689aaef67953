"""Excerpts: some pages of a paged chunk or data fragment, with the proof that they belong to it.

A server copies an excerpt together from the stored chunk, and computes no digest. The reader needs
only the ID and the range that it has asked for. `dfs.chunks.pages` explains the parts:

    magic     4   b"DFSP"
    fixed     28  the fixed fields of the header, which have the version
    top           of the page index
    table     32  for each block of the groups that the range touches
    and for each block that the range touches, its page table and the stored pages of the range

The proof for one page of a full chunk has 848 bytes. Both functions run for each random read, so
neither parses the whole header.
"""

import struct
from collections.abc import Callable
from typing import TYPE_CHECKING

from blake3 import blake3

from dfs.base.ids import (
    WHOLE,
    copies_of,
    fragment_id,
    index_of,
    rows_of,
    scheme_of,
    with_copies,
    with_scheme,
)
from dfs.chunks.header import (
    BLOCK,
    COMPRESSED,
    DIGEST,
    FIXED,
    FIXED_SIZE,
    MAX_CHUNK,
    NO_KEY,
    OVERHEAD,
    PER_BLOCK,
    SEALED_VERSIONS,
    Buffer,
    with_index,
)
from dfs.chunks.pages import (
    FANOUT,
    GROUP_SIZE,
    LENGTHS,
    PAGE,
    PER_PAGE,
    PageDecoder,
    make_paged_id,
    top_size,
)
from dfs.errors import Corrupt, Forbidden

if TYPE_CHECKING:
    from dfs.chunks.sealing import Sealer

EXCERPT_MAGIC = b"DFSP"
MAX_EXCERPT = 256 << 10  # plain bytes; a longer range is cheaper to verify block by block
_TOP_AT = len(EXCERPT_MAGIC) + FIXED_SIZE
_MAX_TABLE = FANOUT * PER_PAGE
_MAX_PAGE = PAGE + OVERHEAD
_MAX_BLOCK = _MAX_TABLE + FANOUT * _MAX_PAGE


def read_excerpt(
    pread: Callable[[int, int], Buffer],
    position: int,
    chunk_id: bytes,
    chunk_length: int,
    offset: int,
    length: int,
) -> bytes | None:
    """Read the excerpt of a range with two calls of `pread(size, position)`. Raises `Corrupt`.

    Returns None if the range is empty, too long, or not within this chunk or fragment. That
    depends on the arguments alone, so a damaged header cannot pass for a wrong request.
    """
    if not 0 < length <= min(MAX_EXCERPT, chunk_length - offset):
        return None
    blocks = -(-chunk_length // BLOCK)
    pages = -(-chunk_length // PAGE)
    first_page = offset // PAGE
    end_page = -(-(offset + length) // PAGE)
    first = first_page // FANOUT
    last = (end_page - 1) // FANOUT
    index_at = FIXED_SIZE + blocks * PER_BLOCK
    first_held = 0
    if scheme := scheme_of(chunk_id):
        rows = rows_of(chunk_id)
        index_at += scheme.m * rows * DIGEST
        first_held = index_of(chunk_id) * rows
        if first < first_held or last >= first_held + rows:
            return None
    top_at = index_at + blocks * DIGEST
    head_size = top_at + top_size(blocks)
    head = pread(head_size, position)
    groups_at = index_at + first // FANOUT * GROUP_SIZE
    groups_end = min(top_at, index_at + (last // FANOUT + 1) * GROUP_SIZE)
    parts = [EXCERPT_MAGIC, head[:FIXED_SIZE], head[top_at:], head[groups_at:groups_end]]
    try:
        stored = struct.unpack_from(f">{last + 1}I", head, FIXED_SIZE)
        # The remainder of a sum of stored lengths is the sum without their flags.
        start = sum(stored[first_held:first]) % COMPRESSED
        most = (last - first) * _MAX_BLOCK + _MAX_TABLE + (end_page - last * FANOUT) * _MAX_PAGE
        size = min(most, sum(stored[first:]) % COMPRESSED)
        body = memoryview(pread(size, position + head_size + start))
        for base in range(first * FANOUT, end_page, FANOUT):
            sizes = LENGTHS[min(FANOUT, pages - base)].unpack_from(body)
            table_end = len(sizes) * PER_PAGE
            begin = table_end + sum(sizes[: max(0, first_page - base)])
            end = table_end + sum(sizes[: end_page - base])
            parts += body[:table_end], body[begin:end]
            body = body[end:]
    except struct.error:
        raise Corrupt(f"chunk {chunk_id.hex()[:16]} is shorter than its tables say") from None
    return b"".join(parts)


def decode_excerpt(
    excerpt: Buffer, chunk_id: bytes, offset: int, length: int, sealer: "Sealer | None"
) -> Buffer:
    """Return the verified plain bytes of a range. Raises `Corrupt`, or `Forbidden` for no key."""
    view = memoryview(excerpt)
    if len(view) < _TOP_AT:
        raise _mismatch(chunk_id)
    fixed = bytes(view[len(EXCERPT_MAGIC) : _TOP_AT])
    _, version, _, _, chunk_length, _ = FIXED.unpack(fixed)
    blocks = -(-chunk_length // BLOCK)
    at = _TOP_AT + top_size(blocks)
    top = bytes(view[_TOP_AT:at])
    is_inside = 0 <= offset < offset + length <= chunk_length <= MAX_CHUNK
    if not is_inside or not _yields_id(fixed, top, chunk_id):
        raise _mismatch(chunk_id)
    if version not in SEALED_VERSIONS:
        sealer = None
    elif sealer is None:
        raise Forbidden(NO_KEY)
    pages = -(-chunk_length // PAGE)
    first_page = offset // PAGE
    end_page = -(-(offset + length) // PAGE)
    first = first_page // FANOUT
    last = (end_page - 1) // FANOUT
    groups: dict[int, bytes] = {}
    for group in range(first // FANOUT, last // FANOUT + 1):
        size = min(FANOUT, blocks - group * FANOUT) * DIGEST
        groups[group] = digests = bytes(view[at : at + size])
        at += size
        if not top.startswith(blake3(digests).digest(), group * DIGEST):
            raise _mismatch(chunk_id)
    decoder = PageDecoder(chunk_length, sealer, OVERHEAD)
    for block in range(first, last + 1):
        base = block * FANOUT
        size = min(FANOUT, pages - base) * PER_PAGE
        table = bytes(view[at : at + size])
        at += size
        is_listed = groups[block // FANOUT].startswith(
            blake3(table).digest(), block % FANOUT * DIGEST
        )
        if not is_listed or len(table) != size:
            raise _mismatch(chunk_id)
        wanted = range(max(base, first_page), min(base + FANOUT, end_page))
        at += decoder.add(table, wanted, view[at:])
    if at != len(view):
        raise _mismatch(chunk_id)
    return decoder.result(offset, length)


def _yields_id(fixed: bytes, top: bytes, chunk_id: bytes) -> bool:
    if scheme := scheme_of(chunk_id):
        digest = make_paged_id(with_index(fixed, WHOLE), top)
        _, _, index, _, _, _ = FIXED.unpack(fixed)
        return fragment_id(with_scheme(digest, scheme, rows_of(chunk_id)), index) == chunk_id
    digest = make_paged_id(fixed, top)
    return digest == chunk_id or with_copies(digest, copies_of(chunk_id)) == chunk_id


def _mismatch(chunk_id: bytes) -> Corrupt:
    return Corrupt(f"the pages of chunk {chunk_id.hex()[:16]} do not match its id")
