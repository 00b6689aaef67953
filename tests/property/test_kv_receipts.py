"""The shortcuts of `receipts` agree with the plain rules, even if tags and times look alike."""

from hypothesis import given
from hypothesis import strategies as st

from dfs.metadata.kv import receipts

ACTORS = st.sampled_from([b"actor-a!", b"actor-b!"])
# With so few values, the bytes of a tag or a time often match across the borders of receipts.
TIMES = st.sampled_from([*range(1, 8), 1 << 8, 1 << 56])
TAGS = (TIMES | st.just(0)).map(lambda number: number.to_bytes(8))
RECEIPTS = st.lists(st.tuples(TAGS, TIMES), max_size=3)
LISTS = st.dictionaries(ACTORS, st.tuples(RECEIPTS, RECEIPTS))
DOTS = st.lists(st.tuples(ACTORS, TIMES), unique=True, max_size=12)


def encoded(pairs):
    return b"".join(tag + hlc.to_bytes(8) for tag, hlc in pairs)


def logs_of(lists, hlc=1):
    return tuple((actor, hlc, *map(encoded, lists[actor])) for actor in sorted(lists))


@given(LISTS, DOTS)
def test_a_sibling_survives_unless_another_dot_of_its_call_is_gone(lists, dots):
    tagged = [(tag, (actor, hlc)) for actor, (a, b) in lists.items() for tag, hlc in a + b]

    def survives(dot):
        tags = [tag for tag, other in tagged if other == dot]
        return all(other in dots for tag, other in tagged if tag in tags)

    siblings = tuple((*dot, b"value") for dot in dots)
    expected = tuple(sibling for sibling in siblings if survives(sibling[:2]))
    assert receipts.surviving(siblings, logs_of(lists)) == expected


@given(LISTS, LISTS, TIMES, TIMES)
def test_join_keeps_the_newer_log_of_each_actor(first, second, early, late):
    a, b = logs_of(first, early), logs_of(second, late)
    actors = sorted({*first, *second})
    assert receipts.join(a, b) == tuple(max(x for x in a + b if x[0] == one) for one in actors)
