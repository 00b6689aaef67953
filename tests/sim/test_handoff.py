"""Volumes and background jobs keep working while metadata partitions have no quorum."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from dfs.admin.backups.policies import VERSION_KEY, PolicyWatcher
from dfs.base.hashing import partition_of
from dfs.base.ids import CLUSTER_SPACE, ROOT_INO, SYSTEM_VOLUME
from dfs.client.diagnosis import explain_silence
from dfs.client.kv import KV, partition_of_key
from dfs.client.paths import list_directory
from dfs.client.registry import delete_volume
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.cluster.map import METADATA
from dfs.errors import FsError, NoQuorum
from dfs.metadata.gc import retentionclock
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import opened
from dfs.monitor import mutes
from dfs.rpc.cluster_keys import read_or_stale
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.sync import scenario_handoff
from tests.sim.volume_setup import leader, make_volume
from tests.unit.client.support import write_file


@pytest.mark.full
@pytest.mark.parametrize("seed", range(2))
def test_invariants_hold_under_faults(seed):
    assert scenario_handoff.run(seed) == []


def crash(world, numbers):
    for number in numbers:
        world.machines[number - 1].crash()


def hints(world):
    return sum(node.sync.statistics()["blob_hints"] for node in world.nodes(METADATA))


async def checkpoint_files(world, volume, count):
    async with world.filesystem(world.connect("writer"), "v") as fs:
        for _ in range(count):
            await write_file(fs, ROOT_INO, b"%x" % world.random.getrandbits(64), b"")
            await fs.session.commit_pending()
            made = await force_checkpoint(fs.session.cluster, volume)
    return made


@asynccontextmanager
async def two_of_seven_down():
    """A volume loses its leader, and a node that has no journal is down too."""
    async with make_whole_cluster(Random(1), machines=7) as world:
        volume = await make_volume(world, "v")
        await checkpoint_files(world, volume, 1)
        journals = {*world.map.volume_replicas(volume), *world.map.volume_replicas(SYSTEM_VOLUME)}
        crash(world, [leader(world, volume).number, min(set(range(1, 8)) - journals)])
        yield world, volume


async def test_a_volume_fails_over_and_makes_checkpoints_with_two_of_seven_nodes_down():
    async with two_of_seven_down() as (world, volume):
        await checkpoint_files(world, volume, 20)
        assert hints(world)
        async with world.filesystem(world.connect("reader"), "v") as fs:
            assert len([name async for name, _ in list_directory(fs, ROOT_INO)]) == 21


@pytest.mark.full
async def test_the_collector_deletes_old_trees_on_stand_ins(tmp_path):
    async with two_of_seven_down() as (world, volume):

        def holders():
            return [node for node in world.nodes(METADATA) if root in node.blobs.hints]

        for _ in range(50):
            root = (await checkpoint_files(world, volume, 1)).root
            if holders():
                break
        cluster = world.connect("collector")
        with opened(str(tmp_path / "counts")) as counts:
            for _ in range(4):
                await GcCycle(cluster, counts).run()
            assert len(holders()) == 3
            await delete_volume(cluster, "v")
            for _ in range(3):
                await GcCycle(cluster, counts).run()
        assert not holders()
        assert not any(node.blobs.get(root) for node in world.nodes(METADATA))


@pytest.mark.full
async def test_errors_name_the_nodes_that_have_the_only_copies_of_a_tree():
    async with make_whole_cluster(Random(1), machines=7) as world:
        volume = await make_volume(world, "v")
        cluster, journal = world.connect("c"), world.map.volume_replicas(volume)
        async with world.filesystem(cluster, "v") as fs:
            for n in range(100):
                root = (await force_checkpoint(cluster, volume)).root
                await write_file(fs, ROOT_INO, b"%d" % n, b"")
                await fs.session.commit_pending()
                down = world.map.replicas(METADATA, partition_of(root)) if root else journal
                if set(down).isdisjoint(journal):
                    break
        crash(world, down)
        with pytest.raises(FsError, match="completed no checkpoint") as caught:
            await force_checkpoint(cluster, volume, deadline=5)
        for error in (caught.value, await explain_silence(cluster, "volume v", volume, 5)):
            text = str(error).replace(volume.hex(), "")
            assert {x.number for x in world.map.nodes if x.name in text} == set(down)


@asynccontextmanager
async def one_replica_of(key, prepare):
    """A cluster in which `prepare` ran before two replicas of a key went down."""
    async with make_whole_cluster(Random(1), machines=7) as world:
        cluster = world.connect("c")
        await prepare(cluster)
        await trio.sleep(1)
        *down, last = world.map.replicas(METADATA, partition_of_key(key, CLUSTER_SPACE))
        crash(world, down)
        yield cluster, world.map.address(METADATA, last)


def writing(key):
    return lambda cluster: KV(cluster, space=CLUSTER_SPACE).put(key, b"value")


@pytest.mark.full
async def test_daemons_read_a_key_from_its_last_replica():
    async with one_replica_of(b"key", writing(b"key")) as (cluster, address):
        with pytest.raises(NoQuorum):
            await KV(cluster, space=CLUSTER_SPACE).get(b"key")
        assert await read_or_stale(cluster.rpc, address, b"key", timeout=4, epoch=1) == (b"value",)


@pytest.mark.full
async def test_health_reads_mutes_and_policies_without_their_quorum():
    async with one_replica_of(mutes.KEY, lambda c: mutes.mute(c, "DISK_FULL", 600)) as (cluster, _):
        assert list(await mutes.read_mutes(cluster)) == [("DISK_FULL", "")]
    async with one_replica_of(VERSION_KEY, writing(VERSION_KEY)) as (cluster, _):
        with trio.fail_after(8):
            assert await PolicyWatcher(cluster, timeout=8).read() == []


@pytest.mark.full
async def test_the_retention_clock_advances_without_the_quorum_of_its_key(caplog):
    caplog.set_level("WARNING", retentionclock.log.name)
    async with one_replica_of(retentionclock.KEY, retentionclock.tick) as (cluster, _):
        reading = await retentionclock.tick(cluster)
        assert reading.now == reading.wall
        assert "not saved" not in caplog.text
