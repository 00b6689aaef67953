"""The monitor on simulated clusters: its cost, its view after faults, and the names of lost files."""

from collections import Counter
from functools import partial
from random import Random

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.base.hashing import digest
from dfs.base.ids import CLUSTER_SPACE, ROOT_INO, SYSTEM_VOLUME
from dfs.chunkserver.store.recovery import SEGMENTS
from dfs.client.check import losses
from dfs.client.kv import KV
from dfs.client.registry import open_registry
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.cluster.map import CHUNK, METADATA
from dfs.errors import FsError
from dfs.monitor import lost_files, poller
from dfs.monitor.loss_audit import LossAudit
from dfs.monitor.poller import ClusterMonitor
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.network import SimEndpoint
from tests.sim.volume_setup import make_volume
from tests.support.plugins.tiers import tiered
from tests.unit.client.support import read_file, write_file


def subjects(report):
    """Map the code of each finding to what it names. Simulated daemons have no credentials."""
    return {c.code: [*c.details] for c in report.checks if c.code != "AUTHENTICATION_OFF"}


@pytest.mark.parametrize("count", tiered([10, 200, 1000], 1, 2))
async def test_a_poll_opens_no_session_and_adds_no_journal_entry(count, monkeypatch):
    sent, send = Counter(), SimEndpoint._send

    def counting(self, to, method, *args, **options):
        if self.name == "monitor":
            sent[method] += 1
        return send(self, to, method, *args, **options)

    def journals():
        return [node.homes.status() for node in world.nodes(METADATA)]

    monkeypatch.setattr(SimEndpoint, "_send", counting)
    async with make_whole_cluster(Random(1)) as world:
        async with open_registry(world.connect("operator")) as registry:
            for n in range(count):
                await registry.create(f"v{n}", {"quota_inodes": 1 if n == 7 else 100})
        await trio.sleep(10)
        before, monitor = journals(), ClusterMonitor(world.connect("monitor"))
        first = await monitor.poll()
        assert [volume.inodes for volume in first.volumes] == [1] * count
        assert subjects(first) == {"QUOTA_REACHED": ["v7"]}
        assert {method for method in sent if "vol." in method} == {"vol.peek", "vol.summaries"}
        assert sent["vol.summaries"] <= 3 + count // 100
        sent.clear()
        assert (await monitor.poll()).volumes == first.volumes
        assert sent.keys() == {"node.status", "kv.get"}
        await trio.sleep(1)
        assert journals() == before


@pytest.mark.sweep(tiered(range(4), default=1))
async def test_a_monitor_follows_changes_through_crashes_and_checkpoints(seed):
    random, sizes, ids = Random(seed), {}, [SYSTEM_VOLUME]

    async def change(step):
        if (name := f"v{random.randrange(4)}") not in sizes:
            ids.append(await make_volume(world, name))
        async with world.filesystem(world.connect("writer"), name) as fs:
            await write_file(fs, ROOT_INO, b"%d" % step, bytes(step))
        sizes[name] = sizes.get(name, 0) + step
        await force_checkpoint(world.connect("operator"), random.choice(ids))

    async def poll_until_cancelled():
        while True:
            await monitor.poll()
            await trio.sleep(random.random())

    async with make_whole_cluster(random) as world:
        monitor = ClusterMonitor(world.connect("monitor"))
        returned = set()
        for step in range(1, 9):
            victim = random.choice([None, *world.machines])
            async with trio.open_nursery() as nursery:
                nursery.start_soon(poll_until_cancelled)
                if victim:
                    victim.crash()
                await change(step)
                nursery.cancel_scope.cancel()
            await trio.sleep(2)
            report = await monitor.poll()
            assert {volume.name: volume.bytes for volume in report.volumes} == sizes
            down = [[world.map.name_of(victim.number)]] if victim else []
            found = subjects(report)
            # These nodes run no anti-entropy, so they never fetch the tree nodes that they missed.
            assert set(found.pop("RECOVERING", ())) <= returned
            assert [*found.values()] == down
            returned.update(*down)
            if victim:
                await victim.start()
                await trio.sleep(10)
        assert subjects(await monitor.poll()) == {}
        events = Counter(e.began for e in monitor.events if e.check.code.startswith("NODE_"))
        assert events[True] == events[False] > 0


@pytest.mark.full
async def test_the_search_for_lost_files_continues_across_polls(monkeypatch):
    class SlowScan(losses.StateScan):
        async def _read(self, start):
            await trio.sleep(0.75 * poller.SEARCH)
            return await super()._read(start)

    monkeypatch.setattr(losses, "PAGE", 5)
    monkeypatch.setattr(lost_files, "StateScan", SlowScan)

    async def poll_until(wanted):
        for polls in range(50):
            if (found := subjects(await monitor.poll())) == wanted:
                return polls
            assert found.keys() == {"DATA_LOST"}
            await trio.sleep(poller.SEARCH)
        raise AssertionError(found)

    monkeypatch.setattr(lost_files, "RESCAN_FACTOR", 0)
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with world.filesystem(world.connect("writer"), "v") as fs:
            for n in range(10):
                await write_file(fs, ROOT_INO, b"small%d" % n, b"intact")
            await write_file(fs, ROOT_INO, b"large", Random(1).randbytes(100_000))
        await trio.sleep(1)
        for server in world.nodes(CHUNK):
            ((chunk_id, _),) = server.store.index.after(b"", 10)
            await server.store.drop([chunk_id])
        server.repair.add(chunk_id, "a reader did not find it")
        await trio.sleep(1)
        monitor = ClusterMonitor(world.connect("monitor"))
        assert await poll_until({"DATA_LOST": ["v:/large"]}) > 2
        async with world.filesystem(world.connect("writer"), "v") as fs:
            await fs.unlink(ROOT_INO, b"large")
        await poll_until({"HISTORY_DAMAGED": ["cluster"]})


async def test_the_background_audit_waits_until_a_poll_leaves_work():
    async def is_due_after_poll():
        volumes = (await monitor.poll()).volumes
        with trio.move_on_after(1) as waiting:
            await monitor.audit.wait_due()
        await monitor.audit.run_if_due(volumes)
        return not waiting.cancelled_caught

    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        monitor = ClusterMonitor(world.connect("monitor"))
        assert await is_due_after_poll()
        assert not await is_due_after_poll()
        world.machines[2].crash()
        assert await is_due_after_poll()


@pytest.mark.parametrize("noticed_by", ["read", "fsck", "audit"])
async def test_the_loss_of_a_whole_disk_with_single_replicas_is_noticed(noticed_by):
    async with make_whole_cluster(Random(1)) as world:
        world.chunk_client = partial(world.chunk_client, copies=lambda: 1)
        cluster = world.connect("monitor")
        async with open_registry(cluster) as registry:
            await registry.create("v", {"copies": 1})
        async with world.filesystem(world.connect("writer"), "v") as fs:
            ino = await write_file(fs, ROOT_INO, b"file", Random(1).randbytes(100_000))
        monitor, audit = ClusterMonitor(cluster), LossAudit(cluster)
        volumes = (await monitor.poll()).volumes
        await audit.run_if_due(volumes)
        (machine,) = (m for m in world.machines if len(m.services[CHUNK].store.index))
        machine.crash()
        machine.disks[CHUNK] = SimDisk(Random(1))
        await machine.start()
        if noticed_by == "audit":
            await audit.run_if_due(volumes)
        elif noticed_by == "fsck":
            await losses.lost_files(cluster, "v")
        else:
            async with world.filesystem(world.connect("reader"), "v") as fs:
                with pytest.raises(FsError):
                    await read_file(fs, ino)
        await trio.sleep(2)
        assert subjects(await monitor.poll()) == {"DATA_LOST": ["v:/file"]}


async def test_deleted_segment_files_are_noticed_although_they_stay_open():
    async with make_whole_cluster(Random(1)) as world:
        disk = world.machines[1].disks[CHUNK]
        for name in disk.listdir(SEGMENTS):
            disk.unlink(f"{SEGMENTS}/{name}")
        report = await ClusterMonitor(world.connect("monitor")).poll()
        assert subjects(report) == {"DISK_FAILED": [world.map.name_of(2)]}


async def test_the_collector_learns_of_a_reported_chunk_that_may_be_garbage():
    """The collector lists new chunks with `chunk.arrived`. A missing one appears with length 0."""
    gc_cycle, limit = 1, 10
    async with make_whole_cluster(Random(1)) as world:
        call = partial(world.connect("reader").rpc.call, world.map.address(CHUNK, 1), timeout=9)
        await call("gc.round", (gc_cycle,))
        (cursor, _), _ = await call("chunk.arrived", (b"", gc_cycle, limit))
        await call("chunk.report", (gone := digest(b"gone"),))
        (_, arrived), _ = await call("chunk.arrived", (cursor, gc_cycle, limit))
        assert arrived == ((gone, 0),)


async def test_the_rotation_of_a_user_is_reported_until_it_is_finished():
    async def commands():
        checks = (await monitor.poll()).checks
        return [a.argv for c in checks if c.code == "ROTATION_UNFINISHED" for a in c.commands]

    async with make_whole_cluster(Random(1)) as world:
        cluster = world.connect("operator")
        monitor = ClusterMonitor(cluster)
        kv = KV(cluster, space=CLUSTER_SPACE)
        await kv.put(b"user/bob", Grants(b"only").encode())
        begun = await kv.put(b"user/alice", Grants(b"old", rotating=True).encode())
        for _ in range(2):
            assert await commands() == [("dfs", "user", "finish", "alice")]
        await kv.put(b"user/alice", Grants(b"new").encode(), context=begun.context)
        assert await commands() == []
