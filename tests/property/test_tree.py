"""The prolly tree matches a dict, is independent of its history, and requests missing nodes."""

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.compat import tree_diff
from dfs.errors import Corrupt
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing, decode, encode, node_id
from dfs.volume.trees.nodecache import NodeCache
from tests.property.tree_model import (
    CONTENT,
    EDITS,
    HISTORIES,
    KEYS,
    SALTS,
    TARGETS,
    Blobs,
    built,
    check_canonical,
)

GOLDEN = Path(__file__).parents[1] / "data" / "tree_nodes.txt"


@given(*HISTORIES)
@settings(max_examples=200)
def test_incremental_equals_from_scratch(content, batches, salt, target):
    check_canonical(content, batches, salt, target)


@given(CONTENT, SALTS, TARGETS, st.data())
@settings(max_examples=100)
def test_deleting_boundaries_merges_nodes(content, salt, target, data):
    root, blobs = built(content, salt, target)
    ends = [n.keys[-1] for _, n in tree.reachable(blobs.node, root, set()) if n.level == 0]
    gone = data.draw(st.sets(st.sampled_from(ends), max_size=len(ends))) if ends else set()
    root, new = tree.apply(blobs.node, root, [(k, None) for k in sorted(gone)], salt, target)
    blobs.update(new)
    left = {k: v for k, v in content.items() if k not in gone}
    assert root == built(left, salt, target)[0]
    root, new = tree.apply(blobs.node, root, [(k, None) for k in sorted(left)], salt, target)
    assert (root, new) == (b"", {})


@given(CONTENT, KEYS, st.one_of(st.none(), KEYS), TARGETS)
@settings(max_examples=100)
def test_get_and_scan(content, start, end, target):
    root, blobs = built(content, b"s", target)
    for key in [*content, start]:
        assert tree.get(blobs.node, root, key) == content.get(key)
    want = [(k, v) for k, v in sorted(content.items()) if k >= start and (end is None or k < end)]
    assert list(tree.scan(blobs.node, root, start, end)) == want


@given(CONTENT, EDITS, st.one_of(st.none(), CONTENT), TARGETS)
@settings(max_examples=150)
def test_diff(content, edits, other, target):
    root, blobs = built(content, b"s", target)
    after = dict(other) if other is not None else {**content, **edits}
    after = {k: v for k, v in after.items() if v is not None}
    new_root, nodes = built(after, b"s", target)
    blobs.update(nodes)
    keys = sorted(set(content) | set(after))
    want = [(k, content.get(k), after.get(k)) for k in keys if content.get(k) != after.get(k)]
    assert tree_diff.diff(blobs.node, root, new_root) == want


def fetching(blobs, call):
    """Run `call(cache)` from a cold cache, fetching what it misses: (result, round trips, nodes)."""
    cache = NodeCache()
    for rounds in range(10_000):
        try:
            return call(cache), rounds, len(cache)
        except Missing as e:
            wanted = e.hashes
        assert len(set(wanted)) == len(wanted) > 0
        assert not any(name in cache for name in wanted)
        cache.add({name: blobs[name] for name in wanted})
    raise AssertionError


@given(CONTENT, EDITS, SALTS, TARGETS)
@settings(max_examples=100)
def test_missing_nodes_are_asked_for(content, edits, salt, target):
    root, blobs = built(content, salt, target)
    edits = sorted(edits.items())
    want = tree.apply(blobs.node, root, edits, salt, target)
    assert fetching(blobs, lambda c: tree.apply(c.get, root, edits, salt, target))[0] == want
    items = sorted(content.items())
    assert fetching(blobs, lambda c: list(tree.scan(c.get, root)))[0] == items
    assert fetching(blobs, lambda c: list(tree.scan(c.get, root, ahead=1)))[0] == items
    blobs.update(want[1])
    changed = tree_diff.diff(blobs.node, root, want[0])
    assert fetching(blobs, lambda c: tree_diff.diff(c.get, root, want[0]))[0] == changed


def test_round_trips_follow_the_height():
    content = {b"key%06d" % i: b"v" * 20 for i in range(3000)}
    root, blobs = built(content, b"s", 600)
    height = blobs.node(root).level + 1
    assert height >= 3
    edits = [(k, b"w") for k in sorted(content)[::50]]
    _, rounds, _ = fetching(blobs, lambda c: tree.apply(c.get, root, edits, b"s", 600))
    assert rounds <= height + 2  # neighbours of nodes that lost their boundary
    _, rounds, _ = fetching(blobs, lambda c: list(tree.scan(c.get, root)))
    interior = sum(n.level > 0 for _, n in tree.reachable(blobs.node, root, set()))
    assert rounds <= interior + 1
    other, new = tree.apply(blobs.node, root, edits[:1], b"s", 600)
    blobs.update(new)
    _, rounds, nodes = fetching(blobs, lambda c: tree_diff.diff(c.get, root, other))
    assert rounds <= height
    assert nodes <= 3 * height  # equal subtrees are not read
    _, rounds, _ = fetching(blobs, lambda c: tree.check(c.get, root, b"s", 600))
    assert rounds == height


def test_node_encoding_and_boundaries_match_the_golden_file():
    """The golden file holds a root and all its nodes; a changed rule would orphan every volume."""
    lines = GOLDEN.read_text().split()
    root, blobs = lines[0], [bytes.fromhex(line) for line in lines[1:]]
    content = {b"key%06d" % i: b"v" * (i % 90) for i in range(120)}
    made, nodes = tree.build(sorted(content.items()), b"salt", 1024)
    assert made.hex() == root
    assert sorted(nodes.values()) == sorted(blobs)
    stored = Blobs({node_id(data): data for data in blobs})
    assert dict(tree.scan(stored.node, made)) == content


def test_nodes_are_about_as_long_as_the_target():
    content = {b"key%06d" % i: b"v" * (i % 200) for i in range(20_000)}
    _, nodes = tree.build(sorted(content.items()), b"s")
    leaves = [len(d) for d in nodes.values() if decode(d).level == 0]
    assert 7000 < sum(leaves) / len(leaves) < 9500
    assert len(nodes) - len(leaves) < len(leaves) / 50


def test_long_keys_do_not_make_the_tree_tall():
    """Interior items as long as the target would all be boundaries: the tree would never end."""
    content = {b"k" * 500 + b"%06d" % i: b"" for i in range(2000)}
    root, blobs = built(content, b"s", 100)
    assert blobs.node(root).level <= 9
    assert tree.check(blobs.node, root, b"s", 100) == 2000


def test_unreadable_nodes_are_refused():
    root, blobs = built({b"k%d" % i: b"v" for i in range(50)}, b"s", 60)
    for bad in (b"", b"\xc0", encode(0, [], []), encode(0, [b"a"], []), b"\x00" * 40):
        with pytest.raises(Corrupt):
            decode(bad)
    data = blobs[root].replace(b"dfst\x01", b"dfst\x02")
    with pytest.raises(Corrupt):
        decode(data)
    with pytest.raises(Corrupt):
        NodeCache().add({root: blobs[root] + b"x"})


def test_check_finds_a_tree_cut_by_another_rule():
    content = {b"key%06d" % i: b"v" * 20 for i in range(300)}
    root, blobs = built(content, b"s", 200)
    tree.check(blobs.node, root, b"s", 200)
    with pytest.raises(Corrupt):
        tree.check(blobs.node, root, b"t", 200)
    with pytest.raises(Corrupt):
        tree.check(blobs.node, root, b"s", 210)
