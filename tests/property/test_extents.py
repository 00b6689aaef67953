"""The extent planners against a bytearray, in sequences of random operations."""

from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.volume import extents as ex
from dfs.volume.items import MAX_EXTENT
from tests.property.extent_model import (
    INO,
    OPERATIONS,
    File,
    check_file,
)


@given(*OPERATIONS)
@settings(max_examples=200)
def test_file_equals_a_bytearray(operations, random):
    check_file(operations, random)


@pytest.mark.full
def test_punching_many_extents_removes_them_as_a_range():
    f = File()
    for i in range(600):
        f.write(i * 5, b"abcde", "inline" if i % 2 else "chunk")
    effects = ex.plan_punch(INO, f.extents(), 2, 2998)
    assert len(effects) <= 4
    f.punch(2, 2998)
    f.check()
    assert [e.length for e in f.extents()] == [2, 2]


def test_writes_reach_back_as_far_as_an_extent():
    f = File()
    f.size = MAX_EXTENT
    f.oracle = bytearray(b"x" * MAX_EXTENT)
    whole = ex.in_chunk(0, MAX_EXTENT, f.chunk(f.oracle), 0, MAX_EXTENT)
    f.apply(ex.plan_write(INO, [], [whole]))
    f.write(MAX_EXTENT - 1, b"y", "inline")
    assert [(e.offset, e.length) for e in f.extents()] == [(0, MAX_EXTENT - 1), (MAX_EXTENT - 1, 1)]
    assert f.read(MAX_EXTENT - 3, 5) == b"xxy"


def test_compaction_joins_a_fragmented_window_and_leaves_others_alone():
    f = File()
    for i in range(20):
        f.write(i * 10, b"0123456789", "inline")
    f.write(MAX_EXTENT, b"a", "inline")
    f.write(MAX_EXTENT + 1, b"b", "inline")
    f.write(100_000, b"far", "inline")
    assert ex.plan_compact(f.extents()) == [(0, 200)]
    f.compact(MAX_EXTENT, 16)
    assert [(e.offset, e.length) for e in f.extents()] == [
        (0, 200), (100_000, 3), (MAX_EXTENT, 1), (MAX_EXTENT + 1, 1),
    ]  # fmt: skip


SIZES = st.integers(1, 5 * ex.BLOCK)


@given(st.lists(st.tuples(st.integers(0, 3 * ex.BLOCK), SIZES), max_size=12))
@settings(max_examples=200)
def test_packing_covers_every_range_once(gaps):
    chunk_size = 4 * ex.BLOCK
    ranges, at = [], 0
    for gap, length in gaps:
        at += gap
        ranges.append((at, length))
        at += length
    chunks = ex.plan_pack(ranges, chunk_size)
    pieces = sorted((offset, length) for chunk in chunks for offset, length, _ in chunk)
    want = [b for offset, length in ranges for b in range(offset, offset + length, 4096)]
    got = [(o, o + n) for o, n in pieces]
    assert sum(n for _, n in pieces) == sum(n for _, n in ranges)
    assert all(a[1] <= b[0] for a, b in pairwise(got))
    for spot in want[:50]:
        assert any(a <= spot < b for a, b in got)
    for chunk in chunks:
        end = 0
        for offset, length, where in chunk:
            assert where >= end
            end = where + length
            assert end <= chunk_size
            assert offset // chunk_size == (offset + length - 1) // chunk_size
            if length < ex.BLOCK:
                assert where // ex.BLOCK == (end - 1) // ex.BLOCK


CHANGES = st.lists(
    st.tuples(st.sampled_from(["inline", "chunk", "hole"]), st.integers(0, 60), st.integers(1, 20)),
    max_size=8,
)


@given(before=CHANGES, meanwhile=CHANGES)
def test_a_late_copy_replaces_exactly_the_bytes_that_have_not_changed(before, meanwhile):
    file, values = File(), iter(range(1, 256))
    file.size = size = 80

    def change(kind, at, length):
        data = bytes([next(values)]) * length
        if kind == "hole":
            return ex.plan_punch(INO, file.extents(), at, at + length)
        stored = ex.in_chunk(at, length, file.chunk(data), 0, length)
        return ex.plan_write(
            INO, file.extents(), [stored if kind == "chunk" else ex.inline(at, data)]
        )

    for step in before:
        file.apply(change(*step))
    seen, old = file.extents(), file.read(0, size)
    copy = ex.in_chunk(0, size, file.chunk(old), 0, size)
    for step in meanwhile:
        file.apply(change(*step))
    new = file.read(0, size)
    valid = ex.still_valid([copy], seen, file.extents())
    covered = [at for e in valid for at in range(e.offset, e.end)]
    assert covered == [at for at in range(size) if old[at] == new[at] != 0]
    assert all(a.end < b.offset for a, b in pairwise(valid))
    file.apply(ex.plan_write(INO, file.extents(), valid))
    assert file.read(0, size) == new
