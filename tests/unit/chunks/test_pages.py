"""Paged chunks, their fragments and their excerpts."""

from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from dfs.base import ids
from dfs.chunks import format as chunks
from dfs.chunks import fragments
from dfs.chunks.excerpts import MAX_EXCERPT, read_excerpt
from dfs.chunks.format import BLOCK, MAX_CHUNK, PAGE, ChunkHeader
from dfs.chunks.sealing import Sealer
from dfs.errors import Corrupt, Forbidden

SALT = bytes(range(16))
SEALER = Sealer(bytes(32))
SCHEME = ids.Scheme(2, 1)
DATA = Path(__file__).parents[2] / "data"
both_ways = pytest.mark.parametrize("sealer", [None, SEALER], ids=["plain", "sealed"])


def mixed(length):
    """Runs of compressible and of random bytes, some of which fill a block."""
    random = Random(length)
    data = b""
    while len(data) < length:
        data += random.randbytes(10) * random.randrange(5000)
        data += random.randbytes(random.choice([PAGE, PAGE, 2 * BLOCK]))
    return data[:length]


def encode(data, sealer=None):
    chunk_id, buffers = chunks.encode([data[:77], data[77:]], SALT, sealer=sealer, paged=True)
    return chunk_id, b"".join(buffers)


def pread_of(stored):
    return lambda size, at: stored[at : at + size]


def excerpt_of(stored, chunk_id, offset, length):
    chunk_length = ChunkHeader.parse(stored).length
    return read_excerpt(pread_of(stored), 0, chunk_id, chunk_length, offset, length)


def blocks_of(stored, offset, length):
    header = ChunkHeader.parse(stored)
    start = header.size + header.offsets[offset // BLOCK]
    end = header.size + header.offsets[chunks.block_count(offset + length)]
    return chunks.read_header(pread_of(stored), 0, header.length) + stored[start:end]


def flipped(data, at):
    return data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :]


@both_ways
@pytest.mark.parametrize("size", [1, PAGE, PAGE + 1, BLOCK, 8 * BLOCK + 1, 11 * BLOCK - PAGE - 5])
def test_excerpts_and_blocks_yield_every_range(size, sealer):
    data = mixed(size)
    digest, stored = encode(data, sealer)
    assert chunks.decode(stored, digest, sealer) == data
    random = Random(1)
    for copies in range(ids.MAX_COPIES + 1):
        chunk_id = ids.with_copies(digest, copies)
        assert ids.is_paged(chunk_id)
        assert ids.redundancy_of(chunk_id) == copies
        offset = random.randrange(size)
        length = min(size - offset, random.choice([1, PAGE, BLOCK, MAX_EXCERPT]))
        span = offset, length
        for answer in excerpt_of(stored, chunk_id, *span), blocks_of(stored, *span):
            assert chunks.decode_range(answer, chunk_id, *span, sealer) == data[offset:][:length]


def test_a_page_of_the_largest_chunk_needs_848_bytes_of_proof():
    chunk_id, stored = encode(Random(1).randbytes(MAX_CHUNK), SEALER)
    assert len(stored) == chunks.MAX_ENCODED
    excerpt = excerpt_of(stored, chunk_id, 3 << 20, 4096)
    assert len(excerpt) == PAGE + chunks.OVERHEAD + 848
    with pytest.raises(Forbidden):
        chunks.decode_range(excerpt, chunk_id, 3 << 20, 4096)


@both_ways
def test_any_change_to_an_excerpt_is_detected(sealer):
    chunk_id, stored = encode(bytes(10 * BLOCK), sealer)
    span = 8 * BLOCK - 1, 2  # in two groups
    excerpt = excerpt_of(stored, chunk_id, *span)
    for at in range(len(excerpt)):
        for bad in flipped(excerpt, at), excerpt[:at], excerpt + b"x":
            with pytest.raises(Corrupt):
                chunks.decode_range(bad, chunk_id, *span, sealer)


@pytest.mark.parametrize("offset", [PAGE, BLOCK, 8 * BLOCK, 16 * BLOCK])
def test_an_excerpt_of_another_place_is_refused(offset):
    chunk_id, stored = encode(Random(1).randbytes(16 * BLOCK))
    with pytest.raises(Corrupt):
        chunks.decode_range(excerpt_of(stored, chunk_id, 0, 10), chunk_id, offset, 10)


def test_damage_anywhere_fails_a_scrub_and_never_yields_wrong_bytes():
    data = b"".join(bytes([n]) * PAGE for n in range(10)) + Random(1).randbytes(40)
    chunk_id, stored = encode(data)
    span = BLOCK + PAGE, PAGE + 40
    header = ChunkHeader.parse(stored)

    def remote(bad):
        excerpt = read_excerpt(pread_of(bad), 0, chunk_id, len(data), *span)
        return chunks.decode_range(excerpt, chunk_id, *span)

    def local(bad):
        return header.range(*span, bad[header.size + header.offsets[1] :])

    for at in range(len(stored)):
        for bad in flipped(stored, at), stored[:at]:
            with pytest.raises(Corrupt):
                chunks.verify(bad, chunk_id)
            for read in remote, local:
                with suppress(Corrupt):
                    assert read(bad) == data[BLOCK + PAGE :]


@both_ways
def test_a_paged_stripe_is_read_by_pages_and_rebuilt(sealer):
    data = mixed(17 * BLOCK - 9)
    _, stored = encode(data, sealer)
    stripe_id, parts = fragments.split([stored], SCHEME)
    names = ids.stored_ids(stripe_id)
    held = [b"".join(part) for part in parts]
    assert all(map(ids.is_paged, [stripe_id, *names]))
    assert chunks.decode(stored, stripe_id, sealer) == data
    span = 12 * BLOCK - 5, PAGE
    for answer in excerpt_of(held[1], names[1], *span), blocks_of(held[1], *span):
        assert chunks.decode_range(answer, names[1], *span, sealer) == data[span[0] :][:PAGE]
    assert excerpt_of(held[0], names[0], *span) is None
    assert excerpt_of(held[2], names[2], *span) is None
    for lost in range(SCHEME.width):
        chunks.verify(held[lost], names[lost])
        others = [i for i in range(SCHEME.width) if i != lost]
        assert fragments.rebuild(names[lost], [held[i] for i in others]) == held[lost]
        known = {i: fragments.FragmentRows(held[i], names[i]) for i in others}
        assert fragments.join(known) == stored


GOLDEN = b"".join(bytes([n]) * PAGE for n in range(9)) + bytes(range(100))
GOLDEN_SPAN = BLOCK - 1, PAGE + 50


@both_ways
def test_the_golden_chunk_fragment_and_excerpt_are_unchanged(sealer):
    """Each line of the file has a name, an ID and the bytes."""
    lines = map(str.split, (DATA / "chunks-paged-v5-v8.txt").read_text().splitlines())
    golden = {name: tuple(map(bytes.fromhex, fields)) for name, *fields in lines}
    kind = "sealed" if sealer else "plain"
    chunk_id, stored = golden[f"{kind}-chunk"]
    assert chunks.decode(stored, chunk_id, sealer) == GOLDEN
    assert golden[f"{kind}-excerpt"] == (chunk_id, excerpt_of(stored, chunk_id, *GOLDEN_SPAN))
    stripe_id, parts = fragments.split([stored], SCHEME)
    assert golden[f"{kind}-fragment"] == (ids.fragment_id(stripe_id, 2), b"".join(parts[2]))


def test_a_page_from_a_whole_block_does_not_keep_that_block_in_memory():
    """Short-circuit and degraded reads fetch blocks, and the caches count only what they get."""
    _, (head, *body) = chunks.encode(bytes(BLOCK), bytes(16), compress=False, paged=True)
    header = chunks.ChunkHeader.parse(head)
    for length in range(PAGE, BLOCK + 1, PAGE):
        plain = memoryview(header.range(0, length, b"".join(body)))
        assert len(plain.obj) < 1.01 * length
