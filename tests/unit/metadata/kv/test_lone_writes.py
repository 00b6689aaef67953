"""At the level `one`, a node that reaches no replica of a key serves it alone."""

import pytest

from dfs.base.ids import CLUSTER_SPACE
from dfs.cluster.map import METADATA
from dfs.errors import NoQuorum, Unreachable
from dfs.metadata.kv.replica import partition_of_row, row_of
from tests.support.clusters.smallkv import member
from tests.unit.metadata.kv.service_cluster import running

ONE = {"level": "one"}


async def test_a_node_that_reaches_no_replica_takes_only_weak_writes_of_users():
    async with running(4) as world:
        replicas = world.replicas(b"key")
        (guest,) = {0, 1, 2, 3}.difference(replicas)
        for number in replicas:
            world.crash(number)
        with pytest.raises(NoQuorum):  # "Absent" would be a guess.
            await world.call(guest, "kv.get", 0, b"key", ONE)
        assert (await world.call(guest, "kv.get", 0, b"key", {**ONE, "eventual": True}))[0] == ()
        context, _, info = await world.call(guest, "kv.put", 0, b"key", b"first", b"", ONE)
        assert info["acked"] == (guest,)
        await world.call(guest, "kv.put", 0, b"key", b"second", context, ONE)
        assert (await world.call(guest, "kv.get", 0, b"key", ONE))[0] == (b"second",)
        with pytest.raises(Unreachable):
            await world.call(guest, "kv.put", 0, b"key", b"strict", b"", {})
        system = next(
            key
            for key in (b"%d" % number for number in range(100))
            if guest
            not in world.map.replicas(METADATA, partition_of_row(row_of(CLUSTER_SPACE, key)))
        )
        with pytest.raises(Unreachable):
            await world.call(guest, "kv.put", CLUSTER_SPACE, system, b"v", b"", ONE)


async def test_a_replica_that_is_cut_off_while_its_partition_moves_takes_a_write():
    async with running(4, is_up=lambda _: False) as world:
        leaving = world.replicas(b"key")[0]
        moving = world.map.begin([member(n, weight=float(n != leaving)) for n in range(4)])
        world.keepers[leaving].offer(moving.encode())
        for number in {0, 1, 2, 3} - {leaving}:
            world.crash(number)
        *_, info = await world.call(leaving, "kv.put", 0, b"key", b"v", b"", ONE)
        assert info["acked"] == (leaving,)
