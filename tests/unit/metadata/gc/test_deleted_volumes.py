"""The collector makes the replicas forget the journals of deleted volumes."""

import contextlib
from random import Random

import pytest
import trio

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.registry import create_volume, delete_volume, list_volumes, open_registry
from dfs.client.session.session import open_session
from dfs.errors import DfsError, VolumeDeleted, VolumeNotFound
from dfs.metadata.gc import deleted_volumes
from dfs.metadata.gc.refcounts import NO_ORPHANS, RefCounts
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume.items import volume_key


def held(world):
    """The volumes that have a journal, for each running machine."""
    return [set(node.journals._journals) - {SYSTEM_VOLUME} for node in world.nodes("metadata")]


async def collect(world):
    cluster = world.connect("collector")
    async with open_registry(cluster) as registry:
        return await deleted_volumes.forget(cluster, registry)


async def make(world, name):
    return (await create_volume(world.connect("operator"), name)).volume_id


async def delete(world, name, **options):
    await delete_volume(world.connect("operator"), name, **options)
    await trio.sleep(1)


async def test_replicas_forget_only_deleted_volumes():
    async with make_whole_cluster(Random(1)) as world:
        kept, gone = await make(world, "kept"), await make(world, "gone")
        assert await collect(world) == 0
        await delete(world, "gone")
        assert held(world) == [{kept, gone}] * 3
        assert await collect(world) == 1
        assert held(world) == [{kept}] * 3
        assert await collect(world) == 0
        with pytest.raises(VolumeDeleted):
            async with open_session(world.connect("mount"), gone, name="late"):
                pass
        assert [info.name for info in await list_volumes(world.connect("operator"))] == ["kept"]


async def test_a_late_creation_learns_that_the_volume_was_deleted():
    async with make_whole_cluster(Random(1)) as world:
        info = await create_volume(world.connect("operator"), "v")
        await delete(world, "v")
        assert await collect(world) == 1
        async with open_registry(world.connect("slow operator")) as registry:
            with pytest.raises(VolumeNotFound, match="deleted while it was being created"):
                await registry.genesis(info)
        assert held(world) == [set()] * 3


async def test_a_volume_that_has_ended_is_kept_while_it_has_a_name():
    """The deleting client crashed halfway, and another client will finish the deletion."""
    async with make_whole_cluster(Random(1)) as world:
        volume = await make(world, "v")
        await world.connect("operator").rpc.call(
            world.map.address("metadata", 1), "vol.delete", (volume, False, "me"), timeout=5
        )
        await trio.sleep(1)
        assert await collect(world) == 0
        await delete(world, "v")
        assert await collect(world) == 1


@pytest.mark.full
async def test_a_volume_without_a_name_that_has_not_ended_is_kept():
    """An example is a volume that was deleted by force while its replicas were down."""
    async with make_whole_cluster(Random(1)) as world:
        info = await create_volume(world.connect("operator"), "v")
        async with open_registry(world.connect("operator")) as registry:
            key = volume_key(b"v")
            await registry.session.transact(lambda txn: txn.delete(key))
        for _ in range(3):
            assert await collect(world) == 0
        async with open_session(world.connect("mount"), info.volume_id) as session:
            assert session.params["name"] == "v"


@pytest.mark.full
@pytest.mark.parametrize("alone", [False, True])
async def test_a_node_that_was_down_forgets_the_volume_on_its_return(alone):
    """The node asks its peers for missed entries; if none replies, the collector notifies it."""
    async with make_whole_cluster(Random(1)) as world:
        await make(world, "v")
        away = world.machines[2]
        away.crash()
        await delete(world, "v")
        assert await collect(world) == 1
        if alone:
            world.network.isolate("m3")
        await away.start()
        await trio.sleep(10)
        assert [len(volumes) for volumes in held(world)] == [0, 0, int(alone)]
        world.network.heal()
        assert await collect(world) == int(alone)
        assert held(world) == [set()] * 3


async def test_a_deletion_with_an_unknown_outcome_is_decided_after_a_power_cut():
    async with make_whole_cluster(Random(1)) as world:
        await make(world, "v")
        world.machines[2].crash()  # A replica that does not vote would store the entry as chosen.
        await delete(world, "v")
        for machine in world.machines:
            machine.crash()
        for machine in world.machines:
            await machine.start()
        rounds = 0
        while any(held(world)):
            rounds += 1
            with contextlib.suppress(DfsError):
                await collect(world)
        assert 1 < rounds < 4


async def test_nothing_is_forgotten_while_a_node_is_of_an_older_version():
    async with make_whole_cluster(Random(1)) as world:
        await make(world, "v")
        await delete(world, "v")
        address = world.map.address("metadata", 2)
        handlers, _ = world.network._listeners[address]._services[address]
        newer = {name: handlers.pop(name) for name in ("jrnl.volumes", "jrnl.forget", "vol.ended")}
        assert await collect(world) == 0
        assert all(held(world))
        handlers.update(newer)
        assert await collect(world) == 1


def test_the_collector_keeps_no_notes_of_volumes_that_are_gone():
    counts = RefCounts(":memory:")
    gone, kept = b"\xab" * 16, b"\xcd" * 16
    for volume in (gone, kept):
        counts.put_note(f"{NO_ORPHANS}{volume.hex()}", 7)
    counts.put_note("round", 9)
    counts.put_heads({kept: (b"r", b"")})
    assert [counts.note(f"{NO_ORPHANS}{v.hex()}") for v in (gone, kept)] == [0, 7]
    assert counts.note("round") == 9
