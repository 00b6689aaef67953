"""Deleted volumes stay deleted when their partition moves."""

import contextlib

import pytest
import trio

from dfs.cluster.map import METADATA
from dfs.errors import VolumeDeleted
from dfs.metadata.maps.deleted_moves import DeletedVolumeMoves
from dfs.testing.clusters.changing_cluster import member
from dfs.volume import entries
from tests.unit.metadata.maps.map_proposals import partition, propose, run_cluster


def moving_volumes(old, new):
    found = [bytes([i, j]) * 8 for i in range(1, 30) for j in range(20)]
    return [v for v in found if new.old_replicas(METADATA, partition(v))]


async def ended_and_moved(cluster, client, *, straggler=False):
    """Delete three volumes, and then make a fourth node their replica."""
    old = cluster.newest
    new = old.begin([*old.nodes, member(4)])
    volumes = moving_volumes(old, new)[:3]
    for volume in volumes:
        await cluster.create(volume, client)
    for number in (1, 2) if straggler else (1, 2, 3):
        address = cluster.machines[number].address
        await client.call(address, "jrnl.forget", (tuple(volumes),), timeout=5)
    await propose(client, cluster.machines[1], new)
    await cluster.add_machine(4)
    done = new.epoch + 2  # reads move first, then writes
    with trio.fail_after(120):
        await cluster.machines[1].keeper.wait_for(done)
    assert not cluster.newest.phase(METADATA)
    return volumes


async def reborn(cluster, client, volume):
    """The replicas at which a long-delayed creation would still create the volume."""
    current, made = cluster.newest, []
    replicas = current.volume_replicas(volume)
    entry = entries.encode(entries.GENESIS, 1, {}, 1, replicas)
    cluster.entries.clear()  # it is another genesis, and here to be looked at, not to be judged
    for replica in replicas:
        args = (volume, entry)
        with contextlib.suppress(VolumeDeleted):
            await client.call(
                current.address(METADATA, replica),
                "jrnl.genesis",
                args,
                timeout=5,
                epoch=current.epoch,
            )
            made.append(replica)
    return made


@pytest.mark.full
@pytest.mark.parametrize("straggler", [False, True])
async def test_new_replicas_know_the_deleted_volumes(straggler):
    """With `straggler`, one replica still has the journals, and does not block the change."""

    async def body(cluster, client):
        for volume in await ended_and_moved(cluster, client, straggler=straggler):
            assert await reborn(cluster, client, volume) == []

    await run_cluster(body)


async def _nothing(_):
    await trio.sleep_forever()


@pytest.mark.full
async def test_a_mutant_that_does_not_transfer_deletions_is_caught(monkeypatch):
    """The mutant neither sends the deletions nor waits for them."""
    monkeypatch.setattr(DeletedVolumeMoves, "complete", lambda _: True)
    monkeypatch.setattr(DeletedVolumeMoves, "run", _nothing)

    async def body(cluster, client):
        volumes = await ended_and_moved(cluster, client)
        assert await reborn(cluster, client, volumes[0]) == [4]

    await run_cluster(body)
