"""Checkpointing in slices gives the same tree as in one step, and stores no unneeded node.

`slices(effects, size, part)` loads about `part` effects at a time, and yields them in key order in
slices of about `size`. Each slice comes with `beyond`, a lower bound of all later keys, which is
b"" for the last. `split_final` *settles* the new nodes: it separates the final ones, which are
stored, from those that a later slice may change, which are held in memory.
"""

from random import Random

import pytest

from dfs.volume.effects import DELETE, DELETE_RANGE, PATCH, PUT, SET
from dfs.volume.items import (
    EXTENT,
    F_SIZE,
    REG,
    Inode,
    encode_inline,
    extent_key,
    group,
    group_end,
    inode_key,
)
from dfs.volume.trees import tree
from dfs.volume.trees.checkpoint import build_checkpoint
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.trees.slices import slices, split_final
from tests.support.plugins.pinned import violates

SALT = b"salt of a volume"
TARGET = 256  # bytes of a node: many nodes from few items


def effect(r):
    ino = r.randrange(1, 300)
    x = r.random()
    if x < 0.4:
        return (PUT, inode_key(ino), Inode(REG, 0o644, size=r.randrange(1 << 30)).encode())
    if x < 0.6:
        return (PUT, extent_key(ino, r.randrange(9)), encode_inline(bytes(r.randrange(1, 90))))
    if x < 0.7:
        return (PATCH, inode_key(ino), ((F_SIZE, SET, r.randrange(1 << 30)),))
    if x < 0.9:
        return (DELETE, inode_key(ino))
    if x < 0.95:
        return (DELETE_RANGE, *(extent_key(ino, n) for n in sorted(r.sample(range(10), 2))))
    return (DELETE_RANGE, group(ino, EXTENT), group_end(group(ino, EXTENT)))


def apart(cache, root, wanted, size, settle=split_final, share=50_000):
    """The root of a checkpoint in slices, the nodes to store, and the most nodes held at once."""
    held, stored, most = {}, {}, 0
    for part, beyond in slices(wanted, size, share):
        root, nodes = build_checkpoint(cache.get, root, SALT, part, TARGET)
        cache.add(nodes)
        held.update(nodes)
        final, held = settle(held, root, beyond)
        stored.update(final)
        most = max(most, len(held))
    assert held == {}
    return root, stored, most


def run(seed, size, settle=split_final, part=50_000):
    """Whether nothing was stored that the tree does not need, after a random history."""
    r, cache, root, tidy = Random(seed), NodeCache(), b"", True
    for _ in range(4):
        wanted = [effect(r) for _ in range(r.randrange(1, 600))]
        old = {name for name, _ in tree.reachable(cache.get, root, set())}
        whole, _ = build_checkpoint(cache.get, root, SALT, wanted, TARGET)
        root, stored, most = apart(cache, root, wanted, size, settle, part)
        assert root == whole
        needed = {name for name, _ in tree.reachable(cache.get, root, set())}
        assert needed - old <= set(stored), "a node is missing"
        tidy &= set(stored) <= needed
        assert most < 40
    return tidy


@pytest.mark.full
@pytest.mark.parametrize("size", [1, 7, 100, 10_000])
def test_slices_make_the_same_tree_and_no_garbage(size):
    assert all(run(seed, size) for seed in range(3))


@pytest.mark.parametrize("part", [1, 70, 200])
def test_parts_that_are_read_one_after_the_other_make_the_same_tree(part, monkeypatch):
    monkeypatch.setattr("dfs.volume.trees.slices.STEP", 3)
    assert all(run(seed, 20, part=part) for seed in range(3))


class Counted:
    """Effects that can be read several times, and that vanish after `times` readings."""

    def __init__(self, wanted, times=1 << 30):
        self.wanted, self.times, self.read = wanted, times, 0

    def __iter__(self):
        self.read += 1
        return iter(self.wanted if self.read <= self.times else ())


def test_sampling_in_step_with_the_effects_is_detected(monkeypatch):
    monkeypatch.setattr("dfs.volume.trees.slices.STEP", 60)  # a mutant: inodes only
    with violates("assert all(500 < len(part) < 1500"):
        test_only_one_part_of_many_effects_is_in_memory_at_a_time()


def test_only_one_part_of_many_effects_is_in_memory_at_a_time():
    r = Random(1)
    wanted = []
    for n in range(3000):  # as when files are made: a name anywhere, an inode after the last one
        wanted.append((PUT, extent_key(1, r.randrange(1 << 60)), b""))
        wanted.append((PUT, inode_key(1000 + n), b""))
    source = Counted(wanted)
    found = list(slices(source, 100_000, 1000))  # so a slice is a part
    assert source.read == 7  # to count, and for each of six parts
    assert [e for part, _ in found for e in part] == sorted(wanted, key=lambda e: e[1])
    assert all(500 < len(part) < 1500 for part, _ in found)
    assert all(part[-1][1] < beyond for part, beyond in found[:-1])
    assert found[-1][1] == b""
    with pytest.raises(ValueError, match="were missing"):
        list(slices(Counted(wanted, 3), 100, 1000))


def test_a_file_with_a_removed_range_is_cut():
    span = (DELETE_RANGE, extent_key(3, 10), extent_key(3, 20))
    several = [(PUT, extent_key(3, n), b"") for n in range(40)]
    assert [len(part) for part, _ in slices([*several, span], 10)] == [10, 10, 10, 1]


@pytest.mark.parametrize("seed", range(30))
def test_ranges_across_subtrees_slices_and_parts_leave_the_canonical_tree(seed, monkeypatch):
    monkeypatch.setattr("dfs.volume.trees.slices.STEP", 1)
    r, cache, wanted = Random(seed), NodeCache(), []
    state = {extent_key(3, n): bytes(r.randrange(60)) for n in range(0, 1000, 2)}
    root, old = tree.build(sorted(state.items()), SALT, TARGET)
    cache.add(old)
    for _ in range(r.randrange(1, 5)):
        for n in r.sample(range(1000), r.choice([0, 8])):
            state[extent_key(3, n)] = value = r.randbytes(9)
            wanted.append((PUT, extent_key(3, n), value))
        ends = r.sample([0, 500, 1000, *r.sample(range(1000), 3)], 2)
        start, end = (extent_key(3, n) for n in sorted(ends))
        wanted.append((DELETE_RANGE, start, end))
        state = {key: value for key, value in state.items() if not start <= key < end}
    expected, needed = tree.build(sorted(state.items()), SALT, TARGET)
    for result, stored, *_ in (
        build_checkpoint(cache.get, root, SALT, wanted, TARGET),
        apart(cache, root, wanted, 3, share=7),
    ):
        assert result == expected
        assert needed.keys() - old.keys() <= stored.keys() <= needed.keys()


def settled_too_early(held, root, beyond):
    return split_final(held, root, beyond + b"\xff" if beyond else b"")


def everything_is_final(held, root, beyond):
    return split_final(held, root, b"")


def the_last_of_a_level_is_final(held, root, beyond):
    final, kept = split_final(held, root, beyond)
    early = {n: d for n, d in kept.items() if tree.decode(d).keys[-1] < beyond}
    return final | early, {n: d for n, d in kept.items() if n not in early}


def nothing_is_dropped(held, root, beyond):
    final, kept = split_final(held, root, beyond)
    return {**held, **final}, kept


@pytest.mark.parametrize(
    "broken",
    [
        settled_too_early,
        everything_is_final,
        the_last_of_a_level_is_final,
        nothing_is_dropped,
    ],
)
def test_wrongly_settled_nodes_are_detected(broken):
    assert not all(run(seed, 7, broken) for seed in range(6))


def test_related_effects_stay_in_one_slice_in_order():
    a, b = inode_key(1), inode_key(2)
    span = (DELETE_RANGE, group(3, EXTENT), group_end(group(3, EXTENT)))
    wanted = [
        (PUT, b, b"1"),
        (PUT, extent_key(3, 9), b"early"),
        (DELETE, a),
        (DELETE, b),
        span,
        (PUT, a, b"2"),
        (PUT, extent_key(3, 5), b"late"),
    ]
    found = list(slices(wanted, 1))
    assert found == [
        ([(DELETE, a), (PUT, a, b"2")], b),
        ([(PUT, b, b"1"), (DELETE, b)], group(3, EXTENT)),
        ([span], extent_key(3, 5)),
        ([(PUT, extent_key(3, 5), b"late")], b""),
    ]
    assert list(slices([])) == []


def test_a_large_directory_is_cut():
    wanted = [(PUT, inode_key(n), b"x") for n in range(100)]
    assert [len(part) for part, _ in slices(wanted, 30)] == [30, 30, 30, 10]
