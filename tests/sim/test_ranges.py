"""Ranges of ordered keyspaces under faults; see `dfs.testing.kv.calls.scenario_ranges`."""

from random import Random

import pytest
import trio

from dfs.client.kv import partition_of_key
from dfs.cluster.keyspaces import ACTIVE, SIBLINGS, Keyspace, KeyspaceCatalog
from dfs.cluster.map import METADATA
from dfs.metadata.kv import versions
from dfs.metadata.kv.replica import MERGE
from dfs.metadata.kv.routing import row_in
from dfs.metadata.sync.antientropy import SCAN_ROWS
from dfs.testing.clusters.changing_cluster import member
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.kv.calls.keyspace_cluster import KeyspaceCluster
from dfs.testing.kv.calls.scenario_ranges import run
from dfs.testing.simulator.network import SimNetwork


@pytest.mark.full
@pytest.mark.parametrize("seed", [1, 2])
def test_ranges_skip_no_key_and_revive_none_under_faults(seed):
    assert run(seed) == []


async def test_a_group_of_many_pages_is_repaired_moved_counted_and_dropped():
    keyspace = Keyspace(bytes(8), ACTIVE, b"q/", SIBLINGS, separator=b"/")
    keys = [b"q/g/%05d" % n for n in range(SCAN_ROWS + 500)]
    network = SimNetwork(Random(1), SimClock())
    async with network, trio.open_nursery() as nursery:
        cluster = KeyspaceCluster(1, network, nursery, 3)
        await cluster.start()
        await trio.sleep(3)  # The nodes listen, but have yet to admit each other.
        store, first = cluster.connect("client"), cluster.hosts[0]
        args = KeyspaceCatalog([keyspace]).encode(), b""
        for host in cluster.hosts:
            await store.cluster.rpc.call(host.address, "kv.define", args, timeout=1)

        def copies():
            head = row_in(keyspace, b"q/g/")
            return [len(host.node.store.scan(head, limit=10_000)) for host in cluster.hosts]

        now = network.clock.time_ns() // 1000 - 60_000_000
        data = versions.encode(versions.put(versions.EMPTY, (), b"an actor", now, b"\xff" * 9))
        await first.node.kv.submit([(MERGE, row_in(keyspace, key), data) for key in keys])
        await trio.sleep(5)
        first.node.entropy.wake()
        await trio.sleep(60)
        assert copies() == [len(keys)] * 3

        old = cluster.newest
        nodes = [*(node for node in old.nodes if node.number != first.number), member(4)]
        await cluster.propose(store.cluster.rpc, old.begin(nodes, leaving=(first.number,)))
        await trio.sleep(1)
        await cluster.add_machine(4)
        for _ in range(300):
            await trio.sleep(1)
            if not cluster.newest.transition:
                break
        assert 4 in cluster.newest.read_replicas(METADATA, partition_of_key(b"q/g/"))
        cluster.machines.pop(first.number).crash()
        await trio.sleep(5)
        assert copies() == [len(keys)] * 3

        store = cluster.connect("later")
        assert (await store.keyspaces())[0].entries == len(keys)
        assert [entry.key async for entry in store.scan(b"q/")] == keys
        assert [entry.key async for entry in store.scan(b"q/g/", reverse=True)] == keys[::-1]
        await store.drop_keyspace(b"q/")
        await trio.sleep(30)
        assert copies() == [0] * 3
        nursery.cancel_scope.cancel()
