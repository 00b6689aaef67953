"""Ordered keyspaces: where their keys are, and what a range reads.

In the keyspace `q/`, the keys that agree up to the next separator form a group, such as `q/g/`.
A group lies in one partition, in key order.
"""

import io
from collections import Counter

import pytest
import trio

from dfs.base.ids import USER_SPACE
from dfs.client.kv import partition_of_key
from dfs.cluster.keyspaces import ACTIVE, LEVELS, Keyspace, KeyspaceCatalog
from dfs.cluster.map import METADATA
from dfs.errors import ConfigError, InvalidArgument, NoQuorum, QuotaExceeded, WrongKeyspace
from dfs.metadata.kv import versions
from dfs.metadata.kv.format_switch import RECEIPTS
from dfs.metadata.kv.keyspaces import ranges
from dfs.metadata.kv.replica import MERGE
from dfs.metadata.kv.routing import row_in
from dfs.metadata.store.engine import Store
from dfs.wire.methods.kv_rpc import KvDefineRequest, KvScanRequest
from tests.unit.client.keys.world import running, stored

# A stored value begins with the time at which it expires.
NEVER = b"\xff" * 8
LONG_AGO = (1).to_bytes(8)
LIVE = versions.put(versions.EMPTY, context=(), actor=b"an actor", hlc=1, value=NEVER + b"v")
LIVE_CONTEXT = LIVE[0]
DEAD = versions.put(LIVE, context=LIVE_CONTEXT, actor=b"an actor", hlc=2, value=None)
EXPIRED = versions.put(versions.EMPTY, context=(), actor=b"an actor", hlc=1, value=LONG_AGO + b"v")
QUEUE = Keyspace(b"ordered!", ACTIVE, b"q/", "siblings", separator=b"/")


async def define(world, keyspace=QUEUE):
    """Cheaper than `create_keyspace`, which scans all partitions twice."""
    await trio.sleep(3)
    for node in world.nodes(METADATA):
        await node.kv.keyspaces.on_define(
            None, KvDefineRequest(KeyspaceCatalog([keyspace]).encode(), reserved=b""), b""
        )
    await trio.sleep(3)


async def plant(nodes, numbers, register):
    """Store the register directly on these nodes, under the keys of `q/g/` with these numbers."""
    data = versions.encode(register)
    for node in nodes:
        await node.kv.submit([(MERGE, row_in(QUEUE, b"q/g/%05d" % n), data) for n in numbers])


def numbers(entries):
    return [int(entry.key[len(b"q/g/") :]) for entry in entries]


@pytest.fixture
def reads(monkeypatch):
    """Counts the calls of `Store.between`, and the rows that they return."""
    counts, real = Counter(), Store.between

    def between(*args, **options):
        rows = real(*args, **options)
        counts.update(calls=1, rows=len(rows))
        return rows

    monkeypatch.setattr(Store, "between", between)
    return counts


async def test_a_range_takes_one_request_and_reads_few_rows_of_as_many_replicas_as_its_level(reads):
    async with running() as (world, keys):
        await define(world)
        await plant(world.nodes(METADATA), range(300), LIVE)
        for level, replicas in (("one", 1), ("quorum", 2), ("all", 3)):
            for reverse, wanted in ((False, range(100, 110)), (True, range(199, 189, -1))):
                reads.clear()
                bounds = {"start": b"q/g/00100", "end": b"q/g/00200", "reverse": reverse}
                found = [entry async for entry in keys.scan(**bounds, limit=10, level=level)]
                assert numbers(found) == [*wanted]
                assert reads == {"calls": replicas, "rows": 11 * replicas}
        entries, cursor = await keys.page(b"q/g/0001", limit=10)
        assert (numbers(entries), cursor) == ([*range(10, 20)], b"")


async def test_a_queue_has_full_pages_behind_dead_keys_and_each_request_is_bounded(
    reads, monkeypatch
):
    monkeypatch.setattr(ranges, "PAGE_ROWS", 100)
    async with running() as (world, keys):
        await define(world)
        nodes = world.nodes(METADATA)
        await plant(nodes, [*range(400), *range(450, 700)], DEAD)
        await plant(nodes, [*range(400, 420), *range(430, 450)], EXPIRED)
        await plant(nodes, range(420, 430), LIVE)
        assert numbers((await keys.page(b"q/g/", limit=3)).entries) == [420, 421, 422]
        assert numbers((await keys.page(b"q/g/", limit=2, reverse=True)).entries) == [429, 428]
        reads.clear()
        options = {"keyspace": QUEUE.id, "level": "one"}
        args = tuple(
            KvScanRequest(USER_SPACE, prefix=b"q/g/", cursor=b"", limit=1, options=options)
        )
        address = keys.cluster.get_map().nodes[0].metadata_addr
        page, _ = await keys.cluster.rpc.call(address, "kv.scan", args, timeout=5)
        assert page == ((), b">q/g/00099")  # no entries, and a cursor after 100 rows
        assert reads["rows"] < 200


@pytest.mark.parametrize("reverse", [False, True])
async def test_replicas_that_differ_neither_hide_keys_nor_revive_them(reverse):
    async with running() as (world, keys):
        await define(world)
        first, second, third = world.nodes(METADATA)
        await plant([first], range(0, 40, 2), LIVE)
        await plant([second], [1, 21, 39], LIVE)
        await plant([third], range(0, 40, 4), DEAD)
        found, cursor = [], None
        while cursor != b"":
            page = await keys.page(b"q/g/", cursor or b"", limit=3, reverse=reverse, level="all")
            found += numbers(page.entries)
            cursor = page.cursor
        assert found == sorted([*range(2, 40, 4), 1, 21, 39], reverse=reverse)


async def test_a_range_needs_only_the_replicas_of_its_group_and_passes_a_silent_one():
    async with running(machines=5) as (world, keys):
        await define(world)
        await keys.put(b"q/g/1", b"v", level="all")
        replicas = keys.cluster.get_map().replicas(METADATA, partition_of_key(b"q/g/"))
        assert sum(map(len, stored(world))) == 3
        for level in LEVELS:
            assert numbers((await keys.page(b"q/g/", level=level)).entries) == [1]
        names = {machine.number: machine.names()[0] for machine in world.machines}
        coordinator = names.pop(replicas[0])
        for silent in replicas[1:]:
            world.network.heal()
            world.network.block(names[silent], coordinator)
            began = trio.current_time()
            assert numbers((await keys.page(b"q/g/")).entries) == [1]
            assert trio.current_time() - began < 1
        world.network.partition([["client", coordinator], [*names.values()]])
        assert numbers((await keys.page(b"q/g/", level="one")).entries) == [1]
        with pytest.raises(NoQuorum, match="2 of 3 needed to scan partition"):
            await keys.page(b"q/g/")


async def test_a_range_outside_one_group_is_refused_with_the_reason():
    async with running() as (world, keys):
        await define(world)
        await plant(world.nodes(METADATA), range(3), LIVE)
        _, cursor = await keys.page(b"q/g/", limit=1)
        for why, arguments in (
            ("is in none", {"prefix": b"plain/", "reverse": True}),
            ("is in none", {"start": b"q/g/1"}),
            ("spans several", {"prefix": b"q/g", "end": b"q/g/1"}),
            ("spans several", {"start": b"q/a/1", "end": b"q/b/1"}),
            ("so use b'q/g/4', or omit the start", {"prefix": b"q/g/", "start": b"4"}),
            ("so use b'q/g/4', or omit the end", {"prefix": b"q/g/", "end": b"4"}),
            ("so use b'q/g/2'", {"prefix": b"q/g/", "start": b"2", "end": b"4"}),
            ("does not begin with", {"prefix": b"q/g/", "start": b"q/g/1", "end": b"q/h/"}),
            ("swap them", {"start": b"q/g/2", "end": b"q/g/1", "reverse": True}),
            ("at most 1024 bytes", {"prefix": b"q/g/", "end": bytes(1025)}),
            ("must be bytes", {"prefix": b"q/g/", "start": "q/g/1"}),
            ("not a cursor", {"prefix": b"q/g/", "cursor": cursor, "reverse": True}),
            ("not a cursor", {"prefix": b"q/h/", "cursor": cursor}),
        ):
            with pytest.raises(InvalidArgument, match=why):
                await keys.page(**arguments)
        assert await keys.page(b"q/g/" + b"\xff" * 1020, reverse=True) == ([], b"")
        with pytest.raises(InvalidArgument, match="at least 1"):
            await anext(keys.scan(b"q/g/", limit=0))
        with pytest.raises(InvalidArgument, match="cannot be ordered"):
            await keys.create_keyspace(b"s/", "strict", separator=b"/")
        with pytest.raises(InvalidArgument, match="at most 16 bytes"):
            await keys.create_keyspace(b"s/", separator=bytes(17))


@pytest.mark.full
async def test_an_ordered_keyspace_needs_format_3():
    async with running() as (world, keys):
        for node in world.nodes(METADATA):
            node.kv.format.in_use = RECEIPTS
        with pytest.raises(ConfigError, match="dfs cluster upgrade"):
            await keys.create_keyspace(b"q/", separator=b"/")
        assert (await keys.create_keyspace(b"q/")).state == ACTIVE


@pytest.mark.full
async def test_an_import_brings_back_the_separator_of_a_dropped_keyspace():
    async with running("counter", separator=b"\0\xff") as (world, keys):
        names = [b"counter/g\0\xff" + tail for tail in (b"", b"\0", b"\xff")]
        for name in (*names, b"counter/g", b"counter/"):
            await keys.increment(name)
        file = io.BytesIO()
        await keys.export_keys(b"", file)
        await keys.drop_keyspace(b"counter/")
        await trio.sleep(5)
        assert not any(stored(world))
        with pytest.raises(InvalidArgument, match="is in none"):
            await keys.page(names[0], reverse=True)
        report = await keys.import_keys(io.BytesIO(file.getvalue()))
        assert (report.created[0].separator, report.written) == (b"\0\xff", 5)
        found = [entry async for entry in keys.scan(names[0], reverse=True)]
        assert [(e.key, e.type, e.value) for e in found] == [
            (n, "counter", b"1") for n in names[::-1]
        ]


async def test_a_client_of_release_0_4_can_use_change_and_drop_an_ordered_keyspace():
    """It knows nine fields and version 1, and sends a key to the replicas of its whole hash."""
    async with running(machines=5) as (world, keys):
        await define(world)
        cluster_map = keys.cluster.get_map()
        addresses = [node.metadata_addr for node in cluster_map.nodes]

        async def call(to, method, *args):
            reply, _data = await keys.cluster.rpc.call(to, method, args, timeout=5)
            return reply

        with pytest.raises(WrongKeyspace) as refusal:
            await call(addresses[0], "kv.get", USER_SPACE, b"q/g/0", {})
        record = refusal.value.details
        assert len(record) == 9
        keyspace_id, *_ = record
        listed, _time = await call(addresses[0], "kv.keyspaces", b"")
        listed_record, _usage = listed[0]
        assert listed_record == record
        ttl, clock = None, 0
        for n, address in enumerate(addresses):
            options = {"keyspace": keyspace_id, "write": ("put", ttl, clock)}
            await call(address, "kv.put", USER_SPACE, b"q/g/%d" % n, b"v", b"", options)
        assert numbers((await keys.page(b"q/g/")).entries) == [*range(5)]
        changed = KeyspaceCatalog([Keyspace(*record).changed({"quota": 10_000}, 1)])
        data, _ = await call(addresses[0], "kv.define", changed.encode(), b"")
        assert data.startswith(b"DFSKEYS\x01")
        assert KeyspaceCatalog.decode(data).overlapping(b"") == [
            QUEUE.changed({"quota": 10_000}, 1)
        ]
        dropped = KeyspaceCatalog((), [keyspace_id])
        data, _ = await call(addresses[0], "kv.define", dropped.encode(), b"")
        assert not KeyspaceCatalog.decode(data)


async def test_the_quota_of_one_large_group_holds_and_refuses_nothing_early_in_a_partition():
    async with running(machines=5) as (world, keys):
        await define(world, QUEUE._replace(quota=100_000))
        await keys.put(b"q/g/0", bytes(70_000), level="all")
        await trio.sleep(5)
        with pytest.raises(QuotaExceeded):
            await keys.put(b"q/h/0", bytes(40_000))
        replica = keys.cluster.get_map().replicas(METADATA, partition_of_key(b"q/g/"))[0]
        names = {machine.number: machine.names()[0] for machine in world.machines}
        world.network.partition([["client", names.pop(replica)], [*names.values()]])
        await trio.sleep(10)
        await keys.put(b"q/g/1", bytes(20_000), level="one")
        with pytest.raises(QuotaExceeded):
            await keys.put(b"q/g/2", bytes(20_000), level="one")
