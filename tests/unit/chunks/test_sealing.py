"""Sealed chunks can be verified without the key, and read only with it."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.chunks import format as chunks
from dfs.chunks.format import BLOCK, OVERHEAD, ChunkHeader, decode, decode_range, encode, verify
from dfs.chunks.sealing import Sealer
from dfs.errors import Corrupt, Forbidden

SALT = b"s" * 16
KEY = Sealer(b"k" * 32)
TEXT = b"a secret that is told again and again. "


def sealed(data, key=KEY, **kw):
    chunk_id, buffers = encode(data, SALT, sealer=key, **kw)
    return chunk_id, b"".join(map(bytes, buffers))


@settings(max_examples=60)
@given(st.integers(1, 4 * BLOCK), st.booleans(), st.booleans(), st.integers(0, 9999))
def test_any_range_round_trips(size, compress, text, seed):
    rnd = random.Random(seed)  # hypothesis takes minutes to draw so many bytes itself
    data = (TEXT * (size // len(TEXT) + 1))[:size] if text else rnd.randbytes(size)
    chunk_id, encoded = sealed(data, compress=compress)
    assert verify(encoded, chunk_id).length == size
    assert decode(encoded, chunk_id, KEY) == data
    at = rnd.randrange(size)
    length = rnd.randrange(size - at + 1)
    first = at // BLOCK
    header = ChunkHeader.parse(encoded)
    start, end = header.offsets[first], header.offsets[chunks.block_count(at + length)]
    answer = encoded[: header.size] + encoded[header.size + start : header.size + max(start, end)]
    assert decode_range(answer, chunk_id, at, length, KEY) == data[at : at + length]


def test_a_sealed_chunk_hides_its_content_and_rejects_other_keys():
    data = TEXT * 5000
    for compress in (True, False):
        chunk_id, encoded = sealed(data, compress=compress)
        assert TEXT[:12] not in encoded
        with pytest.raises(Forbidden, match="no key"):
            decode(encoded, chunk_id)
        with pytest.raises(Corrupt, match="another key"):
            decode(encoded, chunk_id, Sealer(b"x" * 32))
    assert len(sealed(data)[1]) < len(data) / 10  # compressed before it is sealed


def test_equal_data_is_one_chunk_within_a_volume_only_and_blocks_do_not_repeat():
    data = bytes(3 * BLOCK)
    assert sealed(data) == sealed(bytearray(data))
    assert sealed(data)[0] != sealed(data, Sealer(b"x" * 32))[0]
    _, encoded = sealed(data, compress=False)
    header = ChunkHeader.parse(encoded)
    blocks = [encoded[header.size + at :][: BLOCK + OVERHEAD] for at in header.offsets[:-1]]
    assert len(set(blocks)) == len({block[:16] for block in blocks}) == 3


def test_every_flipped_bit_is_detected_without_the_key():
    rnd = random.Random(3)
    data = TEXT * 4000 + rnd.randbytes(BLOCK)
    chunk_id, encoded = sealed(data)
    for _ in range(300):
        bad = bytearray(encoded)
        at = rnd.randrange(len(bad))
        bad[at] ^= 1 << rnd.randrange(8)
        try:
            verify(bad, chunk_id)
        except Corrupt:
            continue
        # The ID does not cover a block's compression flag, so only a reader detects that damage.
        assert chunks.FIXED_SIZE <= at < ChunkHeader.parse(encoded).size
        with pytest.raises(Corrupt):
            decode(bad, chunk_id, KEY)


def test_the_format_is_stable():
    """A chunk that an earlier version sealed."""
    chunk_id, encoded = sealed(b"dfs" * 10, compress=False)
    assert chunk_id.hex() == CHUNK_ID
    assert decode(bytes.fromhex(ENCODED), chunk_id, KEY) == b"dfs" * 10
    assert encoded.hex() == ENCODED


CHUNK_ID = "080e500532ad5e81df723ea4d81552569027baa897fe6b7c20d803a57a735303"
ENCODED = (
    "44465343020000000000001e737373737373737373737373737373730000003e0a5717e049716e72"
    "b5f9c9af8685235a1c62cd7b20840c73ab5c7f40464bd9797359ac9e44e7ba2e519533a4e336dc41"
    "606355b61ac0c77e9071e7680016873fbddcfaf52d80ab030ba65cede0262bf7ba3c04bead6e1568"
    "a74823117de5"
)
