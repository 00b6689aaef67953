"""The ledger agrees with a count from scratch, and a budget keeps what a user needs most.

The trees are real, but no cluster stores them. A file is one chunk of `CHUNK_SIZE`.
"""

import itertools
from collections import Counter
from dataclasses import dataclass, field
from random import Random

import pytest

from dfs.base.sizes import MAX_LIMIT
from dfs.client.registry import CREATED, VolumeInfo
from dfs.client.states import State
from dfs.errors import NotFound
from dfs.metadata.gc.bookkeeping import Bookkeeper, VolumeTrees
from dfs.metadata.gc.budget import PhaseBudget, unlimited
from dfs.metadata.gc.counting import RootCounter
from dfs.metadata.gc.history_space import FamilySpace, holders_of, total_of
from dfs.metadata.gc.refcounts import CHUNK, NODE, RefCounts
from dfs.volume.items import encode_chunk, extent_key
from dfs.volume.trees.treeedit import build

SALT = b"s" * 16
CHUNK_SIZE = 1 << 20
FILES = 30
MINUTE = 60 * 10**9


@dataclass
class Volume:
    info: VolumeInfo
    files: dict
    history: list = field(default_factory=list)
    named: list = field(default_factory=list)


class Family:
    def __init__(self, seed=0):
        self.random = Random(seed)
        self.counts = RefCounts(":memory:")
        self.volumes = []
        self.blobs = {}
        self.objects = {}  # root -> {(kind, ID): size}
        self.files = {}  # root -> its files
        self.seq = 0
        self.fetched = 0

    def add_volume(self, files=(), **params):
        info = VolumeInfo("v", self.random.randbytes(16), CREATED, params)
        self.volumes.append(Volume(info, dict(files)))
        return self.volumes[-1]

    def write(self, volume, numbers):
        volume.files |= {number: self.random.randbytes(32) for number in numbers}

    def state(self, volume, name=""):
        extents = [
            (extent_key(number, 0), encode_chunk(CHUNK_SIZE, chunk, 0, CHUNK_SIZE))
            for number, chunk in sorted(volume.files.items())
        ]
        root, nodes = build(extents, SALT, target=200)
        self.blobs |= nodes
        self.files[root] = dict(volume.files)
        self.objects[root] = {(NODE, node): len(data) for node, data in nodes.items()}
        self.objects[root] |= {(CHUNK, chunk): CHUNK_SIZE for chunk in volume.files.values()}
        self.seq += 1
        return State(self.seq, self.seq * MINUTE, root, name)

    async def fetch(self, names):
        self.fetched += len(names)
        if not self.blobs.keys() >= {*names}:
            raise NotFound("a node was deleted")
        return {name: self.blobs[name] for name in names}

    async def cycle(self, *, in_single_steps=False):
        async def weigh(_kind, sizes):
            return sizes

        trees = []
        for volume in self.volumes:
            head = self.state(volume)
            if not volume.history or volume.history[-1].root != head.root:
                volume.history.append(head)
            trees.append(VolumeTrees(volume.info, head, volume.history, volume.named))
        roots = {state.root for v in self.volumes for state in v.history + v.named} - {b""}
        counter = RootCounter(self.counts, self.fetch)
        for root in sorted(roots - self.counts.roots().keys()):
            await counter.add_root(root, SALT)
        for root in sorted(self.counts.roots().keys() - roots):
            await counter.remove_root(root, SALT)
        for _ in range(1000):
            late = PhaseBudget(itertools.count(step=1000).__next__)
            budget = late if in_single_steps else unlimited()
            if await Bookkeeper(self.counts, self.fetch, weigh, budget).update(SALT, trees):
                return FamilySpace(self.counts.ledger(SALT), trees, self.seq * MINUTE)
        raise AssertionError("the ledger makes no progress")

    async def thinned_cycle(self):
        space = await self.cycle()
        for volume, history in zip(self.volumes, space.volumes, strict=True):
            space.expired(history, space.beyond_budget(history))
            volume.history = history.history
        return space.volumes[0]

    def freed_by(self, gone):
        """The bytes by kind that only these restore points hold."""
        freed = {key: size for state in gone for key, size in self.objects[state.root].items()}
        for volume in self.volumes:
            others = [state for state in volume.history if state not in gone]
            for state in volume.history[-1], *others, *volume.named:
                freed = {key: n for key, n in freed.items() if key not in self.objects[state.root]}
        return sum((Counter({kind: size}) for (kind, _), size in freed.items()), Counter())

    def act(self, *, clones):
        random = self.random
        volume = random.choice(self.volumes)
        self.write(volume, random.sample(range(FILES), random.randrange(8)))
        if random.random() < 0.15:
            volume.named.append(self.state(volume, "snapshot"))
            self.write(volume, [0])
        for states, chance in (volume.named, 0.25), (volume.history, 0.6):
            if states and random.random() < chance:
                states.remove(random.choice(states))
        if clones and volume.history and random.random() < 0.3:
            old_files = self.files[random.choice(volume.history).root]
            if random.random() < 0.5:
                volume.files = dict(old_files)
            elif len(self.volumes) < 3:
                self.add_volume(old_files)
            else:
                self.volumes.remove(volume)
        if random.random() < 0.05:  # Another node takes over.
            self.counts.reset()


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("clones", [False, True], ids=["exact", "with clones and rollbacks"])
async def test_an_expiry_frees_what_the_ledger_promises(seed, clones):
    family = Family(seed)
    family.write(family.add_volume(), range(FILES))
    promised_in_all = 0
    for _ in range(40):
        family.act(clones=clones)
        space = await family.cycle(in_single_steps=family.random.random() < 0.3)
        points = {bit: state for volume in space.volumes for bit, state in volume.points.items()}
        some = family.random.sample([*points], len(points) * 2 // 3)
        # Clones and rollbacks can need further expiries; `test_history_stories.py` has those.
        for bits in [points] if clones else [some, points]:
            promised = total_of(space.held_by(holders_of(bits), lambda h: {h.kind: h.size}))
            freed = family.freed_by([points[bit] for bit in bits])
            assert promised == freed
            promised_in_all += promised.total()
        assert sum((volume.held for volume in space.volumes), Counter()) == freed
    assert promised_in_all


async def test_a_cycle_reads_only_what_has_changed():
    family = Family()
    volume = family.add_volume()
    for _ in range(10):
        family.write(volume, range(200))
        await family.cycle()
    family.fetched = 0
    await family.cycle()
    assert family.fetched == 0
    family.write(volume, [7])
    await family.cycle()
    assert 0 < family.fetched < 30 < len(family.blobs) / 20


@pytest.mark.parametrize("mistake", ["deletion", "ransomware"])
async def test_a_full_budget_keeps_the_state_before_everything_was_lost(mistake):
    family = Family()
    volume = family.add_volume(history_budget="auto", quota_bytes=1)
    family.write(volume, range(FILES))
    for _ in range(30):
        family.write(volume, family.random.sample(range(FILES), FILES // 3))
        history = await family.thinned_cycle()
    assert len(volume.history) < 15
    assert 2 * FILES * CHUNK_SIZE < history.held.total() <= history.budget < 4 * FILES * CHUNK_SIZE
    before = volume.history[-1]
    for number in range(FILES):
        if mistake == "deletion":
            del volume.files[number]
        else:
            family.write(volume, [number])
        await family.thinned_cycle()
    for _ in range(FILES // 2):
        family.write(volume, [FILES])
        family.counts.reset()
        history = await family.thinned_cycle()
    assert before in volume.history
    assert history.held.total() <= history.budget


@pytest.mark.parametrize(
    ("params", "points"),
    [
        ({}, 6),
        ({"history_budget": "none"}, 6),
        ({"history_budget": 1, "history_minimum": "3m"}, 5),
        ({"history_budget": 1}, 1),
    ],
)
async def test_only_a_budget_thins_and_never_the_minimum(params, points):
    family = Family()
    volume = family.add_volume(quota_bytes=1, **params)
    for _ in range(6):
        family.write(volume, range(FILES))
        await family.thinned_cycle()
    assert len(volume.history) == points


async def test_the_budget_for_the_largest_quota_fits_into_a_report():
    family = Family()
    family.add_volume(history_budget="auto", quota_bytes=MAX_LIMIT)
    assert (await family.thinned_cycle()).budget == MAX_LIMIT


async def test_budgets_also_limit_the_history_that_clones_share():
    family = Family()
    one, other = (family.add_volume(history_budget=2 * CHUNK_SIZE) for _ in range(2))
    for _ in range(12):
        family.write(one, [0])
        other.files = dict(one.files)
        await family.thinned_cycle()
    assert family.freed_by(one.history + other.history)[CHUNK] <= 4 * CHUNK_SIZE


async def test_a_replay_does_not_take_a_large_volume_for_a_busy_one():
    family = Family()
    volume = family.add_volume()
    for files in range(FILES), [0]:
        family.write(volume, files)
        await family.cycle()
    family.counts.reset()
    assert CHUNK_SIZE < (await family.thinned_cycle()).written < 2 * CHUNK_SIZE
