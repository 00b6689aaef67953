"""Strategies for prolly trees, and the check that a tree does not depend on its history."""

from hypothesis import strategies as st

from dfs.volume.trees import tree
from dfs.volume.trees.node import decode, node_id

TARGETS = st.sampled_from([24, 60, 150, 400, 8192])
SALTS = st.sampled_from([b"", b"a" * 16, b"b" * 16])
KEYS = st.one_of(
    st.binary(min_size=1, max_size=3),
    st.integers(0, 300).map(lambda n: b"key%06d" % n),
)
VALUES = st.one_of(st.just(b""), st.binary(max_size=6), st.integers(1, 90).map(lambda n: b"x" * n))
EDITS = st.dictionaries(KEYS, st.one_of(st.none(), VALUES), max_size=60)
LEFT = st.one_of(
    st.none(), st.none(), st.integers(0, 5)
)  # how many items a batch leaves; None: all
CONTENT = st.dictionaries(KEYS, VALUES, max_size=150)
HISTORIES = (CONTENT, st.lists(st.tuples(EDITS, LEFT), max_size=4), SALTS, TARGETS)


class Blobs(dict):
    """All nodes ever made; decoded on demand."""

    def node(self, name):
        return decode(self[name])


def built(content, salt, target):
    root, nodes = tree.build(sorted(content.items()), salt, target)
    return root, Blobs(nodes)


def reach(blobs, root):
    return {name for name, _ in tree.reachable(blobs.node, root, set())}


def check_canonical(content, batches, salt, target):
    root, blobs = built(content, salt, target)
    content = dict(content)
    for batch, left in batches:
        if left is not None:
            batch = dict.fromkeys(sorted(content)[left:]) | batch
        before = reach(blobs, root)
        root, new = tree.apply(blobs.node, root, sorted(batch.items()), salt, target)
        assert all(node_id(data) == name for name, data in new.items())
        blobs.update(new)
        for key, value in batch.items():
            if value is None:
                content.pop(key, None)
            else:
                content[key] = value
        fresh, _ = built(content, salt, target)
        assert root == fresh
        assert tree.check(blobs.node, root, salt, target) == len(content)
        assert set(new) <= reach(blobs, root)
        assert reach(blobs, root) <= before | set(new)
        assert list(tree.scan(blobs.node, root)) == sorted(content.items())
