"""Deleting or shrinking a few large values frees their disk space."""

from random import Random

import pytest
import trio

from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.disk.reserve import Reserve
from dfs.errors import DiskFull
from dfs.rpc.blobs import BlobClient
from dfs.testing.clusters.chunk_cluster import SimClock
from tests.unit.metadata.kv.node_restart import restart
from tests.unit.metadata.kv.service_cluster import running

KEYS = [b"%d" % n for n in range(6)]


async def fill(world):
    for key in KEYS:
        await world.call(0, "kv.put", 0, key, Random(key).randbytes(1 << 19), None, {"w": 3})


def client_of(world):
    clock, get_map = SimClock(), world.keepers[0]
    blobs = BlobClient(world.client, get_map, clock)
    return KV(Cluster(world.client, get_map, blobs, clock, Random(1)))


def used(world):
    return max(total - free for total, free in (disk.usage() for disk in world.disks.values()))


@pytest.mark.parametrize("value", [None, b"small"])
async def test_every_replica_frees_the_space_even_after_a_restart(value):
    async with running() as world:
        await fill(world)
        await world.stores[1].flush()
        for key in KEYS[1:]:
            await world.call(0, "kv.put", 0, key, value, None, {"w": 3})
        assert used(world) > 3 << 20
        await restart(world, 1)
        await trio.sleep(20)
        assert used(world) < 1 << 20
        values, *_ = await world.call(1, "kv.get", 0, KEYS[0], {})
        assert values == (Random(KEYS[0]).randbytes(1 << 19),)
        assert [store.statistics()["merges"] for store in world.stores.values()] == [1, 1, 1]


async def test_a_store_that_has_used_its_reserve_accepts_a_delete(monkeypatch):
    async with running() as world:
        await fill(world)
        monkeypatch.setattr(Reserve, "missing", True)
        with pytest.raises(DiskFull):
            await world.call(0, "kv.put", 0, b"new", b"v", None, {})
        await world.call(0, "kv.put", 0, KEYS[0], None, None, {})
        assert (await world.call(0, "kv.get", 0, KEYS[0], {}))[0] == ()


async def test_slightly_smaller_values_cannot_use_up_the_reserve(monkeypatch):
    async with running() as world:
        await fill(world)
        monkeypatch.setattr(Reserve, "missing", True)
        with pytest.raises(DiskFull):
            await world.call(0, "kv.put", 0, KEYS[0], bytes((1 << 19) - 100), None, {})


async def test_a_key_can_be_deleted_after_a_put_that_full_replicas_have_refused(monkeypatch):
    async with running() as world:
        keys = client_of(world)
        await keys.put(b"k", bytes(5000), w=3)
        full = [world.stores[node]._state.reserve for node in world.replicas(b"k")[1:]]
        monkeypatch.setattr(Reserve, "missing", property(lambda reserve: reserve in full))
        with pytest.raises(DiskFull):
            await keys.put(b"k", bytes(6000))
        await keys.delete(b"k")
        assert (await keys.get(b"k")).values == ()


@pytest.mark.full
async def test_plain_puts_to_a_busy_key_succeed_although_its_first_replica_is_full(monkeypatch):
    async with running() as world:
        keys = client_of(world)
        full = world.stores[world.replicas(b"k")[0]]._state.reserve
        monkeypatch.setattr(Reserve, "missing", property(lambda reserve: reserve is full))
        async with trio.open_nursery() as writers:
            for n in range(12):
                writers.start_soon(keys.put, b"k", bytes([n]) * 300_000)
        assert 1 <= len((await keys.get(b"k")).values) <= 3
