"""Volumes, sessions, locks and snapshots that come and go leave no objects and no rows behind."""

from functools import partial
from random import Random

import pytest
import trio

from dfs.base.ids import Scheme
from dfs.client.chunks.client import ChunkClient
from dfs.client.opening import open_volume, registry
from dfs.client.snapshots import clone_volume, create_snapshot, delete_snapshot
from dfs.cluster.map import METADATA
from dfs.metadata.gc.refcounts import RefCounts
from dfs.metadata.leader.dispatch.local_volumes import LocalVolumes
from dfs.metadata.leader.locking import lock_history
from dfs.monitor.poller import ClusterMonitor
from dfs.s3.volumes import GatewayVolumes
from dfs.testing.clusters.chunk_cluster import SimClock, inline
from dfs.testing.operator import machines
from dfs.testing.simulator.network import SimNetwork
from tests.support.census import leaked_objects, take_census
from tests.unit.s3.store.support import get, put

CHUNKS = partial(ChunkClient, offload=inline, machine=b"")


async def count_items(session):
    return await session.read(lambda _: sum(1 for _ in session.view.scan()))


class Churn:
    """A long-lived client, gateway and monitor, and the work that passes through them."""

    def __init__(self, room, home, volumes):
        self.room, self.home, self.volumes = room, home, volumes
        self.guest = room.connect("guest")
        self.gateway = GatewayVolumes(room.connect("gateway"), room.nursery, 20)
        self.monitor = ClusterMonitor(room.connect("monitor"))
        self.nodes = [d.service for d in room.daemons.values() if d.role == METADATA]

    async def cycle(self, name):
        volumes, data = self.volumes, self.room.random.randbytes(9000)
        info = await volumes.create(name, {"quota_inodes": 100})
        await self.home.mkdir(name)
        await self.home.write_bytes(f"{name}/file", data)
        await create_snapshot(volumes, "home", name, by=name)
        await clone_volume(volumes, "home", f"{name}-clone")
        await self._share_file(f"{name}/file", data)
        for volume in (name, "home"):
            async with self.gateway.use(await self.gateway.find(volume), write=True) as bucket:
                await put(bucket, name.encode(), data[:100])
                assert await get(bucket, name.encode()) == data[:100]
                await bucket.delete(name.encode())
        await self._collect()
        await self.gateway.delete(info)
        await volumes.delete(f"{name}-clone")
        await delete_snapshot(volumes, "home", name)
        await self._collect()

    async def _share_file(self, path, data):
        async with (
            open_volume(self.guest, "home", user=path, chunks=CHUNKS) as guest,
            guest.open(path, "r+b") as theirs,
            self.home.open(path, "r+b") as ours,
        ):
            await ours.lock(0, 1)
            await theirs.lock(1, 1)
            await self.home.remove(path.partition("/")[0], recursive=True)
            assert await theirs.read() == data

    async def _collect(self):
        for node in self.nodes:
            node.collector.run_urgently()
        await trio.sleep(2)
        await self.monitor.poll()

    async def census(self, tables):
        counts = take_census()
        for node in self.nodes:
            counts.update(f"store rows {key[:1]}" for key, _ in node.store.iterate())
        for table in tables:
            counts["GC rows"] += sum(line.startswith("INSERT") for line in table._db.iterdump())
        counts["registry rows"] = await count_items(self.volumes.session)
        counts["volume rows"] = await count_items(self.home.fs.session)
        servers = [d.service for d in self.room.daemons.values() if d.role != METADATA]
        counts["chunks"] = sum(len(server.store.index) for server in servers)
        counts["files"] = sum(len(daemon.disk._names) for daemon in self.room.daemons.values())
        return counts


@pytest.fixture
def find_leaks(tmp_path, monkeypatch):
    tables = []

    def open_table(path):
        tables.append(RefCounts(path))
        return tables[-1]

    async def find(cycles):
        """What grows in every one of `cycles` cycles."""
        layout, censuses = machines.MachineLayout(3, 1, Scheme(2, 1)), []
        async with SimNetwork(Random(1), SimClock()) as network, trio.open_nursery() as nursery:
            room = machines.MachineRoom(layout, network, nursery, tmp_path)
            await room.start()
            async with registry(room.connect("operator")) as volumes:
                await volumes.create("home", {"history": "none"})
                async with open_volume(room.connect("resident"), "home", chunks=CHUNKS) as home:
                    churn = Churn(room, home, volumes)
                    for n in range(cycles):
                        await churn.cycle(f"cycle{n}")
                        censuses.append(await churn.census(tables))
            churn.gateway.close()
            await trio.sleep(1)
            nursery.cancel_scope.cancel()
        return leaked_objects(censuses)

    monkeypatch.setattr(machines, "RefCounts", open_table)
    monkeypatch.setattr(lock_history, "RETURN_TIMEOUT", 1.0)
    with machines.saving_cpu_time():
        yield find


@pytest.mark.full
async def test_churn_leaves_nothing_behind(find_leaks):
    assert await find_leaks(4) == {}


@pytest.mark.slow
async def test_a_node_that_keeps_the_state_of_deleted_volumes_is_caught(find_leaks, monkeypatch):
    monkeypatch.setattr(LocalVolumes, "_drop", lambda *_: None)
    assert {"VolumeService", "LocalVolumes.routes"} <= (await find_leaks(3)).keys()
