"""Conditional writes in strict keyspaces."""

import contextlib

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.check.clients import evict_client, list_clients
from dfs.client.keys.definitions import KeyspaceAdmin
from dfs.client.keys.store import open_store
from dfs.client.keys.strict import KeyRecord
from dfs.client.opening import list_volumes, registry
from dfs.client.snapshots import clone_volume
from dfs.cluster.keyspaces import CREATING
from dfs.errors import (
    ConditionFailed,
    Corrupt,
    DfsError,
    InUse,
    InvalidArgument,
    NoQuorum,
    VolumeDeleted,
)
from dfs.geo.linking import become_site
from tests.unit.client.keys.world import running

full = pytest.mark.full


@pytest.mark.parametrize("size", [1, pytest.param(5000, marks=full)])
async def test_a_write_happens_only_if_its_condition_holds(size):
    async with running("strict") as (_, keys):
        key, one, two = b"strict/k", b"1" * size, b"2" * size
        absent = await keys.get(key)
        with pytest.raises(ConditionFailed, match="has no value"):
            await keys.put(key, one, if_version="*")
        first = await keys.put(key, one, if_absent=True)
        second = await keys.put(key, two, if_version=first.version)
        for call in (
            keys.put(key, one, if_absent=True),
            keys.put(key, one, context=absent.context),
            keys.put(key, one, context=first.context),
            keys.delete(key, if_version=first.version),
        ):
            with pytest.raises(ConditionFailed, match=second.version):
                await call
        with pytest.raises(InvalidArgument, match="omit the level"):
            await keys.get(key, level="one")
        entry = await keys.get(key)
        assert (entry.values, entry.version) == ((two,), second.version)
        await keys.delete(key, context=entry.context)
        assert (await keys.get(key)).values == ()
        assert (await keys.keyspaces())[0][1:] == (0, 0)


@full
async def test_clients_that_compare_and_set_get_distinct_numbers():
    async with running("strict") as (world, keys):
        numbers = []

        async def count(name):
            async with open_store(world.connect(name)) as own:
                while len(numbers) < 20:
                    entry = await own.get(b"strict/n")
                    number = int(entry.value or 0) + 1
                    with contextlib.suppress(ConditionFailed):
                        await own.put(b"strict/n", b"%d" % number, context=entry.context)
                        numbers.append(number)

        async with trio.open_nursery() as nursery:
            for name in "abc":
                nursery.start_soon(count, name)
        assert sorted(numbers) == [*range(1, int((await keys.get(b"strict/n")).value) + 1)]


@full
async def test_an_expired_key_is_absent_for_conditions_and_stays_so_for_a_slow_clock():
    async with running("strict") as (world, keys), open_store(world.connect("slow")) as slow:
        old = await keys.put(b"strict/lock", b"a", ttl=5)
        slow.now = lambda: 1
        assert (await slow.get(b"strict/lock")).values == (b"a",)
        await trio.sleep(6)
        with pytest.raises(ConditionFailed, match="has no value"):
            await keys.put(b"strict/lock", b"renewed", if_version=old.version)
        assert (await slow.get(b"strict/lock")).values == ()
        await keys.put(b"strict/lock", b"b", if_absent=True)


@full
async def test_pages_have_each_key_once():
    async with running("strict", "lww") as (_, keys):
        names = {b"%s%d" % (start, n) for start in (b"strict/", b"lww/", b"") for n in range(7)}
        for name in names:
            await keys.put(name, name)
        found, cursor = [], b""
        while (page := await keys.page(b"", cursor, 3)) and (cursor := page.cursor):
            assert len(page.entries) <= 3
            found += page.entries
        assert sorted(entry.value for entry in found + page.entries) == sorted(names)
        assert [entry.key async for entry in keys.scan(b"strict/3")] == [b"strict/3"]


@full
async def test_replaced_values_leave_the_quota_although_another_client_has_died():
    async with running("strict", quota=30_000) as (world, keys):
        async with open_store(world.connect("dead")) as dead:
            await dead.get(b"strict/k")
            world.network.isolate("dead")
            for size in (10, 5000) * 40:
                await keys.put(b"strict/k", bytes(size))
            world.network.heal()
        assert (await keys.keyspaces())[0][1:] == (5000, 1)


@full
async def test_a_reader_whose_file_is_replaced_returns_a_whole_value():
    async with running("strict") as (world, keys), open_store(world.connect("writer")) as writer:
        await keys.put(b"strict/k", b"1" * 9000)
        fs = keys._strict()._pool.peek((await keys.keyspace_of(b"strict/")).id).fs
        read = fs.read

        async def late(*args):
            fs.read = read
            await writer.put(b"strict/k", b"2" * 8000)
            await fs.session.refresh()
            return await read(*args)

        fs.read = late
        assert (await keys.get(b"strict/k")).values == (b"2" * 8000,)
        await writer.drop_keyspace(b"strict/")
        assert (await keys.get(b"strict/k")).values == ()


@full
async def test_a_keyspace_takes_over_only_a_volume_with_its_own_keys():
    async with running("strict") as (world, keys), registry(world.connect("operator")) as volumes:
        version = (await keys.put(b"strict/k", b"v")).version
        (info,) = await volumes.list()
        await clone_volume(volumes, info.name, "clone")
        await volumes.create("files")
        async with world.filesystem(world.connect("mount"), "clone") as fs:
            await fs.mkdir(ROOT_INO, b"stray", 0o755)
        async with world.filesystem(world.connect("mount"), "files") as fs:
            await fs.mkdir(ROOT_INO, b"photos", 0o755)
        for name in (info.name, "clone", "files"):
            with pytest.raises(InvalidArgument, match=f"volume {name}"):
                await keys.create_keyspace(b"other/", "strict", volume=name)
        await keys.drop_keyspace(b"strict/")
        await keys.create_keyspace(b"strict/", "strict", volume="clone", quota=9000)
        await keys.put(b"strict/k", b"w", if_version=version)
        assert (await keys.keyspaces())[0].keyspace.quota == 9000


@full
async def test_a_drop_deletes_only_a_volume_that_the_keyspace_owns(monkeypatch):
    async with running("strict") as (world, keys), registry(world.connect("operator")) as volumes:
        await keys.put(b"strict/k", b"v")
        (info,) = await volumes.list()
        await clone_volume(volumes, info.name, "copy")
        world.machines[2].crash()
        with pytest.raises(NoQuorum):
            await keys.drop_keyspace(b"strict/")
        await world.machines[2].start()
        await volumes.rename("copy", info.name, {})
        await keys.drop_keyspace(b"strict/")

        reserve = KeyspaceAdmin._reserve

        async def then_lose_the_nodes(*args):
            await reserve(*args)
            world.network.isolate("client")

        with monkeypatch.context() as patch:
            patch.setattr(KeyspaceAdmin, "_reserve", then_lose_the_nodes)
            with pytest.raises(DfsError):
                await keys.create_keyspace(b"strict/", "strict", volume=info.name)
        world.network.heal()
        assert (await keys.drop_keyspace(b"strict/")).state == CREATING
        await keys.create_keyspace(b"strict/", "strict", volume=info.name)
        assert (await keys.get(b"strict/k")).values == (b"v",)
        await keys.drop_keyspace(b"strict/")
        assert await volumes.list() == []


@full
async def test_a_list_without_keyspaces_does_not_set_the_time(monkeypatch):
    async with running("strict") as (world, keys):
        await keys.put(b"strict/lock", b"held", ttl=600)
        for node in world.nodes("metadata"):  # as on a node that has yet to compare its clock
            monkeypatch.setattr(node.kv.keyspaces.time, "now", lambda: keys.now() + 10**10)
        await keys.find_keyspaces(b"plain/")
        with pytest.raises(ConditionFailed):
            await keys.put(b"strict/lock", b"taken", if_absent=True)


@full
async def test_a_slow_scan_makes_progress_within_each_timeout():
    async with running("strict") as (_, keys):
        for number in range(40):
            await keys.put(b"strict/%d" % number, b"v", ttl=1 if number < 5 else None)
        await trio.sleep(1)
        volume = keys._strict()._pool.peek((await keys.keyspace_of(b"strict/")).id)
        read = volume._value

        async def slowly(ino):
            await trio.sleep(0.5)
            return await read(ino)

        volume._value = slowly
        assert len([entry async for entry in keys.scan(b"strict/")]) == 35


@full
async def test_the_volume_cannot_become_a_site_and_its_loss_is_named():
    async with running("strict") as (world, keys), registry(world.connect("operator")) as volumes:
        (info,) = await volumes.list()
        with pytest.raises(InvalidArgument, match="strict keyspace"):
            await become_site(volumes, info, "here")
        with pytest.raises(InUse, match="dfs kv drop strict/"):
            await volumes.delete(info.name)
        await volumes.delete(info.name, force=True)
        with pytest.raises(VolumeDeleted, match="dfs kv drop strict/"):
            await keys.get(b"strict/k")
        await keys.drop_keyspace(b"strict/")


def test_the_stored_form_of_a_key():
    stored = b"DFSKEY\x01\x94\xc4\x01k\xa2ab\x07\xc4\x01#"
    assert KeyRecord(b"k", "ab", 7, b"#").encode() == stored
    assert KeyRecord.decode(stored) == (b"k", "ab", 7, b"#")
    for damaged in (stored[:-1], stored.replace(b"Y\x01", b"Y\x02"), stored[7:]):
        with pytest.raises(Corrupt):
            KeyRecord.decode(damaged)


async def test_an_evicted_client_does_not_open_the_volume_again():
    async with running("strict") as (world, keys):
        await keys.put(b"strict/k", b"1")
        operator = world.connect("operator")
        (info,) = await list_volumes(operator)
        (client,) = await list_clients(operator, info, timeout=20)
        await evict_client(operator, info, bytes.fromhex(client.id.rpartition("/")[2]), timeout=60)
        await trio.sleep(2)
        with pytest.raises(DfsError, match="has evicted this client"):
            await keys.put(b"strict/k", b"2")
