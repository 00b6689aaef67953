"""A metadata node stores the versions of a leaf of extents as patches, and nobody else notices."""

from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.base.codec import pack, unpack
from dfs.base.hashing import digest
from dfs.cluster.formats import ORDERED
from dfs.env import Env
from dfs.metadata.blobs import BlobService
from dfs.metadata.patches.batch import BlobRowBatch
from dfs.metadata.patches.format import (
    BASE,
    PREFIX,
    PatchPlace,
    compress,
    expand,
    place_of,
    read_base,
)
from dfs.metadata.store.engine import Store
from dfs.metadata.sync.patch_repair import note_losses
from dfs.testing.clusters.metadata_cluster import MetadataCluster
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.processes import SimProcesses
from dfs.volume import items
from dfs.volume.trees.node import MAGIC, encode
from tests.support.clusters.synccluster import Cluster
from tests.support.workloads.aged_trees import PAGE, AgedTree

GOLDEN = Path(__file__).parents[2] / "data" / "tree-patches-1.bin"


async def new_service():
    random = Random(1)
    env = Env(SystemClock(), SimDisk(random), None, SimProcesses(random), random)
    store = await Store.open(env)
    return store, BlobService(store, may_patch=lambda: True)


def versions(count, *, seed=1, ino=9, extents=60, end=100, more=()):
    """Return successive versions of one leaf, each with one more overwritten page."""
    random = Random(seed)
    keys = [items.extent_key(ino, n * PAGE) for n in range(end - extents, end)]
    content = dict(more)
    leaves = []
    for changed in (keys, *([random.choice(keys)] for _ in range(count - 1))):
        content |= {key: items.encode_chunk(PAGE, random.randbytes(32), 0, PAGE) for key in changed}
        leaves.append(encode(0, *zip(*sorted(content.items()), strict=True)))
    return leaves


def bases(store):
    places = (PatchPlace.of_key(key) for key, _ in store.iterate(PREFIX))
    return [place for place in places if place.patch == BASE]


def place_in(store, name):
    return place_of(name, store.get(b"b" + name))


@pytest.mark.parametrize(
    ("mib", "files", "nodes", "most"), [(32, 1, 3, 0.15), (1, 32, 3, 0.15), (32, 1, 12, 0.25)]
)
async def test_scattered_pages_cost_a_fraction_of_their_leaves_for_good(mib, files, nodes, most):
    store, blobs = await new_service()
    aged = AgedTree(mib, files)
    whole = 0
    for _ in range(100):
        made = aged.overwrite(3)
        own = [node for name, node in made.items() if int.from_bytes(name) % nodes < 3]
        assert [blobs.get(name) for name in await blobs.put(own)] == own
        whole += sum(map(len, own))
    assert store.statistics()["user_bytes"] < most * whole


async def test_nothing_is_patched_before_the_upgrade_is_complete(simulate):
    simulate(format=ORDERED)
    old, new = versions(2)
    async with trio.open_nursery() as nursery:
        network = SimNetwork(Random(1), SystemClock())
        nursery.start_soon(network.run)
        cluster = MetadataCluster(1, network, nursery)
        await cluster.start()
        node = cluster.nodes[1].node
        await node.blobs.put([old])
        assert node.store.scan(b"b") == [(b"b" + digest(old), old)]
        node.kv.format.allows_format_6 = True
        await node.blobs.put([new])
        assert place_in(node.store, digest(new))
        nursery.cancel_scope.cancel()


async def test_other_blobs_are_stored_whole():
    store, blobs = await new_service()
    extent_keys = [items.extent_key(9, n) for n in range(100)]
    others = [
        PatchPlace(bytes(8), 1, 1).pointer,
        bytes(2000),
        pack((MAGIC, 1, 0, [1] * 2000, [2] * 2000)),
        encode(0, [b"short"], [bytes(2000)]),
        encode(0, extent_keys, [b"no extent"] * 100),
        encode(0, extent_keys, [items.encode_inline(b"data")] * 100),
        encode(0, [items.inode_key(n) for n in range(100)], [bytes(50)] * 100),
    ]
    assert [blobs.get(name) for name in await blobs.put(others)] == others
    assert store.scan(PREFIX) == []


@pytest.mark.parametrize("seed", range(3))
async def test_any_mix_of_puts_and_deletions_keeps_exactly_the_needed_rows(seed):
    random = Random(seed)
    store, blobs = await new_service()
    leaves = [leaf for clone in range(6) for leaf in versions(3, seed=clone)]
    held = {}
    for _ in range(60):
        batch = BlobRowBatch(store, may_patch=random.random() < 0.9)
        for leaf in random.sample(leaves, random.randint(1, 8)):
            name = digest(leaf)
            held[name] = random.choice((leaf, None))
            batch.change(name, held[name])
        await store.batch(batch.operations())
        assert {name: blobs.get(name) for name in held} == held
        places = {name: place_in(store, name) for name in held if held[name]}
        needed = {key for name, at in places.items() if at for key in (at.key(name), at.base_key)}
        assert dict(store.iterate(PREFIX)).keys() == needed


async def test_deleting_takes_no_put_so_that_a_full_disk_accepts_it():
    store, blobs = await new_service()
    first, _ = await blobs.put(versions(2))
    batch = BlobRowBatch(store, may_patch=True)
    batch.change(first, None)
    assert {value for _, value in batch.operations()} == {None}


async def test_a_base_keeps_no_names_attributes_or_data_of_deleted_nodes():
    store, blobs = await new_service()
    secrets = {
        items.extent_key(8, 0): items.encode_inline(b"secret"),
        items.xattr_key(8, b"user.secret"): items.encode_xattr(b"secret"),
        items.backlink_key(8, 1, 1): items.encode_backlinks((b"secret",)),
    }
    await blobs.put([*versions(1, more=secrets), *versions(1)])
    (base,) = bases(store)
    assert b"secret" not in read_base(store.get, base)


async def test_clones_that_take_turns_keep_a_base_each():
    store, blobs = await new_service()
    for pair in zip(versions(4, seed=1), versions(4, seed=2), strict=True):
        await blobs.put(pair)
    assert len(bases(store)) == 2


async def test_a_node_that_has_shrunk_does_not_keep_a_large_base():
    store, blobs = await new_service()
    await blobs.put([*versions(1, extents=100), *versions(1, extents=20)])
    assert len(bases(store)) == 2


@pytest.mark.parametrize("value", [None, b"other bytes"])
@pytest.mark.parametrize("row", ["base", "patch"])
async def test_a_blob_with_a_bad_row_is_absent_until_it_is_put_again(row, value):
    store, blobs = await new_service()
    names = await blobs.put(leaves := versions(3))
    place = place_in(store, names[-1])
    await store.batch([(place.base_key if row == "base" else place.key(names[-1]), value)])
    assert blobs.get(names[-1]) is None
    assert blobs.errors
    await blobs.put(leaves)
    assert [blobs.get(name) for name in names] == leaves
    await blobs.discard(names, lambda: True)
    assert list(store.iterate()) == []


def test_the_golden_rows_stay_readable():
    rows = unpack(GOLDEN.read_bytes())
    for leaf in versions(3):
        name = digest(leaf)
        assert place_of(name, rows[b"b" + name])
        assert expand(rows.get, name, rows[b"b" + name]) == leaf


@pytest.mark.full
@pytest.mark.parametrize("position", [0.01, 0.5], ids=["pointers", "bases"])
async def test_a_damaged_block_is_repaired_from_replicas_and_leaves_no_rows(position):
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery)
        one, two, three = await cluster.start()
        one.may_patch = two.may_patch = True
        leaves = [leaf for ino in range(9, 49) for leaf in versions(3, seed=ino, ino=ino)]
        names = await one.sync.blobs.put(leaves)
        await one.antientropy.run_once()
        assert two.sync.blobs.patches == len(leaves)
        assert sorted(three.rows().values()) == sorted(leaves)
        await one.store.flush()
        one.crash()
        (table,) = [f"lsm/{n}" for n in one.disk.listdir("lsm") if n.endswith(".sst")]
        one.disk.flip(table, int(one.disk.open(table).size() * position))
        await nursery.start(one.start)
        assert await one.store.verify()
        await one.repair.run_once()
        assert one.totals() != two.totals()
        await one.antientropy.run_once()
        assert [one.sync.blobs.get(name) for name in names] == leaves
        await trio.sleep(8 * 86400)
        await one.check.run_once()
        assert [one.sync.blobs.get(name) for name in names] == leaves
        assert one.totals() == two.totals()
        assert one.sync.digests.drift == 0
        await one.sync.blobs.discard(names, lambda: True)
        assert one.store.scan(PREFIX) == []
        nursery.cancel_scope.cancel()


async def damage_base(nursery, node, number):
    """Flip a bit in the table block of one base, and return the tree nodes that this hides."""
    base = node.store.get(bases(node.store)[number].base_key)
    names = [row[1:] for row in node.rows()]
    await node.store.flush()
    node.crash()
    (table,) = [f"lsm/{n}" for n in node.disk.listdir("lsm") if n.endswith(".sst")]
    file = node.disk.open(table)
    node.disk.flip(table, file.pread(file.size(), 0).index(base) + 100 * node.number)
    await nursery.start(node.start)
    return {name for name in names if node.sync.blobs.get(name) is None}


@pytest.mark.full
@pytest.mark.parametrize("damaged", [(5, 20, 35), (20, 20), (20, 20, 20)], ids=str)
async def test_only_the_nodes_whose_base_is_damaged_in_every_replica_are_lost(damaged):
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery)
        cluster.options = replace(cluster.options, compression=0)
        nodes = [*await cluster.start()]
        leaves = [leaf for ino in range(9, 49) for leaf in versions(3, seed=ino, ino=ino)]
        for node in nodes:
            node.may_patch = True
            names = await node.sync.blobs.put(leaves)
        hidden = [await damage_base(nursery, *each) for each in zip(nodes, damaged, strict=False)]
        assert all(0 < len(each) <= 15 for each in hidden)
        lost = set.intersection(*hidden) if len(hidden) == len(nodes) else set()
        assert bool(lost) == (damaged == (20, 20, 20))
        note_losses(nodes[0].sync, nodes[0].store.lost())
        assert 0 < len(nodes[0].sync.digests.damaged) <= len(names)
        for node in nodes:
            nursery.start_soon(node.antientropy.run)
        await trio.sleep(100)  # The next regular exchange is ten minutes away.
        for node in nodes:
            nursery.start_soon(node.repair.run)
        await trio.sleep(60)
        for node in nodes:
            assert {name for name in names if node.sync.blobs.get(name) is None} == lost
            assert node.totals() == nodes[0].totals()
        nursery.cancel_scope.cancel()


async def test_expired_patches_are_compacted_although_the_collector_weighs_whole_nodes():
    store, blobs = await new_service()
    leaves = versions(60, extents=400, end=400)
    names = await blobs.put(leaves)
    await store.compact()
    await blobs.discard(names[:5], lambda: True)
    size = sum(len(compress(leaf)) for leaf in leaves[:5])
    before = store.statistics()["merges"]
    for reclaim, merges in (store.reclaim, 0), (blobs.reclaim, 1):
        await reclaim(size)
        with trio.move_on_after(10):
            await store.run()
        assert store.statistics()["merges"] == before + merges
