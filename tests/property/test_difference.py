"""The paged diff of two trees equals the diff that is computed at once."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.trees.paged_diff import changes

KEYS = st.integers(0, 300).map(lambda n: b"key%06d" % n)
VALUES = st.integers(0, 60).map(lambda n: b"x" * n)
CONTENT = st.dictionaries(KEYS, VALUES, max_size=150)
TARGETS = st.sampled_from([24, 60, 150, 400, 8192])
SALT = b"s" * 16


def in_parts(blobs, old, new, limit, after=b""):
    """Return all changes and the fetched nodes; each page starts with an empty cache."""
    cache, found, fetched = NodeCache(), [], set()
    while True:
        try:
            part = changes(cache.get, old, new, after, limit)
        except Missing as e:
            missing = set(e.hashes)
            assert missing - fetched  # or it would go on for ever
            fetched |= missing
            cache.add({name: blobs[name] for name in missing})
            continue
        found += part
        if len(part) < limit:
            return found, fetched
        after = part[-1][0]


@given(CONTENT, CONTENT, st.booleans(), TARGETS, st.integers(1, 40), KEYS)
@settings(max_examples=300)
def test_paged_diff_equals_the_whole_diff(one, other, related, target, limit, start):
    if related:
        other = one | other
    old, blobs = tree.build(sorted(one.items()), SALT, target)
    new, more = tree.build(sorted(other.items()), SALT, target)
    blobs |= more
    keys = sorted(one.keys() | other.keys())
    expected = [(k, one.get(k), other.get(k)) for k in keys if one.get(k) != other.get(k)]
    assert in_parts(blobs, old, new, limit)[0] == expected
    later = [change for change in expected if change[0] > start]
    assert in_parts(blobs, old, new, limit, start)[0] == later


@pytest.mark.full
def test_paged_diff_reads_only_differing_nodes():
    content = {b"%07d" % n: b"v" * 90 for n in range(50_000)}
    old, blobs = tree.build(sorted(content.items()), SALT)
    content[b"%07d" % 20_000] = b"changed"
    del content[b"%07d" % 40_000]
    new, more = tree.build(sorted(content.items()), SALT)
    blobs |= more
    found, fetched = in_parts(blobs, old, new, 256)
    assert [key for key, _, _ in found] == [b"0020000", b"0040000"]
    assert len(fetched) < 20 < len(blobs) / 20
