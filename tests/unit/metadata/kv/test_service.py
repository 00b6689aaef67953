"""Registers served by nodes on a simulated network and simulated disks.

A register is the stored state of one key. `w.call(node, method, ...)` sends a request. `kv.get`
takes (space, key, options) and returns (values, context, info). `kv.put` takes (space, key, value,
context, options) and returns (context, number of values, info). The value None deletes the key.

A put replaces the values that its *context* has seen. The context b"" has seen none, and None makes
the node read the key first. A *pass* is one group commit of a node's writes. After a pass of
`SIBLINGS` or more requests, the next one waits up to `GATHER` seconds for more.
"""

import pytest
import trio

from dfs.base import codec
from dfs.base.hashing import PARTITIONS
from dfs.cluster.map import METADATA
from dfs.errors import Busy, DiskFull, Forbidden, InvalidArgument, NoQuorum, NotHome, Unreachable
from dfs.metadata.kv import versions
from dfs.metadata.kv.replica import MERGE, RAW, partition_of_row, row_of
from dfs.metadata.kv.versions import RESENT_LIMITS
from dfs.metadata.kv.writer import GATHER, SIBLINGS
from tests.support.clusters.smallkv import member
from tests.unit.metadata.kv.service_cluster import running


async def test_put_get_delete_through_any_node():
    async with running(5) as w:
        context, siblings, _ = await w.call(0, "kv.put", 0, b"k", b"v", None, {})
        assert siblings == 1
        for node in range(5):
            values, seen, reported = await w.call(node, "kv.get", 0, b"k", {})
            assert (values, seen) == ((b"v",), context)
            assert reported["coordinator"] in w.replicas(b"k")
        assert await w.call(1, "kv.get", 1, b"k", {}) != await w.call(1, "kv.get", 0, b"k", {})
        await w.call(2, "kv.put", 0, b"k", None, context, {})
        assert (await w.call(3, "kv.get", 0, b"k", {}))[0] == ()


async def test_concurrent_requests_share_batches_and_syncs():
    async with running(3) as w:
        async with trio.open_nursery() as nursery:
            for i in range(200):
                nursery.start_soon(w.call, i % 3, "kv.put", 0, b"%d" % i, b"v", b"", {})
        await trio.sleep(1)  # the third copies
        totals = [kv.statistics() for kv in w.kvs.values()]
        assert sum(t["requests"] for t in totals) == 600
        assert sum(t["passes"] for t in totals) < 200
        assert sum(t["batches"] for t in totals) < 200
        assert all(t["under_way"] == 0 for t in totals)


async def test_writes_are_gathered_after_a_busy_pass_and_a_lone_writer_never_waits():
    async with running(3) as w:
        w.disks[0].sync_delay = 0.0
        replica = w.kvs[0].replica
        began = []  # (when, requests) of each pass
        apply = replica.registers.apply

        def spy(now_us, work):
            began.append((trio.current_time(), len(work)))
            return apply(now_us, work)

        replica.registers.apply = spy

        async def write(requests, after=0.0):
            await trio.sleep(after)
            await replica.write([(RAW, [(b"x", b"1")])] * requests)

        async with trio.open_nursery() as nursery:
            for i in range(4):
                nursery.start_soon(write, SIBLINGS - 1, i * GATHER / 10)
        lone = [when for when, _ in began]
        assert len(lone) == 4
        assert lone[-1] - lone[0] < GATHER
        began.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, SIBLINGS)
            for i in range(1, 10):
                nursery.start_soon(write, 1, i * GATHER / 10)
        assert [count for _, count in began] == [SIBLINGS, 9]
        assert began[1][0] - began[0][0] == pytest.approx(GATHER)
        began.clear()
        await trio.sleep(GATHER)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, SIBLINGS)
            # the same number, so no further writer is awaited
            nursery.start_soon(write, SIBLINGS, GATHER / 10)
        assert began[1][0] - began[0][0] == pytest.approx(GATHER / 10)


async def test_one_node_down_is_not_noticed_and_two_are_named():
    async with running(3) as w:
        first, second, third = w.replicas(b"k")
        await w.call(first, "kv.put", 0, b"k", b"v", None, {})
        w.crash(third)
        context = (await w.call(first, "kv.put", 0, b"k", b"w", None, {}))[0]
        assert (await w.call(second, "kv.get", 0, b"k", {}))[:2] == ((b"w",), context)
        w.crash(second)
        with pytest.raises(NoQuorum, match=f"n{first} ok.*n{second} unreachable") as e:
            await w.call(first, "kv.get", 0, b"k", {})
        assert e.value.details[0] == "2 of 3"
        assert e.value.details[1][first] == "ok"
        with pytest.raises(NoQuorum, match=f"n{first} ok"):  # in time, however short it is
            await w.call(first, "kv.get", 0, b"k", {}, timeout=0.14)


async def test_a_request_is_forwarded_at_most_once():
    async with running(5) as w:
        stranger = next(n for n in range(5) if n not in w.replicas(b"k"))
        with pytest.raises(NotHome):
            # The last argument says that the request has already been forwarded.
            await w.call(stranger, "kv.get", 0, b"k", {}, True)
        for replica in w.replicas(b"k"):
            w.crash(replica)
        with pytest.raises(Unreachable):
            await w.call(stranger, "kv.get", 0, b"k", {})


async def test_a_node_that_the_replicas_refuse_sends_the_client_to_another(monkeypatch):
    async def refuse(*_args, **_options):
        raise Forbidden("node 07 was removed from the cluster permanently")

    monkeypatch.setattr("dfs.rpc.calls.forward", refuse)
    async with running(5) as w:
        stranger = next(n for n in range(5) if n not in w.replicas(b"k"))
        for request in (("kv.get", 0, b"k", {}), ("kv.put", 0, b"k", b"v", b"", {})):
            with pytest.raises(Busy, match=r"was removed .*: use another node"):
                await w.call(stranger, *request)


async def test_a_full_replica_does_not_hide_an_earlier_attempt_of_a_forwarded_put():
    def admit(_size):
        if error := next(answers):
            raise error

    answers = iter([None, DiskFull(), None, Busy(), DiskFull()])  # None admits at the forwarder.
    async with running(5, admit=admit) as w:
        stranger = next(n for n in range(5) if n not in w.replicas(b"k"))
        for may_be_stored in (False, True):
            with pytest.raises(DiskFull) as refusal:
                await w.call(stranger, "kv.put", 0, b"k", b"v", b"", {})
            assert bool(refusal.value.details) == may_be_stored


async def test_bad_arguments_are_refused():
    async with running(3) as w:
        for args in ((0, b"", {}), (256, b"k", {}), (0, b"k", {"level": "most"}), (0, b"k", 7)):
            with pytest.raises(InvalidArgument):
                await w.call(0, "kv.get", *args)
        with pytest.raises(InvalidArgument):
            await w.call(0, "kv.put", 0, b"k", "text", None, {})
        with pytest.raises(InvalidArgument):
            await w.call(0, "kv.put", 0, b"k", b"v", b"no context", {})
        with pytest.raises(InvalidArgument, match="between nodes"):
            await w.call(0, "reg.batch", 1, (("p", row_of(0, b"k"), b"", b"v"),))


async def test_a_full_disk_refuses_puts_and_accepts_deletes():
    def admit(size):
        raise DiskFull("the disk is full; delete something")

    async with running(3, admit=admit) as w:
        with pytest.raises(DiskFull, match="delete something"):
            await w.call(0, "kv.put", 0, b"k", b"v", None, {})
        await w.call(0, "kv.put", 0, b"k", None, None, {})


@pytest.mark.full
async def test_scans_find_every_key_once_in_pages_and_no_deleted_one():
    async with running(5) as w:
        keys = {b"a/%d" % i for i in range(150)}
        for key in (*keys, b"b"):
            await w.call(0, "kv.put", 0, key, key, b"", {})
        for i in range(0, 150, 3):
            await w.call(0, "kv.put", 0, b"a/%d" % i, None, None, {})
        expected = {k for k in keys if int(k[2:]) % 3}
        for limit in (7, 1000):
            found, cursor, pages = [], b"", 0
            while True:
                items, cursor = await w.call(pages % 5, "kv.scan", 0, b"a/", cursor, limit, {})
                assert len(items) <= limit
                found += items
                pages += 1
                if not cursor:
                    break
            assert [k for k, _, _ in found] == sorted(expected, key=lambda k: row_of(0, k))
            assert all(values == (key,) for key, values, _ in found)
        w.crash(4)
        items, _ = await w.call(0, "kv.scan", 0, b"a/", b"", 1000, {})
        assert {k for k, _, _ in items} == expected


@pytest.mark.full
async def test_a_scan_reads_keys_that_differ_with_repair():
    async with running(3) as w:
        first, second, third = w.replicas(b"k")
        w.crash(second)
        w.crash(third)
        with pytest.raises(NoQuorum):
            await w.call(first, "kv.put", 0, b"k", b"v", b"", {})
        for node in (second, third):
            await w.start(w.nursery, node, w.map)
        await trio.sleep(5)
        items, _ = await w.call(first, "kv.scan", 0, b"k", b"", 10, {})
        assert [(key, values) for key, values, _ in items] == [(b"k", (b"v",))]
        holding = [n for n in w.kvs if w.stores[n].get(row_of(0, b"k"))]
        assert len(holding) >= 2


async def test_a_node_with_an_old_map_learns_the_new_one_from_a_refusal():
    async with running(5) as w:
        partition = partition_of_row(row_of(0, b"k"))
        leaving = w.replicas(b"k")[2]
        new = w.map.begin([member(n, weight=float(n != leaving)) for n in range(5)])
        assert new.old_replicas(METADATA, partition)
        coordinator = w.replicas(b"k")[0]
        for number, keeper in w.keepers.items():
            if number != coordinator:
                keeper.offer(new)
        await w.call(coordinator, "kv.put", 0, b"k", b"v", b"", {})
        assert w.keepers[coordinator]().epoch == new.epoch
        for row in new.write_sets(METADATA, partition):
            assert sum(w.stores[n].get(row_of(0, b"k")) is not None for n in row) >= 2


async def test_a_client_with_a_newer_map_makes_the_node_fetch_it():
    async with running(3) as w:
        w.map = new = w.map.begin(w.map.nodes)
        w.keepers[1].offer(new)
        await w.call(0, "kv.put", 0, b"k", b"v", b"", {})
        assert w.keepers[0]().epoch == new.epoch


async def test_a_forked_map_refuses_writes():
    async with running(3) as w:
        w.keepers[0].forked = True
        with pytest.raises(Busy):
            await w.call(0, "kv.put", 0, b"k", b"v", b"", {})


async def test_registers_survive_a_power_loss_of_everything():
    async with running(3) as w:
        context = (await w.call(0, "kv.put", 0, b"k", b"v", b"", {}))[0]
        for node in range(3):
            w.crash(node)
            w.disks[node].crash()
        for node in range(3):
            await w.start(w.nursery, node, w.map)
        assert (await w.call(0, "kv.get", 0, b"k", {}))[:2] == ((b"v",), context)
        await w.call(0, "kv.put", 0, b"k", b"w", context, {})
        assert (await w.call(1, "kv.get", 0, b"k", {}))[0] == (b"w",)


@pytest.mark.full
async def test_a_slow_scan_of_differing_rows_returns_each_key_once_in_timely_pages():
    async with running() as world:
        keys = sorted(b"k%d" % n for n in range(150))
        register = versions.encode(versions.put(versions.EMPTY, (), b"an actor", 1, b"v"))
        await world.kvs[0].submit([(MERGE, row_of(0, key), register) for key in keys])
        world.network.delay = (0.07, 0.07)
        found, cursor = [], b""
        for _ in range(30):
            items, cursor = await world.call(0, "kv.scan", 0, b"k", cursor, 500, {}, timeout=1.5)
            found += [item[0] for item in items]
            if not cursor:
                break
        assert (sorted(found), cursor) == (keys, b"")


async def test_a_chain_of_puts_replaces_its_own_values_and_keeps_a_concurrent_one():
    async with running() as world:
        await world.call(0, "kv.upgrade")
        await world.call(0, "kv.put", 0, b"cart", b"unseen", b"", {"w": 3})
        context = b""
        for n in range(40):
            options = {"request": b"%16d" % n}
            context, *_ = await world.call(n % 3, "kv.put", 0, b"cart", b"%d" % n, context, options)
        assert (await world.call(0, "kv.get", 0, b"cart", {}))[0] == (b"39", b"unseen")
        await world.call(1, "kv.put", 0, b"cart", None, context, {})
        assert (await world.call(0, "kv.get", 0, b"cart", {}))[0] == (b"unseen",)


async def test_many_reads_of_large_values_stay_below_the_size_limit_of_a_message(monkeypatch):
    value = bytes(1000)
    async with running() as w:
        await w.call(0, "kv.put", 0, b"k", value, b"", {"w": 3})
        monkeypatch.setattr(codec, "MAX_SIZE", len(value) * codec.MAX_SIZE // RESENT_LIMITS[1])

        async def read():
            assert (await w.call(0, "kv.get", 0, b"k", {}))[0] == (value,)

        async with trio.open_nursery() as nursery:
            for _ in range(200):
                nursery.start_soon(read)


async def test_a_scan_returns_only_durable_rows_while_passes_follow_each_other():
    async with running(3) as w:
        w.disks[0].sync_delay = 1.0
        await w.call(0, "kv.put", 0, b"source", b"v", None, {"w": 3})
        register = w.stores[0].get(row_of(0, b"source"))
        durable = set()

        async def write(row, delay):
            await trio.sleep(delay)
            await w.kvs[0].submit([(MERGE, row, register)])
            durable.add(row)

        for n in range(30):
            w.nursery.start_soon(write, row_of(0, b"k%d" % n), n / 5)
        await trio.sleep(0.5)
        partitions = b"".join(n.to_bytes(2) for n in range(PARTITIONS))
        found, _ = await w.call(0, "reg.scan", 1, 0, b"k", (partitions, b""), 100)
        assert found
        assert {row for row, _ in found} <= durable
