"""Keyspaces of every leaderless type under faults; see `dfs.testing.kv.calls.scenario_keyspaces`."""

from random import Random
from types import SimpleNamespace

import pytest
import trio

from dfs.cluster.keyspaces import ACTIVE, LWW, PUT, Keyspace, KeyspaceCatalog
from dfs.errors import QuotaExceeded, Unreachable
from dfs.metadata.kv import versions
from dfs.metadata.kv.keyspaces import datatypes
from dfs.metadata.kv.receipts import WriteOrigin
from dfs.metadata.kv.routing import MAX_AHEAD, KeyRouter
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.kv.calls.keyspace_cluster import KeyspaceCluster
from dfs.testing.kv.calls.scenario_keyspaces import run
from dfs.testing.simulator.network import SimNetwork
from tests.support.plugins.tiers import tiered


@pytest.mark.parametrize("seed", tiered(range(6), default=1))
def test_types_expiry_and_quotas_hold_under_faults(seed):
    assert run(seed) == []


def test_a_fast_client_clock_does_not_make_an_entry_look_recent():
    """Anti-entropy skips recent entries, so the replicas would differ for up to an hour."""
    now, keyspace = 1_800_000_000_000_000, Keyspace(bytes(8), ACTIVE, b"k/", LWW)
    router = KeyRouter(SimpleNamespace(now=lambda: now), lambda: False)
    write = router.write(keyspace, b"value", {"write": (PUT, None, now + MAX_AHEAD)})
    register = datatypes.apply(write, versions.EMPTY, (), WriteOrigin(), b"a" * 8, lambda: now)
    assert versions.newest_hlc(register) == now


async def test_a_write_beyond_the_quota_is_refused_while_a_node_is_down():
    catalog = KeyspaceCatalog([Keyspace(bytes(8), ACTIVE, b"k/", LWW, quota=100)]).encode()
    error = None
    async with SimNetwork(Random(0), SimClock()) as network, trio.open_nursery() as nursery:
        cluster = KeyspaceCluster(0, network, nursery, 3)
        await cluster.start()
        store = cluster.connect("client")
        await trio.sleep(3)
        for host in cluster.hosts:
            await store.cluster.rpc.call(host.address, "kv.define", (catalog, b""), timeout=1)
        await trio.sleep(5)
        cluster.hosts[0].crash()
        try:
            await store.put(b"k/1", bytes(1000))
        except (QuotaExceeded, Unreachable) as e:
            error = e
        nursery.cancel_scope.cancel()
    with pytest.raises(QuotaExceeded):
        raise error
    assert not error.outcome_unknown
