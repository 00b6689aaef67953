"""Chunks against oracles: encodings against the plain bytes, the index against a dict."""

import itertools
import random

from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.base.hashing import PARTITIONS, partition_of
from dfs.chunks import format as chunks
from dfs.chunkserver.store.index import ChunkEntry, ChunkIndex, different_partitions
from dfs.testing.clusters.chunk_cluster import SALT

QUIET = settings(max_examples=60)


@st.composite
def plain(draw):
    """Data of a few blocks, partly compressible, from a seed (fast) rather than byte by byte."""
    rng = random.Random(draw(st.integers(0, 1 << 32)))
    out = bytearray()
    for _ in range(draw(st.integers(1, 5))):
        size = draw(st.integers(1, 90_000))
        out += rng.randbytes(size) if draw(st.booleans()) else bytes([rng.randrange(256)]) * size
    return bytes(out)


@QUIET
@given(data=plain(), compress=st.booleans(), cuts=st.lists(st.integers(0, 450_000), max_size=4))
def test_decoding_inverts_encoding_however_the_data_is_cut(data, compress, cuts):
    edges = [0, *sorted(c % (len(data) + 1) for c in cuts), len(data)]
    pieces = [data[a:b] for a, b in itertools.pairwise(edges)]
    chunk_id, buffers = chunks.encode(pieces, SALT, compress=compress)
    assert chunk_id == chunks.encode(data, SALT)[0]
    assert chunks.decode(b"".join(buffers), chunk_id) == data


@QUIET
@given(data=plain(), at=st.integers(0, 1 << 20), size=st.integers(0, 1 << 20))
def test_a_range_needs_its_own_blocks_only(data, at, size):
    at %= len(data)
    size %= len(data) - at + 1
    chunk_id, buffers = chunks.encode(data, SALT)
    encoded = b"".join(buffers)
    header = chunks.ChunkHeader.parse(encoded)
    first = at // chunks.BLOCK
    last = max(first, chunks.block_count(at + size))
    start, end = (header.size + header.offsets[i] for i in (first, last))
    answer = encoded[: header.size] + encoded[start:end]
    if size:
        assert bytes(chunks.decode_range(answer, chunk_id, at, size)) == data[at : at + size]


IDS = [random.Random(i).randbytes(32) for i in range(40)]


@QUIET
@given(ops=st.lists(st.tuples(st.booleans(), st.integers(0, 39)), max_size=80))
def test_the_index_is_an_ordered_dict_with_a_summary(ops):
    index, model = ChunkIndex(), {}
    for add, i in ops:
        if add:
            entry = ChunkEntry(1, i, 10 + i, i, i, 1)
            index.put(IDS[i], entry)
            model[IDS[i]] = entry
        else:
            assert index.pop(IDS[i]) == model.pop(IDS[i], None)
    assert len(index) == len(model)
    assert index.stored_bytes == sum(e.stored for e in model.values())
    listed, after = [], b""
    while page := index.after(after, 7):
        listed += page
        after = page[-1][0]
    assert listed == sorted(model.items())
    assert list(index) == sorted(model)
    other = ChunkIndex()
    for chunk_id in sorted(model, reverse=True)[1:]:
        other.put(chunk_id, model[chunk_id])
    expected = [partition_of(max(model))] if model else []
    assert different_partitions(index.summary(), other.summary()) == expected
    assert different_partitions(index.summary(), b"junk") == list(range(PARTITIONS))
