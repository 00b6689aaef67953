"""Cache files return exactly the bytes that were put there, or nothing."""

import contextlib
import random
from pathlib import Path

import pytest

from dfs.chunks.format import BLOCK
from dfs.chunks.sealing import Sealer
from dfs.client.diskcache.blocks import CacheFormat
from dfs.client.diskcache.ledger import SHARDS, CacheLedger
from dfs.errors import Corrupt

ID, SALT = b"i" * 32, b"s" * 16
DATA = random.Random(1).randbytes(3 * BLOCK + 100)
PLAIN, SEALED = CacheFormat(SALT, None), CacheFormat(SALT, Sealer(b"k" * 32))
GOLDEN = Path(__file__).parents[3] / "data/disk-cache-v1.txt"
both = pytest.mark.parametrize("form", [PLAIN, SEALED], ids=["plain", "sealed"])


@both
def test_a_range_is_found_exactly_if_it_was_stored_from_the_start_of_its_block(form):
    edges = [0, 1, BLOCK - 1, BLOCK, BLOCK + 1, 3 * BLOCK, len(DATA)]
    ranges = [(a, b) for a in edges for b in edges if a < b]
    for first, last in ranges:
        position, records = form.encode(ID, first, DATA[first:last])
        file = bytes(position) + records
        for start, end in ranges:
            at, size = form.span(start, end - start)
            present = first <= start // BLOCK * BLOCK and end <= last
            found = form.decode(ID, start, end - start, file[at : at + size])
            assert found == (DATA[start:end] if present else None)


@both
def test_no_flipped_bit_or_truncation_gives_wrong_bytes(form):
    _, record = form.encode(ID, 0, DATA[:50])
    for bit in range(8 * len(record)):
        flipped = (int.from_bytes(record) ^ 1 << bit).to_bytes(len(record))
        for damaged in flipped, record[: bit // 8]:
            with contextlib.suppress(Corrupt):
                assert form.decode(ID, 0, 50, damaged) in (None, DATA[:50])


@both
def test_a_record_is_valid_only_for_its_chunk_position_volume_and_key(form):
    _, record = form.encode(ID, 0, DATA[:50])
    others = CacheFormat(b"t" * 16, None), CacheFormat(SALT, Sealer(b"l" * 32))
    readers = [(other, ID, 0) for other in {PLAIN, SEALED, *others} - {form}]
    for reader, chunk_id, offset in (form, b"j" * 32, 0), (form, ID, BLOCK), *readers:
        with pytest.raises(Corrupt):
            reader.decode(chunk_id, offset, 50, record)


def samples():
    records = [form.encode(ID, BLOCK, b"some data") for form in (PLAIN, SEALED)]
    ledger = CacheLedger(1 << 30, 7, [*range(SHARDS)]).encode(b"b" * 36)
    return [PLAIN.name(ID), *(f"{at} {record.hex()}" for at, record in records), ledger.hex()]


def test_the_formats_are_stable():
    assert samples() == GOLDEN.read_text().splitlines()
