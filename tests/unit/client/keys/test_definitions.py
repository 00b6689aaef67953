"""Creating, changing and dropping keyspaces."""

from random import Random

import pytest
import trio

from dfs.client.keys.definitions import NODE_TIMEOUT, KeyspaceAdmin
from dfs.client.keys.store import open_store
from dfs.client.kv import KV
from dfs.client.registry import list_volumes
from dfs.cluster.keyspaces import ACTIVE, DROPPING
from dfs.cluster.map import METADATA
from dfs.errors import AlreadyExists, Busy, InvalidArgument, NoQuorum, NotFound, WrongKeyspace
from dfs.metadata.kv.keyspaces.keeper import FILE
from dfs.testing.simulator.disk import SimDisk
from dfs.wire.methods import kv_rpc
from tests.unit.client.keys.world import running, stored

pytestmark = pytest.mark.full


async def test_a_prefix_must_be_empty_and_must_not_overlap():
    async with running("set") as (_, keys):
        await keys.put(b"plain/k", b"v")
        for prefix in (b"set/", b"se", b"set/inner/", b"plain/"):
            with pytest.raises(AlreadyExists):
                await keys.create_keyspace(prefix, "lww")
        for arguments in ({"prefix": b""}, {"type": "map"}, {"ttl": -1}, {"quota": 1.5}):
            with pytest.raises(InvalidArgument):
                await keys.create_keyspace(**{"prefix": b"new/"} | arguments)
        assert [k.prefix for k in await keys.find_keyspaces()] == [b"set/"]
        assert (await keys.get(b"plain/k")).values == (b"v",)


async def test_a_plain_write_during_the_creation_ends_it_and_leaves_no_volume(monkeypatch):
    async with running() as (world, keys):
        reserve = KeyspaceAdmin._reserve

        async def late(*args):
            await keys.put(b"new/k", b"v")
            await reserve(*args)

        monkeypatch.setattr(KeyspaceAdmin, "_reserve", late)
        with pytest.raises(AlreadyExists, match="must begin empty"):
            await keys.create_keyspace(b"new/", "strict")
        assert (await keys.get(b"new/k")).values == (b"v",)
        assert (await keys.keyspaces(), await list_volumes(world.connect("other"))) == ([], [])


async def test_one_of_two_concurrent_creations_wins():
    async with running() as (world, keys):
        created = []

        async def create(kind):
            async with open_store(world.connect(kind)) as own:
                try:
                    created.append(await own.create_keyspace(b"new/", kind))
                except AlreadyExists:
                    created.append(None)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(create, "set")
            nursery.start_soon(create, "counter")
        assert created.count(None) == 1
        assert await keys.find_keyspaces() == [*filter(None, created)]


async def test_with_a_node_down_settings_change_but_a_prefix_is_neither_taken_nor_freed():
    async with running("lww", "set") as (world, keys):
        await keys.add(b"set/k", b"member")
        world.machines[2].crash()
        with pytest.raises(NoQuorum, match=r"not created.*n3"):
            await keys.create_keyspace(b"new/")
        await keys.change_keyspace(b"lww/", ttl=60, level="one")
        with pytest.raises(NoQuorum, match="closed but not yet free"):
            await keys.drop_keyspace(b"set/")
        with pytest.raises(Busy, match="being dropped"):
            await keys.put(b"set/k", b"plain")
        await world.machines[2].start()
        await trio.sleep(10)
        catalog = world.machines[2].services["metadata"].kv.keyspaces.catalog()
        found = [(k.state, k.ttl, k.level) for k in catalog.overlapping(b"")]
        assert found == [(ACTIVE, 60, "one"), (DROPPING, 0, "")]
        assert stored(world) == [{}, {}, {}]
        await keys.drop_keyspace(b"set/")
        await keys.put(b"set/k", b"plain")
        with pytest.raises(NotFound):
            await keys.drop_keyspace(b"set/")


async def test_a_creation_waits_for_a_slow_node_as_long_as_the_caller_allows(monkeypatch):
    async with running() as (world, keys):
        keeper = world.machines[2].services["metadata"].kv.keyspaces
        adopt = keeper._adopt

        async def adopt_slowly(*catalogs):
            await trio.sleep(NODE_TIMEOUT + 1)
            await adopt(*catalogs)

        monkeypatch.setattr(keeper, "_adopt", adopt_slowly)
        assert (await keys.create_keyspace(b"new/")).state == ACTIVE


@pytest.mark.parametrize(("first", "second"), [("lww", "strict"), ("strict", "siblings")])
async def test_a_client_follows_a_prefix_that_gets_another_keyspace(first, second):
    async with running() as (world, keys), open_store(world.connect("operator")) as operator:
        await operator.create_keyspace(b"p/", first)
        await keys.put(b"p/k", b"old")
        await operator.drop_keyspace(b"p/")
        await operator.create_keyspace(b"p/", second)
        await trio.sleep(1)
        entry = await keys.get(b"p/k")
        assert (entry.values, entry.type) == ((), second)
        await operator.drop_keyspace(b"p/")
        await trio.sleep(1)
        await keys.put(b"p/k", b"plain")
        assert (await KV(world.connect("plain")).get(b"p/k")).values == (b"plain",)


async def test_a_client_without_keyspaces_is_refused_only_inside_them():
    async with running("counter") as (world, keys):
        await keys.increment(b"counter/k")
        old = KV(world.connect("old"))
        await old.put(b"plain", b"v")
        for call in (old.get(b"counter/k"), old.put(b"counter/k", b"", context=b"")):
            with pytest.raises(WrongKeyspace, match="upgrade this client"):
                await call
        with pytest.raises(WrongKeyspace):
            await anext(old.scan(b"counter/"))
        assert [entry.key async for entry in old.scan()] == [b"plain"]


async def test_a_damaged_catalog_is_fetched_again_before_keys_are_served():
    async with running("counter") as (world, keys):
        await keys.increment(b"counter/k", 4, level="all")
        for machine in world.machines:
            machine.crash()
        world.machines[0].disks["metadata"].flip(FILE, 50)
        await world.machines[0].start()
        with pytest.raises(Busy, match="has yet to fetch"):
            await keys._attempt(
                1, kv_rpc.PUT, kv_rpc.KvPutRequest(0, b"counter/k", b"", b"", {"level": "one"}), 5
            )
        await world.machines[1].start()
        await trio.sleep(1)
        world.machines[1].crash()
        assert (await keys.get(b"counter/k", level="one")).values == (b"4",)


async def test_a_node_with_an_empty_disk_learns_the_keyspaces():
    async with running("lww") as (world, _):
        machine = world.machines[0]
        machine.crash()
        machine.disks[METADATA] = SimDisk(Random(5))
        await machine.start()
        await trio.sleep(15)
        assert machine.services[METADATA].kv.keyspaces.catalog().find(b"lww/k")
