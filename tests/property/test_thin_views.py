"""A view that gets thin entries reads the same items as a view that gets them in full."""

from random import Random

import pytest

from dfs.base.codec import pack
from dfs.volume import items, thin
from dfs.volume.effects import ADD, DELETE, DELETE_RANGE, PATCH, PUT
from dfs.volume.gaps import is_gap
from dfs.volume.trees import tree
from dfs.volume.trees.predecessor import KeyRangeIndex, last_before
from dfs.volume.view import Missing, NodeCache, View

SALT = bytes(32)


def random_range(random):
    group = items.group(random.randint(1, 4), items.EXTENT)
    return [group + at.to_bytes(8) for at in sorted(random.sample(range(6), 2))]


def random_effect(random):
    (start, end), inode = random_range(random), items.inode_key(random.randint(1, 4))
    key, value = random.choice((start, inode)), pack((1, random.randrange(1000)))
    others = (DELETE, key), (DELETE_RANGE, start, end), (PATCH, inode, ((1, ADD, 1),))
    return random.choice(((PUT, key, value), random.choice(others)))


def random_read(random):
    (start, end), key = random_range(random), random_effect(random)[1]
    return random.choice(
        (
            lambda view: view.get(key),
            lambda view: view.copy().get(key),
            lambda view: [*view.scan(start, end)],
            lambda view: [*view.scan(start)],
            lambda view: last_before(view, start, end),
            lambda view: KeyRangeIndex(view, start, end).near([(start, end)]),
        )
    )


@pytest.mark.parametrize("seed", range(10))
def test_any_choice_of_omitted_groups_gives_the_same_reads(seed):
    random, blobs, parts, roots = Random(seed), {}, {}, {}
    full, lean = (View(NodeCache(), b"", 0, SALT) for _ in range(2))

    def fetching(call, *args):
        while True:
            try:
                return call(*args)
            except Missing as e:
                lean.nodes.add({name: blobs[name] for name in e.hashes if not is_gap(name)})
                for name, part in lean.gaps.absent(e.hashes).items():
                    part.supply(parts[name])

    for seq in range(1, 300):
        sent = []
        for sid in (1, 2):
            effects = parts[seq, sid] = [random_effect(random) for _ in range(3)]
            groups = {e[1][: items.GROUP_SIZE]: None for e in effects if random.random() < 0.3}
            sent += thin._omit(sid, effects, groups)
        changed = full.apply_effects(seq, parts[seq, 1] + parts[seq, 2])
        reported = fetching(lean.apply_effects, seq, sent)
        assert {key[:9] for key in changed} <= {key[:9] for key in reported}
        roots[seq], nodes = tree.build(full.scan(), SALT)
        blobs.update(nodes)
        if random.random() < 0.2:
            covered = max(1, seq - random.randrange(4))
            lean.rebase(roots[covered], covered)
        read, base, key = random_read(random), seq - random.randrange(4), random_effect(random)[1]
        assert fetching(read, lean) == read(full)
        assert lean.changed_since(base, [key], ()) >= full.changed_since(base, [key], ())
