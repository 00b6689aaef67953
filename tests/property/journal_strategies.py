"""Hypothesis strategies for journal entries, and a reference for their effects."""

from hypothesis import strategies as st

from dfs.base.codec import pack, unpack
from dfs.volume import effects as fx
from dfs.volume import entries, items

TARGET = 60
INOS = (5, 6)
SPOTS = range(0, 60, 8)
KEYS = (
    [items.inode_key(i) for i in INOS]
    + [items.entry_key(i, h) for i in INOS for h in SPOTS]
    + [items.extent_key(i, o) for i in INOS for o in SPOTS]
)
HOT = [KEYS[0], KEYS[3], KEYS[-1]]  # drawn often, so that effects meet
keys = st.one_of(st.sampled_from(HOT), st.sampled_from(KEYS))
values = st.tuples(st.just(1), st.integers(-5, 5), st.integers(0, 9)).map(pack)
changes = st.lists(
    st.tuples(st.integers(0, 3), st.sampled_from([fx.SET, fx.ADD, fx.LAST]), st.integers(-9, 9)),
    min_size=1,
    max_size=3,
).map(tuple)


@st.composite
def ranges(draw):
    ino = draw(st.sampled_from(INOS))
    kind = draw(st.sampled_from([items.ENTRY, items.EXTENT]))
    low, high = sorted(draw(st.tuples(st.integers(0, 62), st.integers(0, 62))))
    prefix = items.group(ino, kind)
    start = prefix + low.to_bytes(8, "big")
    end = prefix + high.to_bytes(8, "big")
    if draw(st.booleans()):
        start = prefix
    if draw(st.booleans()):
        end = items.group_end(prefix)
    return start, end


effect = st.one_of(
    st.tuples(st.just(fx.PUT), keys, values),
    st.tuples(st.just(fx.PUT), keys, values),
    st.tuples(st.just(fx.PATCH), keys, changes),
    st.tuples(st.just(fx.DELETE), keys),
    ranges().map(lambda r: (fx.DELETE_RANGE, *r)),
)
batch = st.lists(effect, max_size=8).map(tuple)


def reference(state, wanted):
    """An independent implementation of the effects."""
    state = dict(state)
    for e in wanted:
        if e[0] == fx.PUT:
            state[e[1]] = e[2]
        elif e[0] == fx.DELETE:
            state.pop(e[1], None)
        elif e[0] == fx.DELETE_RANGE:
            state = {k: v for k, v in state.items() if not e[1] <= k < e[2]}
        elif e[1] in state:
            fields = list(unpack(state[e[1]]))
            for field, op, operand in e[2]:
                if 0 < field < len(fields):
                    fields[field] = fields[field] + operand if op == fx.ADD else operand
            state[e[1]] = pack(tuple(fields))
    return state


def entry(wanted, sid=7):
    return entries.encode(entries.DATA, 1, ((sid, 1, (True,), wanted),))
