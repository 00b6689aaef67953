"""Nodes write a new register format only when no node needs the old one."""

import pytest
import trio

from dfs.errors import ConfigError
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


async def test_a_new_cluster_switches_by_itself_and_remembers_it():
    async with running() as world:
        assert await written_formats(world) == [2, 2, 2]
        await restart(world, 0)
        assert world.kvs[0].format.in_use == 3


async def test_an_upgraded_cluster_waits_for_the_operator_and_for_all_nodes():
    async with running() as world:
        await restart(world, 0)  # Its store is now older than its first negotiation.
        assert await written_formats(world) == [1, 1, 1]
        world.crash(2)
        with pytest.raises(ConfigError, match="n2 does not answer"):
            await world.call(0, "kv.upgrade")
        await restart(world, 2)
        assert await world.call(0, "kv.upgrade") == (3,)
        assert await written_formats(world) == [2, 2, 2]


async def test_a_node_of_an_older_release_prevents_the_switch(monkeypatch):
    async with running() as world:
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
    async with running() as world:
        await restart(world, 0)
        await world.call(1, "reg.format", 2)
        assert await written_formats(world) == [2, 2, 2]


async def test_before_the_switch_the_context_of_a_put_replaces_only_its_own_value():
    async with running() as world:
        await world.call(0, "kv.put", 0, b"k", b"unseen", b"", {"w": 3})
        context = b""
        for n in range(MAX_SIBLINGS + 1):
            context, *_ = await world.call(n % 3, "kv.put", 0, b"k", b"%d" % n, context, {"w": 3})
            assert (await world.call(0, "kv.get", 0, b"k", {}))[0] == (b"%d" % n, b"unseen")
        assert len(decode_context(context)) == 1  # It has not grown, and older nodes accept it.
        await world.call(0, "kv.put", 0, b"k", None, context, {})
        assert (await world.call(0, "kv.get", 0, b"k", {}))[0] == (b"unseen",)


async def test_before_the_switch_a_large_value_can_be_resent():
    async with running() as world:
        for node in (0, 1):
            options = {"request": bytes(16), "resent": bool(node), "w": 3}
            await world.call(node, "kv.put", 0, b"k", bytes(MAX_VALUE), b"", options)
        assert world.stores[1].get(row_of(0, b"k"))[0] == 1
