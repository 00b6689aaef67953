"""A file made of extents that is compared with a bytearray, and random operations on it."""

from itertools import pairwise

from hypothesis import strategies as st

from dfs.volume import effects as fx
from dfs.volume import extents as ex
from dfs.volume import items
from dfs.volume.items import MAX_EXTENT
from dfs.volume.overlay import Overlay
from dfs.volume.validation import validate

INO = 77
LIMIT = 4000


class File:
    """A file of items, with the chunks it names, and the oracle."""

    def __init__(self):
        self.state = Overlay(lambda key: None)
        self.chunks = {}
        self.size = 0
        self.oracle = bytearray()

    def items(self, start=None, end=None):
        group = items.group(INO, items.EXTENT)
        low, high = group, items.group_end(group)
        if start is not None:
            low, high = ex.bounds(INO, start, end)
        return [
            (key, self.state.items[key][1])
            for key in self.state.keys(low, high)
            if self.state.items[key][1] is not None
        ]

    def extents(self, start=None, end=None):
        return ex.decode(self.items(start, end))

    def apply(self, effects):
        validate(tuple(effects))
        fx.apply(self.state, effects)
        whole = self.extents()
        for a, b in pairwise(whole):
            assert a.end <= b.offset  # never overlap
        for e in whole:
            assert 0 < e.length <= MAX_EXTENT
            assert e.end <= self.size
            if e.data is None:
                assert e.chunk_offset + e.length <= e.chunk_length == len(self.chunks[e.chunk_id])

    def chunk(self, data):
        chunk_id = len(self.chunks).to_bytes(32, "big")
        self.chunks[chunk_id] = bytes(data)
        return chunk_id

    def read(self, offset, length):
        found = self.extents(offset, offset + length)
        out, at = b"", offset
        for piece in ex.plan_read(found, offset, length, self.size):
            assert piece.offset == at
            assert piece.length > 0
            at += piece.length
            if piece.kind == ex.HOLE:
                out += bytes(piece.length)
            elif piece.kind == ex.INLINE:
                assert len(piece.data) == piece.length
                out += piece.data
            else:
                chunk = self.chunks[piece.chunk_id]
                assert piece.chunk_length == len(chunk)
                out += chunk[piece.chunk_offset : piece.chunk_offset + piece.length]
        assert len(out) == at - offset
        return out

    def write(self, offset, data, how):
        end = offset + len(data)
        self.oracle.extend(bytes(max(0, end - len(self.oracle))))
        self.oracle[offset:end] = data
        self.size = max(self.size, end)
        if how == "inline":
            new = [ex.inline(offset, data)]
        else:
            before, after = (3, 5) if how == "packed" else (0, 0)
            whole = bytes(before) + data + b"\xee" * after
            new = [ex.in_chunk(offset, len(data), self.chunk(whole), before, len(whole))]
        self.apply(ex.plan_write(INO, self.extents(offset, end), new))

    def write_two(self, offset, data, gap):
        """Two new extents in one plan, perhaps on both sides of an old one."""
        second = offset + len(data) + gap
        end = second + len(data)
        self.oracle.extend(bytes(max(0, end - len(self.oracle))))
        self.oracle[offset : offset + len(data)] = data
        self.oracle[second:end] = data
        self.size = max(self.size, end)
        chunk_id = self.chunk(data)
        new = [
            ex.in_chunk(second, len(data), chunk_id, 0, len(data)),
            ex.inline(offset, data),
        ]
        self.apply(ex.plan_write(INO, self.extents(offset, end), new))

    def truncate(self, size):
        if size < self.size:
            del self.oracle[size:]
            self.size = size
            self.apply(ex.plan_truncate(INO, self.extents(max(0, size - 1), size), size))
        else:
            self.oracle.extend(bytes(size - len(self.oracle)))
            self.size = size

    def punch(self, start, end):
        stop = min(end, self.size)
        if start < stop:
            self.oracle[start:stop] = bytes(stop - start)
        self.apply(ex.plan_punch(INO, self.extents(start, end), start, end))

    def compact(self, window, limit):
        before = len(self.extents())
        runs = ex.plan_compact(self.extents(), window, limit)
        for offset, length in runs:
            assert offset // window == (offset + length - 1) // window
            data = self.read(offset, length)
            new = ex.in_chunk(offset, length, self.chunk(data), 0, length)
            self.apply(ex.plan_write(INO, self.extents(offset, offset + length), [new]))
        if window >= LIMIT:
            assert len(self.extents()) <= before
            assert ex.plan_compact(self.extents(), window, limit) == []

    def check(self):
        assert self.read(0, LIMIT * 4) == bytes(self.oracle)


offsets = st.integers(0, LIMIT)
lengths = st.integers(1, 600)
operation = st.one_of(
    st.tuples(st.just("write"), offsets, lengths, st.sampled_from(["inline", "chunk", "packed"])),
    st.tuples(st.just("write"), offsets, lengths, st.sampled_from(["inline", "chunk", "packed"])),
    st.tuples(st.just("two"), offsets, st.integers(1, 80), st.integers(0, 100)),
    st.tuples(st.just("truncate"), offsets),
    st.tuples(st.just("punch"), offsets, lengths),
    st.tuples(st.just("read"), offsets, lengths),
    st.tuples(st.just("compact"), st.sampled_from([64, 1000, 1 << 22]), st.integers(1, 6)),
)
OPERATIONS = (
    st.lists(operation, min_size=1, max_size=25),
    st.randoms(use_true_random=False),
)


def check_file(operations, random):
    f = File()
    for name, *args in operations:
        if name == "write":
            f.write(args[0], random.randbytes(args[1]), args[2])
        elif name == "two":
            f.write_two(args[0], random.randbytes(args[1]), args[2])
        elif name == "truncate":
            f.truncate(*args)
        elif name == "punch":
            f.punch(args[0], args[0] + args[1])
        elif name == "compact":
            f.compact(*args)
        else:
            offset, length = args
            assert f.read(offset, length) == bytes(f.oracle[offset : offset + length])
            continue
        f.check()
