"""Cases of forced recovery that `dfs.testing.maps.scenario_recovery` does not check."""

import contextlib
import random

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.base.ids import ROOT_INO
from dfs.client.connect import Cluster
from dfs.client.session.session import Session, open_session
from dfs.cluster.changes.recovery import recovered
from dfs.errors import StaleEpoch
from dfs.rpc.blobs import BlobClient
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.changing_cluster import MapCluster
from dfs.testing.simulator.network import SimNetwork
from dfs.volume import items

VOLUME = b"volume of a test"
KEY = items.xattr_key(ROOT_INO, b"user.count")


@contextlib.asynccontextmanager
async def running():
    async with SimNetwork(random.Random(1), SystemClock()) as network, trio.open_nursery() as n:
        cluster = MapCluster(1, network, n)
        await cluster.start()
        await cluster.create(VOLUME, network.endpoint("operator"))
        yield cluster
        n.cancel_scope.cancel()


def connect(cluster, name):
    rpc, rng = cluster.network.endpoint(name), random.Random(name)
    keeper = MapKeeper(cluster.newest, rpc=rpc, clock=cluster.clock, random=rng)
    blobs = BlobClient(rpc, keeper, cluster.clock)
    return Cluster(rpc, keeper, blobs, cluster.clock, rng, is_here=lambda _node: False)


async def recover(cluster, survivor):
    for machine in cluster.live():
        machine.crash()
    new = recovered(cluster.newest, survivor.number, (101, 102, 103))
    survivor.disk.write_atomic("map", new.encode())
    await survivor.start()


@pytest.mark.full
async def test_data_synced_only_to_the_intent_log_is_recovered():
    async with running() as cluster:
        holder = Session(connect(cluster, "holder"), VOLUME, delegate=True)
        async with trio.open_nursery() as life:
            await life.start(holder.run)
            for count in range(25):
                await trio.sleep(0.1)
                before = {m: m.node.witness.statistics()["taken"] for m in cluster.live()}
                value = items.encode_xattr(b"%d synced" % count)
                await holder.transact(lambda txn, value=value: txn.put(KEY, value))
                await holder.sync()
            witness = next(m for m in before if m.node.witness.statistics()["taken"] > before[m])
            held = witness.node.journals.get(VOLUME).replica.state
            assert value not in b"".join(cluster.entries[VOLUME].values())
            assert held.pending is None or value not in held.pending.payload
            cluster.network.isolate("holder")
            cluster.entries[VOLUME] = {}  # the survivor may lack the last entries
            await recover(cluster, witness)
            life.cancel_scope.cancel()
        async with open_session(connect(cluster, "reader"), VOLUME, mode="ro") as reader:
            assert await reader.read(lambda txn: txn.get(KEY)) == value


@pytest.mark.full
async def test_a_client_from_before_the_recovery_stays_refused(caplog):
    async with running() as cluster:
        old = connect(cluster, "old")
        survivor = cluster.machines[1]
        await recover(cluster, survivor)
        await trio.sleep(1)
        with pytest.raises(StaleEpoch, match="mount the volume again") as refused:
            await old.rpc.call(survivor.address, "vol.sync", (VOLUME,), timeout=5, epoch=1)
        assert not old.learn(refused.value)
        await old.refresh_map()
        assert old.get_map().epoch == 1
        assert caplog.text.count("refuses this program from now on") == 1
