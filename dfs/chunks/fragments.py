"""Splitting an encoded chunk into the k+m fragments of a stripe, and restoring it from any k.

A chunk of n blocks has `rows = ceil(n / k)`. Data fragment i holds the stored blocks from
`i * rows` on, so a short read needs one fragment; the last fragments may be short or empty. Row r
consists of the r-th block of every fragment, and is one Reed-Solomon code word. Parity is computed
after compression and encryption, so no function here needs a key.

A fragment is this big-endian header, followed by its own blocks:

    magic     4   b"DFSC"
    version   u8  3, or 4: the data blocks are sealed (encrypted); 7 and 8 are their paged forms
    index     u8  of this fragment; the only byte in which the headers of a stripe differ
    k, m      u8 each
    length    u32 plain bytes of the whole chunk
    salt      16
    stored    u32 for each data block of the whole chunk, as in `dfs.chunks.format`
    digest    32  for each data block of the whole chunk: BLAKE3 of the stored block
    digest    32  for each parity block, fragment by fragment

A parity block is as long as the longest data block of its row. The header of a paged fragment ends
with a page index, from which `dfs.chunks.pages` derives the digest in the ID.

The stripe's ID contains the BLAKE3 of the header with the index 255. Every fragment can therefore
be verified alone, and fragments of two differently compressed encodings never mix. The ID does not
prove that the writer computed the parity correctly, so every recovered block is verified too.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from blake3 import blake3

from dfs.base.ids import WHOLE, Scheme, fragment_id, index_of, with_scheme
from dfs.chunks import reed_solomon
from dfs.chunks.header import Buffer, ChunkHeader, FragmentHeader, stripe_digest, with_index
from dfs.errors import Corrupt


def split(encoded: Sequence[Buffer], scheme: Scheme) -> tuple[bytes, list[list[Buffer]]]:
    """Return the stripe ID and the buffers of each fragment. Data fragments are views of `encoded`.

    `encoded` is a valid chunk, whose first buffer contains at least the header.
    """
    header = ChunkHeader.parse(encoded[0])
    body = [memoryview(encoded[0])[header.size :], *encoded[1:]]
    count = len(header.stored)
    rows = -(-count // scheme.k)
    sizes = [header.stored_length(i) if i < count else 0 for i in range(rows * scheme.k)]
    blocks = [parts[0] if len(parts) == 1 else b"".join(parts) for parts in _cut(body, sizes)]
    by_row = [reed_solomon.parity(scheme, blocks[row::rows]) for row in range(rows)]
    parity = [list(column) for column in zip(*by_row, strict=True)]
    digests = [
        blake3(blocks[i]).digest() if header.hashed_before_compression(i) else header.digest(i)
        for i in range(count)
    ]
    digests += [blake3(block).digest() for column in parity for block in column]
    head = header.pack(digests, scheme)
    data = _cut(body, [sum(sizes[i * rows : (i + 1) * rows]) for i in range(scheme.k)])
    fragments = [[with_index(head, i), *own] for i, own in enumerate([*data, *parity])]
    return with_scheme(stripe_digest(head), scheme, rows), fragments


def _cut(buffers: Iterable[Buffer], sizes: Iterable[int]) -> Iterator[list[Buffer]]:
    """Cut concatenated buffers into lists of views with the given total sizes."""
    rest = iter(buffers)
    view = memoryview(b"")
    for size in sizes:
        parts: list[Buffer] = []
        missing = size
        while missing:
            while not view:
                view = memoryview(next(rest)).cast("B")
            parts.append(view[:missing])
            view = view[missing:]
            missing -= len(parts[-1])
        yield parts


class FragmentRows:
    """The verified header of a fragment, and its verified blocks in some rows."""

    __slots__ = ("blocks", "header")

    def __init__(self, answer: Buffer, chunk_id: bytes, rows: range | None = None) -> None:
        """Verify a header that is followed by the blocks of `rows`, or by all. Raises `Corrupt`.

        With the ID of a stripe, any of its fragments is accepted.
        """
        header = ChunkHeader.parse(answer)
        if not isinstance(header, FragmentHeader):
            raise Corrupt(f"a whole chunk is stored as a fragment of {chunk_id.hex()[:16]}")
        if index_of(chunk_id) == WHOLE:
            chunk_id = fragment_id(chunk_id, header.index)
        header.verify_id(chunk_id)
        self.header = header
        self.blocks: dict[int, Buffer] = {}  # by row; empty beyond the end of a short fragment
        view = memoryview(answer)
        at = header.size
        for row in range(header.rows) if rows is None else rows:
            self.blocks[row] = b""
            if row < len(header.held):
                size = header.stored_length(header.held[row])
                self.blocks[row] = view[at : at + size]
                header.verify_block(header.held[row], self.blocks[row])
                at += size
        if at != len(view):
            raise Corrupt(f"{len(view)} bytes instead of {at} from fragment {header.index}")


def recover(known: Mapping[int, FragmentRows], index: int) -> tuple[FragmentHeader, list[Buffer]]:
    """The header and the stored blocks of fragment `index`, given the same rows of k fragments.

    Raises `Corrupt` if there are too few, or if the stripe's parity does not match its data.
    """
    if index in known:
        return known[index].header, [b for b in known[index].blocks.values() if b]
    sample = next(iter(known.values()), None)
    if sample is None or len(known) < sample.header.scheme.k:
        raise Corrupt(f"{len(known)} fragments are too few to rebuild fragment {index}")
    header = sample.header.sibling(index)
    sources = sorted(known)[: header.scheme.k]
    blocks = []
    for row, i in enumerate(header.held):
        if row in sample.blocks:
            others = {source: known[source].blocks[row] for source in sources}
            block = reed_solomon.recover(header.scheme, others, index, header.stored_length(i))
            if blake3(block).digest() != header.digest(i):
                raise Corrupt(f"fragment {index} cannot be rebuilt: the stripe's parity is wrong")
            blocks.append(block)
    return header, blocks


def rebuild(chunk_id: bytes, siblings: Iterable[Buffer]) -> bytes:
    """The fragment with this ID, from k whole fragments of its stripe in any order.

    Both the siblings and the result are verified. Raises `Corrupt`.
    """
    parsed = [FragmentRows(sibling, fragment_id(chunk_id, WHOLE)) for sibling in siblings]
    header, blocks = recover({p.header.index: p for p in parsed}, index_of(chunk_id))
    return b"".join((header.encoded, *blocks))


def join(known: Mapping[int, FragmentRows]) -> bytes:
    """The encoded chunk that `split` was given, from k whole fragments. Raises `Corrupt`."""
    first = next(iter(known.values())).header
    body: list[Buffer] = []
    digests: list[Buffer] = []
    for index in range(first.scheme.k):
        header, blocks = recover(known, index)
        body += blocks
        for i, block in zip(header.held, blocks, strict=True):
            if header.hashed_before_compression(i):
                digests.append(blake3(header.block(i, block)).digest())
            else:
                digests.append(header.digest(i))
    return b"".join((first.pack(digests), *body))
