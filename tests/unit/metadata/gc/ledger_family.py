"""Volumes with histories, for the tests of the ledger and of budgets.

The trees are real, but no cluster stores them. A file is one chunk of `CHUNK_SIZE`.
"""

import itertools
from collections import Counter
from dataclasses import dataclass, field
from random import Random

from dfs.client.registry import CREATED, VolumeInfo
from dfs.client.states import State
from dfs.errors import NotFound
from dfs.metadata.gc.bookkeeping import Bookkeeper, VolumeTrees
from dfs.metadata.gc.budget import PhaseBudget, unlimited
from dfs.metadata.gc.counting import RootCounter
from dfs.metadata.gc.history_space import FamilySpace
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

    def now(self):
        return self.seq * MINUTE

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
        return State(self.seq, self.now(), root, name)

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
                return FamilySpace(self.counts.ledger(SALT), trees, self.now())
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
