"""The use of corrupt copies: reading their intact parts, and combining several into a good one.

The ID of a chunk proves its header, and the header proves each block and each page. A part that
matches its digest is therefore right, whichever copies its bytes came from. No function needs a
key.

A *version* of a part is what one copy has in its place. A part is found if any version is intact.
If none is, mixtures of the versions are tried, which succeeds if each has one damaged spot and the
spots are in different sectors.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations, permutations
from typing import NamedTuple

from blake3 import blake3

from dfs.base.ids import index_of, scheme_of
from dfs.chunks import reed_solomon
from dfs.chunks.excerpts import read_excerpt
from dfs.chunks.header import (
    BLOCK,
    DIGEST,
    ChunkHeader,
    FragmentHeader,
    block_count,
    with_index,
)
from dfs.chunks.pages import FANOUT, LENGTHS, PAGE, PER_PAGE, page_count
from dfs.errors import Corrupt

SECTOR = 512  # bytes
MAX_HEADER = 32 << 10  # bytes; no scheme has a longer header
MAX_MIXED = 4  # versions of a part that are mixed, which bounds the work


class _StoredPage(NamedTuple):
    place: slice  # within its stored block
    digest: bytes


# ----------------------------------------------------------------------------------- one copy


def intact_blocks(copy: bytes, chunk_id: bytes, first: int, count: int) -> tuple[int, bytes]:
    """Return the plain length, and the header with `count` blocks (-1: all) from block `first`.

    Raises `Corrupt` if any of that is damaged.
    """
    header = verified_header(copy, chunk_id)
    end = len(header.stored) if count < 0 else first + count
    parts = [copy[: header.size]]
    for i in header.held:
        if first <= i < end:
            block = stored_block(copy, header, i)
            header.verify_block(i, block)
            parts.append(block)
    return header.length, b"".join(parts)


def intact_range(copy: bytes, chunk_id: bytes, offset: int, length: int) -> tuple[int, bytes]:
    """Like `intact_blocks`, with what `dfs.chunks.format.decode_range` needs for a plain range."""
    header = verified_header(copy, chunk_id)
    blocks = range(offset // BLOCK, block_count(offset + length))

    def pread(size: int, position: int) -> bytes:
        return copy[position : position + size]

    excerpt = None
    if header.page_index:
        excerpt = read_excerpt(pread, 0, chunk_id, header.length, offset, length)
    if excerpt is None:
        return intact_blocks(copy, chunk_id, blocks.start, len(blocks))
    wanted = range(offset // PAGE, page_count(offset + length))
    for i in blocks:
        intact = intact_pages(header, i, stored_block(copy, header, i))
        for number in range(i * FANOUT, (i + 1) * FANOUT):
            if number in wanted and number % FANOUT not in intact:
                raise Corrupt(f"page {number} of a chunk does not match its digest")
    return header.length, excerpt


def intact_pages(header: ChunkHeader, i: int, block: bytes) -> dict[int, bytes]:
    """Return the stored pages of block `i` that verify, by their position in the block."""
    if (table := _find_table(header, i, [block])) is None:
        return {}
    return {
        number: block[page.place]
        for number, page in enumerate(_pages_of(table))
        if blake3(block[page.place]).digest() == page.digest
    }


def verified_header(copy: bytes, chunk_id: bytes) -> ChunkHeader:
    """Return the header of a copy, or raise `Corrupt`."""
    header = ChunkHeader.parse(copy)
    header.verify_id(chunk_id)
    return header


def stored_block(copy: bytes, header: ChunkHeader, i: int) -> bytes:
    """Return a copy's version of a stored block. Zeros stand for what a short copy lacks."""
    start = header.size + header.offsets[i]
    size = header.stored_length(i)
    return copy[start : start + size].ljust(size, b"\0")


def _is_intact(header: ChunkHeader, i: int, block: bytes) -> bool:
    try:
        header.verify_block(i, block)
    except Corrupt:
        return False
    return True


def _pages_of(table: bytes) -> Iterator[_StoredPage]:
    lengths = LENGTHS[len(table) // PER_PAGE]
    start = len(table)
    for number, size in enumerate(lengths.unpack_from(table)):
        digest_at = lengths.size + number * DIGEST
        yield _StoredPage(slice(start, start + size), table[digest_at : digest_at + DIGEST])
        start += size


# ----------------------------------------------------------------------------- several copies


def merge(chunk_id: bytes, copies: Sequence[bytes], siblings: Mapping[int, bytes]) -> bytes:
    """Return an unverified copy of a chunk or fragment, with all parts that `copies` yield.

    `siblings` has other fragments of the stripe by their index, which may be damaged too. A part
    that is damaged everywhere stays as the first copy has it.
    """
    starts = [copy[:MAX_HEADER] for copy in copies]
    if scheme_of(chunk_id):
        index = index_of(chunk_id)
        starts += [with_index(sibling[:MAX_HEADER], index) for sibling in siblings.values()]
    copies = copies or [b""]
    best = copies[0]
    most_intact = -1
    # The ID of an ordinary chunk does not cover the stored lengths, so a header can be wrong.
    for encoded, header in _headers(chunk_id, starts):
        blocks = {i: _find_block(header, i, copies, siblings) for i in header.held}
        intact = sum(_is_intact(header, i, block) for i, block in blocks.items())
        if intact > most_intact:
            best = b"".join((encoded, *blocks.values()))
            most_intact = intact
        if intact == len(blocks):
            break
    return best


def _headers(chunk_id: bytes, starts: Sequence[bytes]) -> Iterator[tuple[bytes, ChunkHeader]]:
    """Yield the distinct headers that match the ID, each also in its encoded form."""
    seen = set()
    for start in _mixtures([start.ljust(MAX_HEADER, b"\0") for start in starts]):
        try:
            header = verified_header(start, chunk_id)
        except Corrupt:
            continue
        encoded = start[: header.size]
        if encoded not in seen:
            seen.add(encoded)
            yield encoded, header


def _find_block(
    header: ChunkHeader, i: int, copies: Sequence[bytes], siblings: Mapping[int, bytes]
) -> bytes:
    versions = [stored_block(copy, header, i) for copy in copies]
    for version in versions:
        if _is_intact(header, i, version):
            return version
    has_pages = bool(header.page_index)
    if isinstance(header, FragmentHeader):
        has_pages &= header.index < header.scheme.k
        if len(siblings) >= header.scheme.k:
            versions.append(_decoded(header, i, siblings))
    if has_pages:
        return _find_pages(header, i, versions)
    return next((x for x in _mixtures(versions) if _is_intact(header, i, x)), versions[0])


def _decoded(header: FragmentHeader, i: int, siblings: Mapping[int, bytes]) -> bytes:
    """Decode a block from the same row of k siblings, of which as many as possible are intact.

    The code works byte by byte, so the result is wrong only where one of its sources is.
    """
    row = i - header.held.start
    intact: dict[int, bytes] = {}
    damaged: dict[int, bytes] = {}
    for index, sibling in siblings.items():
        its_header = header.sibling(index)
        if row >= len(its_header.held):
            intact[index] = b""
            continue
        number = its_header.held[row]
        block = stored_block(sibling, its_header, number)
        group = intact if _is_intact(its_header, number, block) else damaged
        group[index] = block
    sources = dict([*intact.items(), *damaged.items()][: header.scheme.k])
    size = header.stored_length(i)
    return bytes(reed_solomon.recover(header.scheme, sources, header.index, size))


def _find_pages(header: ChunkHeader, i: int, versions: Sequence[bytes]) -> bytes:
    """Put a block of a paged chunk together page by page."""
    if (table := _find_table(header, i, versions)) is None:
        return versions[0]
    parts = [table]
    for page in _pages_of(table):
        page_versions = [version[page.place] for version in versions]
        parts.append(_find(page_versions, page.digest) or page_versions[0])
    return b"".join(parts)


def _find_table(header: ChunkHeader, i: int, versions: Sequence[bytes]) -> bytes | None:
    size = page_count(header.block_length(i)) * PER_PAGE
    digest = header.page_index[i * DIGEST : (i + 1) * DIGEST]
    return _find([version[:size] for version in versions], digest)


def _find(versions: Sequence[bytes], digest: bytes) -> bytes | None:
    return next((x for x in _mixtures(versions) if blake3(x).digest() == digest), None)


def _mixtures(versions: Sequence[bytes]) -> Iterator[bytes]:
    """Yield equally long versions, the majority of any three, and the splices of any two.

    A splice takes either its end, or one run of differing sectors, from the second version.
    """
    distinct = [*dict.fromkeys(versions)]
    yield from distinct
    mixed = distinct[:MAX_MIXED]
    for three in combinations(mixed, 3):
        a, b, c = map(int.from_bytes, three)
        yield (a & b | a & c | b & c).to_bytes(len(three[0]))
    for head, tail in permutations(mixed, 2):
        start = 0  # of the current run of differing sectors
        for cut in range(SECTOR, len(head), SECTOR):
            if head[cut - SECTOR : cut] != tail[cut - SECTOR : cut]:
                yield head[:cut] + tail[cut:]
                continue
            if 0 < start < cut - SECTOR:
                yield head[:start] + tail[start:cut] + head[cut:]
            start = cut
