"""What can be read of a tree that lacks nodes; `tests/unit/client/history/test_salvage.py` has the rest."""

import pytest

from dfs.volume import tree
from dfs.volume.node import Missing, decode
from dfs.volume.salvage import EVERYTHING, Gap, Span, read_surviving, without

ITEMS = [(b"%05d" % number, b"x" * 20) for number in range(2000)]


@pytest.mark.full
def test_every_item_is_either_read_or_reported_lost():
    root, nodes = tree.build(ITEMS, b"salt", 200)
    decoded = {name: decode(data) for name, data in nodes.items()}
    for name, node in decoded.items():
        found, gaps = read_surviving(decoded.__getitem__, root, {name})
        (gap,) = gaps
        assert gap.node == name
        assert found == [item for item in ITEMS if not gap.span.holds(item[0])]
        assert (gap.span == EVERYTHING) == (name == root)
        assert name == root or gap.span.high == node.keys[-1]
        part = Span(b"00500", b"01500")
        found, gaps = read_surviving(decoded.__getitem__, root, {name}, part)
        readable = without(part, gaps)
        wanted = [item for item in ITEMS if any(span.holds(item[0]) for span in readable)]
        assert found == wanted


def test_an_uncached_node_is_requested():
    root, _ = tree.build(ITEMS, b"salt", 200)

    def nothing(name):
        raise Missing(name)

    with pytest.raises(Missing) as missing:
        read_surviving(nothing, root, ())
    assert missing.value.hashes == (root,)


def test_gaps_are_taken_out_of_a_span():
    def gap(low, high):
        return Gap(b"", Span(low, high))

    span = Span(b"b", b"m")
    assert without(span, []) == [span]
    assert without(span, [gap(b"b", b"c"), gap(b"f", b"g")]) == [Span(b"c", b"f"), Span(b"g", b"m")]
    assert without(span, [gap(b"h", b"m")]) == [Span(b"b", b"h")]
    assert without(EVERYTHING, [gap(b"h", None)]) == [Span(b"", b"h")]
