"""Nodes write a new register format only when no node needs the old one."""

import pytest
import trio

from dfs.cluster.formats import ORDERED, PAGED, PLAIN
from dfs.errors import ConfigError, DiskFull
from dfs.metadata.kv.format_switch import ROW
from dfs.metadata.kv.replica import row_of
from dfs.metadata.kv.service import KvService
from dfs.metadata.kv.versions import MAX_SIBLINGS, MAX_VALUE, decode_context
from tests.unit.metadata.kv.node_restart import restart
from tests.unit.metadata.kv.service_cluster import running


async def written_formats(world):
    """Let the nodes negotiate for a while, and return the format in which each then writes."""
    with trio.move_on_after(5):
        async with trio.open_nursery() as nursery:
            for kv in world.kvs.values():
                nursery.start_soon(kv.format.run)
    found = []
    for node, store in world.stores.items():
        key = b"%16.6f" % trio.current_time()
        await world.call(node, "kv.put", 0, key, b"v", b"", {"request": key})
        found.append(store.get(row_of(0, key))[0])
    return found


async def start_chunkservers(world, last=None):
    """Return the formats that each server has heard. `last` replaces the last one's handlers."""
    heard = {node.number: set() for node in world.map.nodes}

    async def serve(node, task_status):
        def survey(_ctx, args, _data):
            heard[node.number].update(args)
            return (*args, PAGED, PAGED), b""

        is_replaced = last is not None and node is world.map.nodes[-1]
        endpoint = world.network.endpoint(f"c{node.number}")
        handlers = last if is_replaced else {"reg.format": survey}
        await endpoint.serve(node.chunk_addr, handlers, started=task_status.started)

    for node in world.map.nodes:
        await world.nursery.start(serve, node)
    return heard


def allowing_format_6(world):
    return [kv.format.allows_format_6 for kv in world.kvs.values()]


async def test_a_new_cluster_has_the_newest_format_from_its_first_write():
    async with running() as world:
        assert all(allowing_format_6(world))
        options = {"request": bytes(16), "w": 3}
        context, *_ = await world.call(0, "kv.put", 0, b"k", b"v", b"", options)
        await world.call(0, "kv.put", 0, b"k", None, context, {"w": 3})
        await world.call(1, "kv.put", 0, b"k", b"v", b"", options | {"resent": True})
        assert (await world.call(0, "kv.get", 0, b"k", {}))[0] == ()
        await restart(world, 0)
        assert all(allowing_format_6(world))


async def test_new_stores_do_not_raise_the_level_of_an_older_cluster():
    async with running(level=PLAIN) as world:
        await start_chunkservers(world)
        assert await written_formats(world) == [1, 1, 1]
        # A node of release 0.6 would switch to the lowest second field of these replies.
        assert await world.call(0, "reg.format", PLAIN) == (PLAIN, PLAIN, PAGED)


async def test_an_older_chunkserver_prevents_format_6_and_no_other_is_locked():
    async with running(level=PLAIN) as world:
        heard = await start_chunkservers(world, last={})
        reply = await world.call(0, "kv.upgrade")
        assert reply == (ORDERED, ("chunkserver n2 runs an older release",))
        assert not any(allowing_format_6(world))
        assert not any(PAGED in formats for formats in heard.values())


async def test_a_chunkserver_that_cannot_mark_its_directory_prevents_format_6():
    def survey(_ctx, args, _data):
        if args == (PAGED,):
            raise DiskFull("no space")
        return (ORDERED, PAGED, PAGED), b""

    async with running(level=PLAIN) as world:
        await start_chunkservers(world, last={"reg.format": survey})
        number, (obstacle,) = await world.call(0, "kv.upgrade")
        assert number == ORDERED
        assert "no space" in obstacle
        assert not any(allowing_format_6(world))


async def test_a_store_that_an_older_daemon_wrote_does_not_take_the_level_of_the_map():
    async with running() as world:
        await world.stores[0].batch([(ROW, None)])
        await restart(world, 0)
        assert world.kvs[0].format.in_use == PLAIN


async def test_a_client_that_would_break_prevents_every_step_unless_the_switch_is_forced():
    async def refuse(_caller):
        raise ConfigError("an older client")

    async with running(level=PLAIN, check_clients=refuse) as world:
        heard = await start_chunkservers(world)
        with pytest.raises(ConfigError, match="an older client"):
            await world.call(0, "kv.upgrade")
        assert await written_formats(world) == [1, 1, 1]
        assert not any(heard.values())
        assert await world.call(0, "kv.upgrade", True) == (PAGED,)
        assert await world.call(0, "kv.upgrade") == (PAGED,)
        assert all(PAGED in formats for formats in heard.values())


async def test_an_upgraded_cluster_waits_for_the_operator_and_for_all_nodes():
    async with running(level=PLAIN) as world:
        assert await written_formats(world) == [1, 1, 1]
        world.crash(2)
        with pytest.raises(ConfigError, match="n2 does not answer"):
            await world.call(0, "kv.upgrade")
        await restart(world, 2)
        await start_chunkservers(world)
        assert await world.call(0, "kv.upgrade") == (4,)
        assert await written_formats(world) == [2, 2, 2]


async def test_a_node_of_an_older_release_prevents_the_switch(monkeypatch):
    async with running(level=PLAIN) as world:
        handlers = KvService.handlers
        monkeypatch.setattr(
            KvService,
            "handlers",
            lambda self: {name: h for name, h in handlers(self).items() if name != "reg.format"},
        )
        await restart(world, 2)
        with pytest.raises(ConfigError, match="n2 runs an older release"):
            await world.call(0, "kv.upgrade")
        assert await written_formats(world) == [1, 1, 1]


async def test_a_node_that_missed_the_switch_learns_it():
    async with running(level=PLAIN) as world:
        await world.call(1, "reg.format", 2)
        assert await written_formats(world) == [2, 2, 2]


async def test_before_the_switch_the_context_of_a_put_replaces_only_its_own_value():
    async with running(level=PLAIN) as world:
        await world.call(0, "kv.put", 0, b"k", b"unseen", b"", {"w": 3})
        context = b""
        for n in range(MAX_SIBLINGS + 1):
            context, *_ = await world.call(n % 3, "kv.put", 0, b"k", b"%d" % n, context, {"w": 3})
            assert (await world.call(0, "kv.get", 0, b"k", {}))[0] == (b"%d" % n, b"unseen")
        assert len(decode_context(context)) == 1  # It has not grown, and older nodes accept it.
        await world.call(0, "kv.put", 0, b"k", None, context, {})
        assert (await world.call(0, "kv.get", 0, b"k", {}))[0] == (b"unseen",)


async def test_before_the_switch_a_large_value_can_be_resent():
    async with running(level=PLAIN) as world:
        for node in (0, 1):
            options = {"request": bytes(16), "resent": bool(node), "w": 3}
            await world.call(node, "kv.put", 0, b"k", bytes(MAX_VALUE), b"", options)
        assert world.stores[1].get(row_of(0, b"k"))[0] == 1
