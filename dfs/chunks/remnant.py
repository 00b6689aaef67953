"""The *remnant* of a damaged chunk: a valid chunk with its intact parts, at the same offsets.

Blocks and pages are compressed and encrypted one by one, so they are copied as they are stored, and
no key is needed. Zeros take the place of each lost one. In an encrypted chunk these do not decrypt,
so no extent may refer to them.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from blake3 import blake3

from dfs.base.ids import fragment_id, index_of, scheme_of
from dfs.chunks import salvage
from dfs.chunks.header import BLOCK, COMPRESSED, OVERHEAD, ChunkHeader
from dfs.chunks.pages import LENGTHS, PAGE, PER_PAGE
from dfs.errors import Corrupt


class Remnant(NamedTuple):
    """An encoded chunk, and the ascending, separate ranges of plain bytes that it has saved."""

    encoded: bytes
    intact: list[range]


def make_remnant(chunk_id: bytes, copies: Mapping[bytes, Sequence[bytes]]) -> Remnant | None:
    """Return what is left of a chunk or a stripe, or None if nothing is.

    `copies` has the unverified copies of each of its `stored_ids`.
    """
    header = None
    blocks: dict[int, bytes] = {}
    for part_id, merged in _merged_data(chunk_id, copies).items():
        with suppress(Corrupt):  # No header is intact, or the fragment is beyond the data.
            header = salvage.verified_header(merged, part_id)
            blocks |= {i: salvage.stored_block(merged, header, i) for i in header.held}
    if header is None:
        return None
    builder = _RemnantBuilder(header)
    for i in range(len(header.stored)):
        if header.page_index:
            builder.add_pages(i, blocks.get(i, b""))
        else:
            builder.add_block(i, blocks.get(i, b""))
    return builder.finish()


def _merged_data(chunk_id: bytes, copies: Mapping[bytes, Sequence[bytes]]) -> dict[bytes, bytes]:
    """Return the best copy of a chunk, or of each data fragment of a stripe."""
    if (scheme := scheme_of(chunk_id)) is None:
        return {chunk_id: salvage.merge(chunk_id, copies[chunk_id], {})}
    merged = {}
    for part_id in (fragment_id(chunk_id, index) for index in range(scheme.k)):
        siblings = {index_of(i): own[0] for i, own in copies.items() if own and i != part_id}
        merged[part_id] = salvage.merge(part_id, copies[part_id], siblings)
    return merged


class _RemnantBuilder:
    def __init__(self, original: ChunkHeader) -> None:
        self._original = original
        self._overhead = OVERHEAD if original.sealed else 0
        self._blocks: list[bytes] = []
        self._stored: list[int] = []
        self._digests: list[bytes] = []
        self._table_digests: list[bytes] = []
        self._intact: list[range] = []

    def add_block(self, i: int, block: bytes) -> None:
        original = self._original
        length = original.block_length(i)
        try:
            hashed = original.block(i, block)  # An encrypted block stays as it is.
        except Corrupt:
            filler = bytes(length + self._overhead)
            self._append(filler, filler, is_compressed=False)
        else:
            self._append(block, bytes(hashed), is_compressed=bool(original.stored[i] & COMPRESSED))
            self._note_intact(i * BLOCK, length)

    def add_pages(self, i: int, block: bytes) -> None:
        end = i * BLOCK + self._original.block_length(i)
        found = salvage.intact_pages(self._original, i, block)
        pages = []
        for number, offset in enumerate(range(i * BLOCK, end, PAGE)):
            length = min(PAGE, end - offset)
            pages.append(found.get(number) or bytes(length + self._overhead))
            if number in found:
                self._note_intact(offset, length)
        lengths = LENGTHS[len(pages)].pack(*map(len, pages))
        table = b"".join([lengths, *(blake3(page).digest() for page in pages)])
        self._table_digests.append(blake3(table).digest())
        stored = b"".join([table, *pages])
        raw_size = end - i * BLOCK + len(pages) * (PER_PAGE + self._overhead)
        self._append(stored, stored, is_compressed=len(stored) < raw_size)

    def _append(self, stored: bytes, hashed: bytes, *, is_compressed: bool) -> None:
        self._blocks.append(stored)
        self._stored.append(len(stored) | (COMPRESSED if is_compressed else 0))
        self._digests.append(blake3(hashed).digest())

    def _note_intact(self, offset: int, length: int) -> None:
        start = offset
        if self._intact and self._intact[-1].stop == offset:
            start = self._intact.pop().start
        self._intact.append(range(start, offset + length))

    def finish(self) -> Remnant | None:
        if not self._intact:
            return None
        original = self._original
        header = ChunkHeader(
            original.length,
            original.salt,
            tuple(self._stored),
            memoryview(b"".join(self._digests)),
            sealed=original.sealed,
            page_index=b"".join(self._table_digests),
        )
        return Remnant(b"".join([header.pack(self._digests), *self._blocks]), self._intact)
