"""Nodes that the next tree no longer has are evicted from the cache of a view."""

from random import Random

import pytest

from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.view import View

SALT = b"s" * 16
ITEMS = {b"%06d" % n: b"v" * 100 for n in range(2000)}


def built(items, blobs):
    root, nodes = tree.build(sorted(items.items()), SALT, 1000)
    blobs |= nodes
    return root


def reachable(cache, root):
    return {name for name, _ in tree.reachable(cache.get, root, set())}


def changed(rnd, before):
    """Some items in a row are others, or gone."""
    start = rnd.randrange(len(before))
    keys = sorted(before)[start : start + rnd.choice((1, 30, 2000))]
    gone = set(keys[1::3])
    after = before | {key: rnd.randbytes(100) for key in keys[::2]}
    return {key: value for key, value in after.items() if key not in gone}


@pytest.mark.parametrize("seed", range(10))
def test_exactly_the_nodes_unique_to_the_old_tree_are_left_behind(seed):
    rnd, blobs = Random(seed), {}
    few = dict(list(ITEMS.items())[:3])
    states = [ITEMS, changed(rnd, ITEMS), {}, few, changed(rnd, ITEMS)]
    roots = [built(items, blobs) for items in states]
    cache = NodeCache()
    cache.keep(blobs)
    for old in roots:
        for new in roots:
            expected = reachable(cache, old) - reachable(cache, new)
            found = tree.left_behind(cache.get, old, new)
            assert len(found) == len(expected)
            assert set(found) == expected


def test_a_missing_node_of_the_new_tree_is_named_and_one_of_the_old_is_passed_over():
    blobs = {}
    old, new = built(ITEMS, blobs), built(ITEMS | {b"000100": b"other"}, blobs)
    cache = NodeCache()
    cache.keep({name: data for name, data in blobs.items() if name != new})
    with pytest.raises(Missing) as missing:
        tree.left_behind(cache.get, old, new)
    assert missing.value.hashes == (new,)
    assert tree.left_behind(cache.get, new, old) == [new]


@pytest.mark.full
def test_a_view_that_follows_checkpoints_for_long_keeps_the_nodes_of_the_last_ones_only():
    """Otherwise a mount would fill its cache budget, however small the volume is."""
    rnd, blobs = Random(1), {}
    cache = NodeCache()
    view = View(cache, built(ITEMS, blobs), 1, SALT)
    sizes, items = [], ITEMS
    for seq in range(2, 40):
        while True:  # read the whole tree
            try:
                assert dict(view.scan()) == items
                break
            except Missing as e:
                cache.add({name: blobs[name] for name in e.hashes})
        sizes.append(cache.used)
        items = {key: rnd.randbytes(100) for key in items}
        view.seq = seq
        view.rebase(built(items, blobs), seq)
    assert max(sizes) < 2.2 * sizes[0]
