"""The rules of each type, expiry and quotas. The scenario `keyspaces` adds faults.

`running("set")` gives a cluster with the keyspace `set/` of that type. "lww" is last writer wins.
On the simulated network, the metadata nodes are m1, m2 and so on.
"""

import contextlib
import math

import pytest
import trio

from dfs.base.disk_limits import DiskLimits
from dfs.base.ids import CLUSTER_SPACE, ROOT_INO
from dfs.client.keys.store import open_store
from dfs.client.kv import BLIND, KV, partition_of_key
from dfs.cluster.keyspaces import MAX_MEMBERS, MAX_SUFFIX, TYPES
from dfs.cluster.map import METADATA
from dfs.errors import DiskFull, InvalidArgument, NoQuorum, QuotaExceeded
from dfs.metadata.kv import routing, versions
from dfs.metadata.kv.keyspaces.keeper import KeyspaceKeeper
from dfs.metadata.sync.tombstones import GRACE
from dfs.wire.methods import kv_rpc
from tests.unit.client.keys.world import running, stored

full = pytest.mark.full
LEADERLESS = TYPES[:-1]  # all but "strict"


def size_of(rows):
    return sum(len(row) + len(data) for row, data in rows.items())


def live(world):
    """The rows with values on each running node."""
    return [
        {row: data for row, data in rows.items() if not versions.is_encoded_tombstone(data)}
        for rows in stored(world)
    ]


async def write(keys, key, **options):
    """Give a key the value 1 in the way of its type."""
    if key.startswith(b"counter/"):
        return await keys.increment(key, **options)
    if key.startswith(b"set/"):
        return await keys.add(key, b"1", **options)
    return await keys.put(key, b"1", **options)


async def test_both_sides_of_a_partition_write_and_then_converge():
    async with (
        running(*LEADERLESS, level="one") as (world, left),
        open_store(world.connect("right")) as right,
    ):
        await left.add(b"set/k", b"both", b"removed", level="all")
        await left.put(b"lww/deleted", b"old", level="all")
        world.network.partition([["m1", "client"], ["m2", "m3", "right"]])
        for keys, value in ((left, b"left"), (right, b"right")):
            await keys.put(b"siblings/k", value)
            await keys.put(b"lww/k", value)
            await keys.increment(b"counter/k", len(value))
            await keys.add(b"set/k", value)
        await left.add(b"set/k", b"both")
        await right.remove(b"set/k", b"both", b"removed")
        await left.put(b"lww/deleted", b"earlier than the delete")
        await right.delete(b"lww/deleted")
        world.network.heal()
        assert {e.key: e.values async for e in left.scan(level="all")} == {
            b"siblings/k": (b"right", b"left"),
            b"lww/k": (b"right",),
            b"counter/k": (b"9",),
            b"set/k": (b"both", b"left", b"right"),
        }


@full
async def test_a_condition_or_another_types_operation_is_refused():
    async with running(*LEADERLESS) as (_, keys):
        for call in (
            keys.put(b"lww/k", b"v", if_absent=True),
            keys.put(b"plain", b"v", if_version="*"),
            keys.delete(b"siblings/k", if_version="0"),
            keys.put(b"plain", b"v", ttl=1),
            keys.put(b"lww/k", b"v", ttl=0),
            keys.put(b"lww/k", b"v", ttl=math.nan),
            keys.put(b"lww/" + bytes(MAX_SUFFIX + 1), b"v"),
            keys.put(b"set/k", b"v"),
            keys.add(b"counter/k", b"v"),
            keys.add(b"set/k"),
            keys.increment(b"plain"),
            keys.increment(b"counter/k", 1 << 63),
            keys.page(b"", b"no cursor"),
        ):
            with pytest.raises(InvalidArgument) as refused:
                await call
            assert not refused.value.outcome_unknown
        assert [entry async for entry in keys.scan()] == []


@full
async def test_an_increment_whose_reply_is_lost_counts_once_and_says_so():
    async with running("counter") as (world, keys):
        assert await keys.increment(b"counter/k", -2) == -2
        attempt = keys._attempt

        async def unanswered(node, method, *rest):
            if method is kv_rpc.PUT:
                world.network.block(f"m{node}", "client")
            return await attempt(node, method, *rest)

        keys._attempt = unanswered
        with pytest.raises(Exception, match=r"kv\.put") as failed:
            await keys.increment(b"counter/k", 10)
        assert failed.value.outcome_unknown
        assert (await keys.get(b"counter/k")).values == (b"8",)


@full
async def test_an_increment_with_a_request_id_is_resent_until_a_reply_arrives():
    async with running("counter", machines=4) as (world, keys):
        attempt = keys._attempt
        asked = []

        async def first_is_cut_off(node, method, *rest):
            if method is kv_rpc.PUT:
                asked.append(node)
                if len(asked) == 1:
                    for other in ("client", "m1", "m2", "m3", "m4"):
                        world.network.block(f"m{node}", other)
            return await attempt(node, method, *rest)

        keys._attempt = first_is_cut_off
        assert await keys.increment(b"counter/k", 10, request_id="order") == 10
        world.network.heal()
        await trio.sleep(5)
        assert len(set(asked)) == 2
        assert (await keys.get(b"counter/k", level="all")).values == (b"10",)


@full
async def test_the_tombstone_of_a_reset_counter_is_not_purged_while_any_node_is_away():
    async with running("counter", machines=4, level="all") as (world, keys):
        await keys.increment(b"counter/k")
        await keys.delete(b"counter/k")
        partition = partition_of_key(b"counter/k")
        replicas = world.map.replicas(METADATA, partition)
        sync = world.machines[replicas[0] - 1].services[METADATA].sync
        for alive, prepared in ((replicas, 0), (range(1, 5), 1)):
            sync.alive = alive.__contains__  # This cluster has no gossip.
            steps = sync.tombstones.prepare(partition, sync.now() + 2 * GRACE)
            assert await sync.run(steps) == prepared


@full
async def test_equal_concurrent_values_are_siblings_in_gets_and_scans():
    async with running("siblings") as (_, keys):
        for key in (b"plain", b"siblings/k"):
            read = await keys.put(key, b"5")
            *_, second = [await keys.put(key, b"4", context=read.context) for _ in range(2)]
            (scanned,) = [entry async for entry in keys.scan(key)]
            for entry in (scanned, await keys.get(key)):
                assert (entry.values, entry.expires) == ((b"4", b"4"), (None, None))
            await keys.put(key, b"3", context=second.context)
            assert (await keys.get(key)).values == (b"3", b"4")


@full
async def test_tombstones_count_towards_a_quota_only_beyond_their_own_limit(monkeypatch):
    monkeypatch.setattr(routing, "FREE_TOMBSTONES", 5000)
    async with running("siblings", quota=1000) as (world, keys):

        async def churn():
            for n in range(200):
                await keys.put(b"siblings/%d" % n, bytes(300), level="all")
                await keys.delete(b"siblings/%d" % n, level="all")

        with pytest.raises(QuotaExceeded, match="of their tombstones count; wait"):
            await churn()
        await trio.sleep(5)
        assert [(status.used, status.entries) for status in await keys.keyspaces()] == [(0, 0)]
        assert 5000 < size_of(stored(world)[0]) <= 6000


@full
async def test_a_removal_with_the_context_of_a_dropped_keyspace_is_refused_at_once():
    async with running("set") as (_, keys):
        await keys.add(b"set/k", b"a")
        old = await keys.get(b"set/k")
        await keys.drop_keyspace(b"set/")
        await keys.create_keyspace(b"set/", "set")
        with pytest.raises(InvalidArgument, match="get the key again") as refused:
            await keys.remove(b"set/k", b"a", context=old.context)
        assert not refused.value.outcome_unknown


@full
async def test_a_full_set_refuses_only_new_members():
    async with running("set") as (_, keys):
        members = [b"%04d" % n for n in range(MAX_MEMBERS)]
        for at in range(0, MAX_MEMBERS, 100):
            await keys.add(b"set/k", *members[at : at + 100])
        with pytest.raises(InvalidArgument, match="the limit is 1000"):
            await keys.add(b"set/k", b"new")
        await keys.add(b"set/k", members[1])
        await keys.remove(b"set/k", members[0])
        assert (await keys.get(b"set/k")).values == tuple(members[1:])


@full
@pytest.mark.parametrize("machines", [3, 5])
async def test_values_expire_by_keyspace_and_by_write(machines):
    async with running(*TYPES, ttl=20, machines=machines) as (_, keys):
        for kind in TYPES:
            for name, ttl in (("default", None), ("long", 40), ("never", math.inf)):
                await write(keys, f"{kind}/{name}".encode(), ttl=ttl)
        (expires,) = (await keys.get(b"strict/long")).expires
        assert expires == pytest.approx(keys.now() / 1e6 + 40, abs=1)
        for names in (("default", "long", "never"), ("long", "never"), ("never",)):
            found = sorted([entry.key.decode() async for entry in keys.scan()])
            assert found == sorted(f"{kind}/{name}" for kind in TYPES for name in names)
            await trio.sleep(21)


@full
async def test_expired_values_give_their_space_back_without_a_read():
    async with running("lww", "strict", ttl=10) as (world, keys):
        for key in (b"lww/k", b"strict/k"):
            await keys.put(key, bytes(50_000))
        await trio.sleep(5)
        assert [status.used // 10_000 for status in await keys.keyspaces()] == [5, 5]
        await trio.sleep(45)
        assert await keys.remove_expired(await keys.keyspace_of(b"strict/k")) == 1
        assert [status.used // 200 for status in await keys.keyspaces()] == [0, 0]
        rows = [data for node in stored(world) for data in node.values()]
        assert [versions.is_tombstone(versions.decode(data)) for data in rows] == [True] * 3


@full
@pytest.mark.parametrize("kind", ["siblings", "lww", "strict"])
async def test_a_keyspace_at_its_quota_refuses_growth_but_not_deletes_or_volumes(kind):
    async with running(kind, quota=100_000) as (world, keys):
        names = [f"{kind}/{n}".encode() for n in range(10)]
        for name in names[:9]:
            await keys.put(name, bytes(10_900))
        with pytest.raises(QuotaExceeded, match=f"keyspace {kind}/") as refused:
            await keys.put(names[9], bytes(10_900))
        assert not refused.value.outcome_unknown
        await world.create_volume("v")
        async with world.filesystem(world.connect("mount"), "v") as fs:
            await fs.mkdir(ROOT_INO, b"writable", 0o755)
        await keys.change_keyspace(f"{kind}/".encode(), quota=95_000)
        before = live(world)
        await keys.delete(names[9])
        assert live(world) == before
        await keys.put(names[2], bytes(10_899 if kind != "strict" else 1))
        await keys.delete(names[0])
        await keys.put(names[1], b"smaller")
        await trio.sleep(3)
        await keys.put(names[9], bytes(10_900))


@full
async def test_a_node_with_few_partitions_does_not_overestimate_a_large_value():
    async with running("lww", machines=9, quota=1 << 20) as (_, keys):
        await keys.put(b"lww/k", bytes(400_000))
        await keys.put(b"lww/k", bytes(400_010))


@full
async def test_a_write_during_an_exchange_of_sums_is_not_counted_twice(monkeypatch):
    async with running("lww") as (world, keys):
        exchange = KeyspaceKeeper._exchange
        writes = [b"lww/k"]

        async def write_after_the_own_count(keeper):
            if writes:
                keeper.recounted()
                await keys.put(writes.pop(), bytes(100_000), level="all")
                with monkeypatch.context() as patch:
                    patch.setattr(keeper, "recounted", lambda: None)
                    await exchange(keeper)
                sizes.append(keeper.usage(keyspace.id).size)

        sizes = []
        keyspace = await keys.keyspace_of(b"lww/k")
        monkeypatch.setattr(KeyspaceKeeper, "_exchange", write_after_the_own_count)
        await trio.sleep(5)
        assert sizes == [size_of(stored(world)[0])]


@full
async def test_a_restart_keeps_the_usage():
    async with running("lww") as (world, keys):
        for n in range(20):
            await keys.put(b"lww/%d" % n, bytes(n * 100), level="all")
        await trio.sleep(5)
        rows, *_ = stored(world)
        (status,) = await keys.keyspaces()
        assert (status.used, status.entries) == (size_of(rows), 20)
        for machine in world.machines:
            machine.crash()
            await machine.start()
        await trio.sleep(10)
        assert await keys.keyspaces() == [status]


async def test_keys_outlast_a_passing_shortage_on_all_nodes_but_cannot_fill_the_disks():
    async with running("lww") as (world, keys):

        async def accepted(free_kib):
            """Count the values of 10 KiB, out of 20, that disks of 8,000 KiB accept."""
            for node in world.nodes("metadata"):
                node._disk_watch.limits = DiskLimits(floor=0)
                node._disk_watch._usage = lambda: (8000 << 10, free_kib << 10)
                node._disk_watch.level()
            count = 0
            for number in range(20):
                await trio.sleep(0.5)
                with contextlib.suppress(DiskFull):
                    await keys.put(b"lww/%d" % number, bytes(10 << 10), level="all")
                    count += 1
            return count

        for free_kib in (1000, 399):  # `near`, and just `full`
            assert await accepted(4000) >= 15  # Coordinators must first ask their peers again.
            assert 9 <= await accepted(free_kib) <= 11  # The allowance is 100 KiB.
            assert await accepted(free_kib) == 0


@full
async def test_a_nearly_full_disk_is_kept_for_volumes_and_the_clusters_own_keys(monkeypatch):
    async with running("lww") as (world, keys):
        await keys.put(b"plain", b"v", level="all")
        for machine in world.machines:
            watch = machine.services["metadata"]._disk_watch
            watch._usage = lambda: (100 << 30, 14 << 30)  # (total, free)
            assert watch.level().label == "near"
            watch.charge_keys([1 << 50])  # the whole allowance
        monkeypatch.setattr(routing, "LAST_TOMBSTONES", 100)  # room for one
        for key in (b"new", b"lww/new"):
            with pytest.raises(DiskFull, match="kept for volumes"):
                await keys.put(key, b"v")
            await keys.delete(key, level="all")
        with pytest.raises(DiskFull, match="no value to delete"):
            await keys.delete(b"lww/other")
        await keys.delete(b"lww/new")
        assert [len(node.store.scan(b"r")) for node in world.nodes("metadata")] == [2, 2, 2]
        await keys.delete(b"plain")
        await KV(world.connect("operator"), space=CLUSTER_SPACE).put(b"own", b"v")
        await world.create_volume("v")


@full
async def test_a_coordinator_with_room_does_not_fill_a_majority_of_the_replicas():
    async with running("lww") as (world, keys):
        watches = [node._disk_watch for node in world.nodes("metadata")]

        async def accepted(*free):
            """Count the puts out of ten that succeed while the disks have `free` GiB of 100."""
            for watch, gib in zip(watches, free, strict=True):
                watch._usage = lambda gib=gib: (100 << 30, gib << 30)
                watch.level()
                watch.charge_keys([1 << 50])  # the whole allowance
            count = 0
            for number in range(10):
                await trio.sleep(1)
                with contextlib.suppress(DiskFull):
                    await keys.put(b"lww/%d" % number, b"v")
                    count += 1
            return count

        assert await accepted(14, 50, 50) == 10
        assert await accepted(14, 14, 50) <= 1
        assert await accepted(14, 50, 50) >= 7
        world.machines[2].crash()
        began = trio.current_time()
        assert await accepted(14, 14, 50) == 0
        assert trio.current_time() - began < 15


@full
async def test_a_failed_write_says_whether_it_may_take_effect():
    async with running("lww", "strict") as (world, keys):
        await keys.put(b"strict/k", b"v")
        world.network.partition([["m1", "client"], ["m2"], ["m3"]])
        with pytest.raises(NoQuorum) as unread:
            await keys.put(b"lww/k", b"v")
        with pytest.raises(NoQuorum) as unconfirmed:
            await keys.put(b"lww/k", b"v", context=BLIND)
        with pytest.raises(NoQuorum):
            await keys.get(b"strict/k")
        assert (unread.value.outcome_unknown, unconfirmed.value.outcome_unknown) == (False, True)
