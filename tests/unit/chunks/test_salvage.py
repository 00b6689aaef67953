"""Corrupt copies give their intact parts, and several of them give the whole chunk."""

from random import Random

import pytest

from dfs.base.ids import Scheme, fragment_id, stored_ids
from dfs.chunks import format as chunks
from dfs.chunks import fragments, salvage
from dfs.chunks.format import BLOCK, PAGE, ChunkHeader
from dfs.chunks.remnant import make_remnant
from dfs.chunks.sealing import Sealer
from dfs.errors import Corrupt

SALT = bytes(16)
SEALER = Sealer(bytes(range(32)))
NOISE = Random(1).randbytes(3 * BLOCK + 5000)
TEXT = NOISE[: len(NOISE) // 2].hex().encode()

every_format = pytest.mark.parametrize(
    ("data", "sealer", "paged"),
    [
        pytest.param(data, sealer, paged, id=f"{name}-{bool(sealer)}-{paged}")
        for name, data in (("noise", NOISE), ("text", TEXT))
        for sealer in (None, SEALER)
        for paged in (False, True)
    ],
)


def encoded(data, **options):
    chunk_id, buffers = chunks.encode(data, SALT, **options)
    return chunk_id, b"".join(buffers)


def flipped(copy, *places):
    damaged = bytearray(copy)
    for place in places:
        damaged[place] ^= 4
    return bytes(damaged)


def start_of(copy, block):
    header = ChunkHeader.parse(copy)
    return header.size + header.offsets[block]


@every_format
def test_three_copies_with_a_flipped_bit_each_give_the_chunk(data, sealer, paged):
    chunk_id, good = encoded(data, sealer=sealer, paged=paged)
    random = Random(2)
    header = range(start_of(good, 0))
    one_sector = range(start_of(good, 1) + 3000, start_of(good, 1) + 3100)
    for area in [header, one_sector, range(len(good))] * 5:
        copies = [flipped(good, place) for place in random.sample(area, 3)]
        assert salvage.merge(chunk_id, copies, {}) == good


@every_format
def test_two_copies_with_bad_sectors_in_one_block_give_the_chunk(data, sealer, paged):
    chunk_id, good = encoded(data, sealer=sealer, paged=paged)
    at = start_of(good, 1) + 1000
    copies = [good[:start] + bytes(1024) + good[start + 1024 :] for start in (at, at + 2048)]
    assert salvage.merge(chunk_id, copies, {}) == good
    assert salvage.merge(chunk_id, copies[::-1], {}) == good


def test_each_page_may_come_from_another_copy():
    chunk_id, good = encoded(NOISE, paged=True)
    places = range(start_of(good, 0) + 1000, start_of(good, 1), PAGE)
    copies = [flipped(good, *places[::2]), flipped(good, *places[1::2])]
    assert salvage.merge(chunk_id, copies, {}) == good


def test_a_truncated_copy_contributes_what_it_has():
    chunk_id, good = encoded(NOISE)
    assert salvage.merge(chunk_id, [good[:BLOCK], flipped(good, 10, 5000)], {}) == good


@every_format
def test_a_place_that_is_damaged_everywhere_is_all_that_stays_damaged(data, sealer, paged):
    chunk_id, good = encoded(data, sealer=sealer, paged=paged)
    lost = start_of(good, 2) + 2000
    copies = [flipped(good, lost, 5000 * n) for n in (1, 2, 3)]
    assert salvage.merge(chunk_id, copies, {}) == flipped(good, lost)
    other = encoded(data[1:])[1]
    assert salvage.merge(chunk_id, [other, b""], {}) == other


@every_format
def test_a_corrupt_copy_gives_all_but_the_damaged_unit(data, sealer, paged):
    chunk_id, good = encoded(data, sealer=sealer, paged=paged)
    copy = flipped(good, start_of(good, 1) + 1000)
    unit = chunks.read_unit(chunk_id)
    refused = []
    for offset in range(0, len(data), unit):
        wanted = data[offset : offset + unit]
        try:
            _, answer = salvage.intact_range(copy, chunk_id, offset, len(wanted))
        except Corrupt:
            refused.append(offset)
        else:
            assert chunks.decode_range(answer, chunk_id, offset, len(wanted), sealer) == wanted
    assert refused == [BLOCK]
    with pytest.raises(Corrupt):
        salvage.intact_blocks(copy, chunk_id, 0, -1)


@pytest.mark.parametrize("paged", [False, True])
@pytest.mark.parametrize("spacing", [3000, BLOCK], ids=["one row", "two rows"])
def test_a_stripe_is_restored_although_every_fragment_is_damaged(paged, spacing):
    _, whole = chunks.encode(NOISE, SALT, paged=paged)
    stripe_id, parts = fragments.split(whole, Scheme(2, 1))
    good = [b"".join(part) for part in parts]
    body = ChunkHeader.parse(good[0]).size + 1000
    places = [body + spacing, body, body + spacing + 2000]
    damaged = dict(enumerate(map(flipped, good, places, strict=True)))
    for index, fragment in damaged.items():
        siblings = {i: copy for i, copy in damaged.items() if i != index}
        assert salvage.merge(fragment_id(stripe_id, index), [fragment], siblings) == good[index]


@every_format
@pytest.mark.parametrize("scheme", [None, Scheme(2, 1)], ids=["whole", "stripe"])
def test_a_remnant_is_a_valid_chunk_with_all_but_the_damaged_unit(data, sealer, paged, scheme):
    chunk_id, good = encoded(data, sealer=sealer, paged=paged)
    parts = {chunk_id: good}
    if scheme:  # The parity is lost.
        chunk_id, split = fragments.split([good], scheme)
        parts = {fragment_id(chunk_id, i): b"".join(split[i]) for i in range(2)}
    first = next(iter(parts))
    header = ChunkHeader.parse(parts[first])
    parts[first] = flipped(parts[first], header.size + header.offsets[1] + 1000)
    copies = {i: [parts[i]] if i in parts else [] for i in stored_ids(chunk_id)}

    remnant = make_remnant(chunk_id, copies)
    assert remnant.intact == [range(BLOCK), range(BLOCK + (PAGE if paged else BLOCK), len(data))]
    new_id = ChunkHeader.parse(remnant.encoded).chunk_id
    chunks.verify(remnant.encoded, new_id)
    for saved in remnant.intact:
        _, answer = salvage.intact_range(remnant.encoded, new_id, saved.start, len(saved))
        plain = chunks.decode_range(answer, new_id, saved.start, len(saved), sealer)
        assert plain == data[saved.start : saved.stop]
    assert make_remnant(chunk_id, {i: [b"noise"] for i in copies}) is None
