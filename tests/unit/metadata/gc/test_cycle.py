"""Garbage collection cycles in a whole simulated cluster.

`gc_cluster` has three machines and the volume "v", by default without history. `gc.write` makes a
file of one chunk. `gc.chunks()` and `gc.blobs()` count the chunks and the tree nodes on each
running server. `gc.round(n)` runs n cycles and returns the last report. An `urgent` cycle deletes
garbage without a grace period, and a `dry` one only counts it. In a report, `states` is the number
of restore points, and `held_up` has the reasons why something is not collected.
"""

from functools import partial
from itertools import combinations
from random import Random

import pytest
import trio

from dfs.base.disk_limits import DiskLevel
from dfs.base.ids import ROOT_INO, SYSTEM_VOLUME
from dfs.client import states
from dfs.client.fsck import fsck
from dfs.client.paths import list_directory
from dfs.client.posix.namespace import Caller, Namespace
from dfs.client.registry import (
    create_volume,
    delete_volume,
    open_registry,
    open_volume_by_name,
)
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.requests.volume_deletion import mark_volume_deleted
from dfs.client.session.session import open_session
from dfs.client.snapshots import clone_volume, create_snapshot
from dfs.client.states import State
from dfs.cluster.changes.mark_out import with_out
from dfs.cluster.map import ClusterMap
from dfs.metadata.gc import cycle as round_module
from dfs.metadata.gc.early_expiry import DiskShortage
from dfs.metadata.gc.history import inherit_writers
from dfs.metadata.leader import service
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume import entries
from dfs.volume.items import REG
from dfs.volume.trees.nodecache import NodeCache
from tests.unit.metadata.gc.gc_cluster import SIZE, GcCluster, gc_cluster


async def listed(fs):
    return {name async for name, _ in list_directory(fs, ROOT_INO)}


@pytest.mark.full
async def test_space_of_deleted_files_comes_back_and_the_others_are_whole():
    async with gc_cluster() as gc:
        async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:
            names = [b"f%d" % i for i in range(6)]
            for name in names:
                await gc.write(fs, name)
            await gc.round(3)
            assert gc.chunks() == [6, 6, 6]
            await gc.remove(fs, *names[:4])
            report = await gc.round(4)
            assert gc.chunks() == [2, 2, 2]
            assert report.held_up == []
            assert report.totals["chunks"] == 2
            for name in names[4:]:
                assert await gc.read(fs, name) == gc.data[name]
            assert max(gc.blobs()) < 15
        assert (await fsck(gc.cluster, "v", all_copies=True)).ok


@pytest.mark.full
async def test_the_deletion_limit_applies_unless_a_client_needs_space():
    async with gc_cluster() as gc, gc.world.filesystem(gc.world.connect("c"), "v") as fs:
        names = [b"f%d" % i for i in range(20)]
        for name in names:
            await gc.write(fs, name)
        await gc.round(3)
        await gc.remove(fs, *names)
        await gc.round(2, dry=True)
        began = gc.world.clock.monotonic()
        report = await gc.round(1, rate=0.1)
        assert 4 <= report.deleted <= 6
        assert 30 < gc.world.clock.monotonic() - began < 70
        assert report.totals["waiting"] > 10
        report = await gc.round(1, rate=0.1, urgent=True)
        assert gc.chunks() == [0, 0, 0]
        assert report.took < 5


@pytest.mark.full
async def test_chunks_of_a_killed_put_are_kept_for_a_day_unless_space_is_needed(monkeypatch):
    monkeypatch.setattr(round_module, "DAY", round_module.DAY // 100)
    async with gc_cluster() as gc:
        chunks = gc.world.chunk_client(
            gc.cluster.rpc,
            gc.world.get_map,
            gc.world.clock,
            salt=b"s" * 16,
            random=gc.world.random,
            offload=inline,
        )
        await chunks.put(b"nobody ever names this" * 100, durable=True)
        await gc.round(4)
        assert gc.chunks() == [1, 1, 1]
        await trio.sleep(round_module.DAY / 1e9)
        report = await gc.round(2)
        assert gc.chunks() == [0, 0, 0]
        await chunks.put(b"nor this" * 100, durable=True)
        await gc.round(4)
        assert sum(gc.chunks()) == 3
        report = await gc.round(1, urgent=True)
        assert (sum(gc.chunks()), report.deleted) == (0, 1)


@pytest.mark.full
async def test_a_deleted_volume_leaves_nothing():
    async with gc_cluster(history="10s:1h") as gc:
        async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:
            await gc.write(fs, b"a")
            await gc.round(3)
        blobs = gc.blobs()
        await delete_volume(gc.cluster, "v")
        await gc.round(5)
        assert gc.chunks() == [0, 0, 0]
        assert max(gc.blobs()) < min(blobs)


@pytest.mark.full
async def test_a_volume_stays_intact_until_its_interrupted_deletion_resumes():
    async with gc_cluster() as gc:
        async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:
            await gc.write(fs, b"a")
        info = await open_volume_by_name(gc.cluster, "v")
        await mark_volume_deleted(gc.cluster, info.volume_id, by="", force=False, deadline=5)
        await gc.round(6, urgent=True)
        async with open_registry(gc.world.connect("o")) as volumes:
            await clone_volume(volumes, "v", "rescued")
        async with gc.world.filesystem(gc.world.connect("c"), "rescued") as fs:
            assert await gc.read(fs, b"a") == gc.data[b"a"]
        for name in ("rescued", "v"):
            assert gc.chunks() == [1, 1, 1]
            await delete_volume(gc.cluster, name)
            await gc.round(5)
        assert gc.chunks() == [0, 0, 0]


@pytest.mark.full
async def test_history_keeps_deleted_data_and_expires_when_a_disk_fills(monkeypatch):
    async with (
        gc_cluster(history="1s:1d") as gc,
        gc.world.filesystem(gc.world.connect("c"), "v") as fs,
    ):
        await gc.write(fs, b"a")
        await gc.round(3)
        await gc.remove(fs, b"a")
        report = await gc.round(5, urgent=True)  # which takes no history
        assert (gc.chunks(), report.states) == ([1, 1, 1], 2)
        gc.world.nodes("chunk")[0].store.disk_watch.level = lambda: DiskLevel.FULL
        monkeypatch.setattr(DiskShortage, "of", lambda *_: DiskShortage(DiskLevel.FULL, 1, 1))
        report = await gc.round(5, dry=True)  # as during a fork: it would free no space
        assert (gc.chunks(), report.states) == ([1, 1, 1], 2)
        report = await gc.round(5)
        assert report.need
        assert (gc.chunks(), report.states) == ([0, 0, 0], 1)


@pytest.mark.full
async def test_an_upload_that_spans_many_cycles_is_committed_whole():
    async with gc_cluster() as gc:
        async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:
            real = fs._chunks.sync
            pauses = [30.0]

            async def slow(*args):
                await real(*args)
                await trio.sleep(pauses.pop() if pauses else 0)

            fs._chunks.sync = slow
            async with trio.open_nursery() as nursery:
                nursery.start_soon(gc.write, fs, b"slow")
                await gc.round(5, urgent=True)
            await gc.round(2, urgent=True)
            assert await gc.read(fs, b"slow") == gc.data[b"slow"]
        assert (await fsck(gc.cluster, "v", all_copies=True)).ok


@pytest.mark.full
async def test_a_client_that_slept_for_some_cycles_resumes_with_the_newest_tree():
    async with gc_cluster() as gc:
        names = [b"file %d" % i for i in range(400)]
        async with gc.world.filesystem(gc.world.connect("awake"), "v") as fs:
            for name in names:
                await fs.mkdir(ROOT_INO, name, 0o755)
            await gc.round(2)
            async with gc.world.filesystem(gc.world.connect("sleeper"), "v") as sleeper:
                assert len(await listed(sleeper)) == len(names)
                sleeper.session.nodes = NodeCache()  # it has lost its state
                root = sleeper.session.view.root
                gc.world.network.isolate("sleeper")
                for name in names[::2]:
                    await fs.rmdir(ROOT_INO, name)
                await gc.round(5)
                gone = [n for n in gc.world.nodes("metadata") if n.blobs.get(root) is None]
                assert len(gone) == 3
                gc.world.network.heal()
                await trio.sleep(1)
                assert await listed(sleeper) == set(names[1::2])
                await sleeper.mkdir(ROOT_INO, b"awake again", 0o755)


@pytest.mark.full
async def test_a_node_that_was_down_is_examined_again():
    async with gc_cluster() as gc, gc.world.filesystem(gc.world.connect("c"), "v") as fs:
        for name in (b"a", b"b"):
            await gc.write(fs, name)
        await gc.round(2)
        gc.world.machines[0].crash()
        await gc.remove(fs, b"a")
        report = await gc.round(4)
        assert any("is skipped" in why for why in report.held_up)
        assert gc.chunks() == [1, 1]
        await gc.world.machines[0].start()
        await gc.round(5, urgent=True)
        assert gc.chunks() == [1, 1, 1]
        assert await gc.read(fs, b"b") == gc.data[b"b"]


@pytest.mark.full
async def test_a_node_marked_out_deletes_its_garbage():
    async with make_whole_cluster(Random(1), machines=4) as world:
        gc = GcCluster(world)
        await create_volume(world.connect("operator"), "v", {"history": "none"})
        async with world.filesystem(world.connect("c"), "v") as fs:
            await gc.write(fs, b"a")
            held = gc.chunks()
            number = 1 + held.index(1)
            world.map = ClusterMap.decode(with_out(world.map.encode(), (), (number,)))
            world.map = world.map.finish_chunks()
            await gc.round(4)  # all that is here is judged, and named
            assert sum(gc.chunks()) >= 3
            assert gc.chunks()[number - 1] == 1
            await gc.remove(fs, b"a")
            await gc.round(4)
            assert gc.chunks() == [0] * 4


@pytest.mark.full
async def test_a_volume_without_a_majority_keeps_no_other_waiting():
    async with make_whole_cluster(Random(1), machines=5) as world:
        gc = GcCluster(world)
        names = [f"v{i}" for i in range(8)]
        replicas = {}
        for name in names:
            await create_volume(world.connect("operator"), name, {"history": "none"})
            info = await open_volume_by_name(gc.cluster, name)
            replicas[name] = set(world.map.volume_replicas(info.volume_id))
        system = set(world.map.volume_replicas(SYSTEM_VOLUME))
        # Find two nodes (`gone`) without which the volume `cut` has no majority, while the system
        # volume and some other volume keep theirs.
        gone, cut = next(
            (pair, name)
            for name in names
            for pair in combinations(replicas[name], 2)
            if len(system.intersection(pair)) < 2
            and any(len(h & {*pair}) < 2 for h in replicas.values())
        )
        other = next(name for name in names if len(replicas[name].intersection(gone)) < 2)
        async with world.filesystem(world.connect("c"), other) as fs:
            await gc.write(fs, b"a")
            await gc.round(3)
            for number in gone:
                world.machines[number - 1].crash()
            before = trio.current_time()
            report = await gc.round()
            assert any(f"volume {cut}" in why for why in report.held_up)
            assert trio.current_time() - before < 120


@pytest.mark.full
async def test_clients_that_report_no_gc_cycle_block_collection(monkeypatch):
    async with gc_cluster() as gc:
        monkeypatch.setattr(entries, "REPORTS_LOCKS", b"")  # The client now looks like an old one.
        async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:
            await gc.write(fs, b"a")
            await gc.remove(fs, b"a")
            report = await gc.round(4)
            assert gc.chunks() == [1, 1, 1]
            assert any("clients of an older version" in why for why in report.held_up)
        monkeypatch.undo()
        await gc.round(4, urgent=True)
        assert gc.chunks() == [0, 0, 0]


@pytest.mark.full
async def test_open_orphans_of_a_killed_client_are_collected(monkeypatch):
    monkeypatch.setattr(service, "SESSION_TTL", 30.0)
    async with gc_cluster() as gc:
        async with trio.open_nursery() as nursery:

            async def die():
                async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:
                    await gc.write(fs, b"a")
                    attr = await fs.lookup(ROOT_INO, b"a")
                    await fs.open(attr.ino)
                    await gc.remove(fs, b"a")
                    gc.world.network.endpoint("c").close()
                    nursery.cancel_scope.cancel()

            nursery.start_soon(die)
        await gc.round(2)
        assert gc.chunks() == [1, 1, 1]  # it may live
        await trio.sleep(60)
        await gc.round(5)
        assert gc.chunks() == [0, 0, 0]


@pytest.mark.full
@pytest.mark.parametrize("looked", [False, True])
async def test_restore_points_name_writers_whose_sessions_have_ended(looked):
    async with gc_cluster(history="1s:1d") as gc:
        info = await open_volume_by_name(gc.cluster, "v")
        await gc.round()
        for name in ("one", "two"):
            async with (
                open_session(gc.world.connect(name), info.volume_id, name=name) as writer,
                open_session(gc.cluster, info.volume_id, name="idle"),
            ):
                await writer.transact(partial(make_file, info.params["salt"], name.encode()))
        if looked:  # As `dfs log` does, build a tree of the writes before the cycle.
            await force_checkpoint(gc.cluster, info.volume_id)
        await gc.round()
        async with open_session(gc.cluster, SYSTEM_VOLUME, mode="ro") as system:
            kept = await system.read(lambda txn: states.history(txn, info.volume_id))
        assert kept[-1].made_by == ("one", "two")


def make_file(salt, name, txn):
    ino = 1000 + len(name) + name[0]
    Namespace(salt).create(txn, ROOT_INO, name, REG, 0o644, ino, Caller(), 1)


def test_names_of_writers_pass_on_to_the_next_restore_point():
    kept = [State(seq, seq, b"", made_by=(name,)) for seq, name in enumerate("abcab")]
    assert inherit_writers(kept, ()) == []
    assert inherit_writers(kept, {1, 2}) == [kept[3]._replace(made_by=("b", "c", "a"))]
    assert inherit_writers(kept, {0, 3, 4}) == [kept[1]._replace(made_by=("a", "b"))]


@pytest.mark.full
async def test_space_held_by_history_is_reclaimable_but_that_of_snapshots_is_not():
    async with (
        gc_cluster(history="1s:1d") as gc,
        gc.world.filesystem(gc.world.connect("c"), "v") as fs,
    ):
        await gc.write(fs, b"kept")
        await gc.write(fs, b"gone")
        assert (await gc.round(2)).reclaimable == 0
        await gc.remove(fs, b"gone")
        assert (await gc.round(2)).reclaimable == SIZE
        await gc.write(fs, b"named")
        async with open_registry(gc.world.connect("o")) as volumes:
            await create_snapshot(volumes, "v", "s")
        await gc.remove(fs, b"named")
        assert (await gc.round(2)).reclaimable == SIZE  # The snapshot has all but "gone".
