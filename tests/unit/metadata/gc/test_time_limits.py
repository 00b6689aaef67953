"""Work that exceeds the time limit of a GC cycle continues in the next one.

A cycle *counts* the references of new tree roots, and *releases* those of obsolete roots. Here the
time limit is 0, so a phase takes only its guaranteed steps, and `steps(n)` allows exactly n. A
*family* is a group of volumes that can share data, and is identified by its salt.
"""

from collections import Counter
from random import Random
from types import SimpleNamespace

import pytest

from dfs.base.disk_limits import DiskLevel
from dfs.errors import NoQuorum, NotFound
from dfs.metadata.gc import budget, counting, cycle, quotas, sizes
from dfs.metadata.gc.budget import PhaseBudget
from dfs.metadata.gc.counting import RootCounter, references
from dfs.metadata.gc.refcounts import CHUNK, COUNT, NODE, Garbage, RefCounts, Reference, opened
from dfs.volume import items
from dfs.volume.trees import tree
from dfs.volume.trees.node import decode
from tests.unit.metadata.gc.gc_cluster import gc_cluster

SALT = bytes(16)


@pytest.fixture(autouse=True)
def _short_cycles(monkeypatch):
    monkeypatch.setattr(budget, "MILLISECONDS", 0)
    monkeypatch.setattr(counting, "AT_ONCE", 2)
    monkeypatch.setattr(cycle, "PAGE", 2)


def steps(number):
    return PhaseBudget(lambda: 0.0, number)


class Forest:
    """Trees that share most of their nodes.

    `reach` has the nodes and chunks below each root. Each tree has 200 chunks of 9 bytes. Fetching
    a node in `hidden` raises `error`.
    """

    error = NotFound

    def __init__(self, random):
        self.blobs, self.reach, self.hidden, content = {}, {}, set(), {}
        for changes in (200, 3, 3, 10, 3):
            for ino in random.sample(range(10, 210), changes):
                content[items.extent_key(ino, 0)] = items.encode_chunk(
                    9, random.randbytes(32), 0, 9
                )
                content[items.entry_key(ino, items.name_hash(SALT, b"padding"))] = bytes(500)
            root, made = tree.build(sorted(content.items()), SALT)
            self.blobs |= made
            leaves = [node for node in map(decode, made.values()) if not node.level]
            chunks = {r.chunk_id for leaf in leaves for r in references(leaf)}
            self.reach[root] = {NODE: set(made), CHUNK: chunks}

    async def fetch(self, names):
        if self.hidden.intersection(names):
            raise self.error("lost")
        return {name: self.blobs[name] for name in names}

    def objects(self, kind, roots):
        return {name for root in roots for name in self.reach[root][kind]}


@pytest.mark.parametrize("seed", range(5))
async def test_counts_are_exact_after_any_order_of_partial_counts_and_releases(seed):
    random, counts = Random(seed), RefCounts(":memory:")
    forest, ever = Forest(random), {NODE: set(), CHUNK: set()}
    for _ in range(60):
        tally, root = RootCounter(counts, forest.fetch), random.choice([*forest.reach])
        change = tally.begin_release if root in counts.roots() else tally.begin_count
        change(root, SALT)
        forest.hidden = {random.choice([*forest.blobs])}
        complete = await tally.count(steps(2)) and not tally.unreadable
        forest.hidden = set()
        await tally.release(steps(1))
        assert tally.read <= 3 * counting.AT_ONCE
        for kind in ever:
            found = counts.referenced(kind, forest.objects(kind, forest.reach))
            assert not complete or found >= forest.objects(kind, counts.roots())
            ever[kind] |= found
    tally = RootCounter(counts, forest.fetch)
    assert await tally.count(steps(999))
    assert await tally.release(steps(999))
    totals, waiting = counts.totals(), []
    for kind, name in ((NODE, "nodes"), (CHUNK, "chunks")):
        live = forest.objects(kind, counts.roots())
        assert totals[name] == len(counts.referenced(kind, live)) == len(live)
        waiting += counts.garbage(kind, (b"", 0), 999)
        assert {row.id for row in waiting} >= ever[kind] - live
    assert sum(counts.families().values()) == totals["chunk_bytes"] == 9 * totals["chunks"]
    assert totals["waiting"] == len(waiting)
    assert totals["waiting_bytes"] == sum(row.size for row in waiting)


@pytest.mark.parametrize("error", [NotFound, NoQuorum])
async def test_an_unreadable_tree_leaves_nothing_behind_once_it_is_removed(error):
    forest, counts = Forest(Random(1)), RefCounts(":memory:")
    tally, root = RootCounter(counts, forest.fetch), next(iter(forest.reach))
    forest.hidden = {decode(forest.blobs[root]).values[1]}
    forest.error = error
    tally.begin_count(root, SALT)
    assert await tally.count(steps(999), obsolete={root})
    assert [*tally.unreadable] == [*counts.queued_roots(COUNT)] == [root]
    tally.begin_release(root, SALT)
    assert await tally.release(steps(999))
    assert (counts.queued_roots(COUNT), counts.families(), counts.totals()["nodes"]) == ({}, {}, 0)


async def test_the_measurement_for_a_quota_continues_where_it_stopped(monkeypatch):
    monkeypatch.setattr(sizes, "BATCH_NODES", 1)
    monkeypatch.setattr(quotas, "MIN_FETCHES", 4)
    forest = Forest(Random(1))
    root = next(iter(forest.reach))
    enforcer = quotas.QuotaEnforcer(None, RefCounts(":memory:"), [], {}, set())
    enforcer._fetch = forest.fetch
    for _ in range((len(forest.reach[root][NODE]) - 2) // 3):
        with pytest.raises(quotas._OutOfTime):
            await enforcer._measure(root, 1, steps(1))
    assert (await enforcer._measure(root, 1, steps(1))).stored == 9 * 200


def test_the_sums_cost_the_same_for_any_number_of_objects():
    def instructions(objects):
        counts, done = RefCounts(":memory:"), []
        names = [b"%016d" % i for i in range(objects)]
        counts.ref_nodes(dict.fromkeys(names, 1))
        counts.ref_chunks([Reference(name, 5, 1) for name in names], SALT)
        counts.add_garbage(Garbage(CHUNK, name, 1, SALT, 0, 5) for name in names)
        counts._db.set_progress_handler(lambda: done.append(1), 1)
        assert counts.families()[SALT] == counts.totals()["waiting_bytes"] == 5 * objects
        return len(done)

    assert instructions(500) == instructions(5)


def test_the_table_of_an_earlier_release_is_rebuilt(tmp_path):
    with opened(path := str(tmp_path / "counts")) as counts:
        counts.put_note("round", 7)
        counts._db.executescript("DROP TABLE total; PRAGMA user_version = 1")
    with opened(path) as counts:
        assert counts.note("round") == counts.totals()["nodes"] == 0


async def test_a_long_count_adds_restore_points_and_neither_deletes_nor_expires_early():
    async with (
        gc_cluster(history="1s:1d") as gc,
        gc.world.filesystem(gc.world.connect("c"), "v") as fs,
    ):
        for number in range(1, 4):
            await gc.write(fs, b"%d" % number)
            report = await gc.round(urgent=True)
            assert report.unfinished == [cycle.COUNTING]
            assert (report.states, report.swept, report.judged) == (number, False, 0)
            gc.world.nodes("chunk")[0].store.disk_watch.level = lambda: DiskLevel.NEAR
        assert (await gc.round(4)).swept
        assert gc.chunks() == [3, 3, 3]


@pytest.mark.full
async def test_listing_and_deletion_advance_past_garbage_that_is_not_due():
    async with gc_cluster() as gc, gc.world.filesystem(gc.world.connect("c"), "v") as fs:
        for number in range(8):
            await fs._chunks.put(b"never referenced %d" % number, durable=True)
            await gc.write(fs, b"%d" % number, 20_000)
        unfinished = Counter()
        for number in range(26):
            if number == 8:
                assert gc.chunks() == [16] * 3
                await gc.remove(fs, *gc.data)
            pages = gc.counts.note(cycle.SCALE) or 1
            report = await gc.round()
            unfinished.update(report.unfinished)
            assert report.deleted + report.young <= pages * cycle.PAGE
        assert min(unfinished[cycle.LISTING], unfinished[cycle.DELETING]) > 1
        assert (gc.chunks(), report.judged) == ([8] * 3, 0)


async def test_a_family_is_blocked_for_as_long_as_it_retains_an_unreadable_node(monkeypatch):
    monkeypatch.setattr(budget, "MILLISECONDS", 1)
    forest, counts = Forest(Random(1)), RefCounts(":memory:")
    first, second, *_ = forest.reach
    forest.hidden = {min(forest.reach[first][NODE] & forest.reach[second][NODE])}
    cluster = SimpleNamespace(
        clock=SimpleNamespace(monotonic=lambda: 0.0),
        blobs=SimpleNamespace(get_many=lambda names, timeout: forest.fetch(names)),
    )
    for roots in ({first: SALT}, {second: SALT}, {second: SALT}, {}):
        one = cycle.GcCycle(cluster, counts)
        await one._count(cycle.GcRoots(roots, {}))
        assert one._due(Garbage(CHUNK, b"", 1, SALT, 0, 0)) == (not roots)
        assert one._due(Garbage(CHUNK, b"", 1, b"another", 0, 0))
        assert len(one.report.held_up) == len(roots)


@pytest.mark.parametrize("cycles", [1, 2])
async def test_a_returning_collector_waits_once_for_trees_that_another_has_deleted(
    monkeypatch, cycles
):
    forest, counts, timeouts = Forest(Random(1)), RefCounts(":memory:"), []
    *deleted, newest = forest.reach

    async def get_many(names, timeout):
        timeouts.extend(forest.hidden.intersection(names))
        return await forest.fetch(names)

    async def count(heads):
        clock, blobs = SimpleNamespace(monotonic=lambda: 0.0), SimpleNamespace(get_many=get_many)
        one = cycle.GcCycle(SimpleNamespace(clock=clock, blobs=blobs), counts)
        await one._count(cycle.GcRoots({r: SALT for x in heads.values() for r in x if r}, heads))
        return one.report

    if cycles == 2:  # The next cycle continues this count, and does not even add its roots.
        await count({b"v": (newest, b"")})
    assert (await count({root: (root, b"") for root in deleted})).unfinished
    monkeypatch.setattr(budget, "MILLISECONDS", 1)
    forest.hidden, forest.error = set(deleted), NoQuorum  # The other collector's node is down.
    assert (await count({root: (newest, root) for root in deleted})).held_up
    assert len(timeouts) == 1
    await count(heads := dict.fromkeys(deleted, (newest, b"")))
    assert not (await count(heads)).held_up
    assert counts.totals()["nodes"] == len(forest.reach[newest][NODE])
