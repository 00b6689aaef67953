"""What users of keyspaces see during and after a partition, on whole nodes."""

import contextlib
from dataclasses import replace
from itertools import count
from random import Random

import pytest
import trio

from dfs.base.ids import CLUSTER_SPACE
from dfs.client.keys.store import KeyStore
from dfs.client.kv import KV, partition_of_key
from dfs.client.membership import Membership
from dfs.cluster.changes.edits import Drain, Remove
from dfs.cluster.map import METADATA, ClusterMap
from dfs.cluster.settings import KEY, ClusterSettings
from dfs.errors import Busy, DfsError, UnknownMethod
from dfs.metadata.sync.zones import ZoneSettlement
from dfs.testing.clusters.changing_cluster import first_map
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.kv.calls.keyspace_cluster import KeyspaceCluster
from dfs.testing.simulator.network import SimNetwork


async def retry(call, *args, **options):
    with trio.fail_after(200):
        while True:
            with contextlib.suppress(DfsError):
                return await call(*args, **options)
            await trio.sleep(0.3)


class CutOffScene:
    """The client `small` is in the zone of `host`."""

    def __init__(self, network, cluster, seed):
        self.network, self.cluster, self.host = network, cluster, cluster.hosts[seed % 4]
        self.small, self.large = self.client("small", self.host), cluster.connect("large")

    def client(self, name, host):
        zone = self.cluster.newest.node(host.number).zone
        return KeyStore(self.cluster.connect(name).cluster, self.cluster.nursery, zone=zone)

    def keys(self, number, *, are_local):
        keys, found = (b"k/%d" % n for n in count()), []
        while len(found) < number:
            row = self.cluster.newest.read_replicas(METADATA, partition_of_key(key := next(keys)))
            found += [key] * ((self.host.number in row) == are_local)
        return found

    def split(self):
        rest = [host.name for host in self.cluster.hosts if host is not self.host]
        self.network.partition([["small", self.host.name], ["large", "near", "far", *rest]])

    async def until_out(self, number):
        other = next(host for host in self.cluster.hosts if host is not self.host)
        with trio.fail_after(300):
            while len((m := self.cluster.newest).out(METADATA)) != number or m.phase(METADATA):
                await other.keeper.wait_for(m.epoch + 1)


@contextlib.asynccontextmanager
async def scene(kind, seed=0, zones="abcd", **settings):
    base = first_map(len(zones))
    labels = dict(enumerate(zones, 1))
    nodes = [replace(node, zone=labels.get(node.number, node.zone)) for node in base.nodes]
    initial = ClusterMap.create(base.cluster_id, nodes)
    async with SimNetwork(Random(seed), SimClock()) as network, trio.open_nursery() as nursery:
        cluster = KeyspaceCluster(seed, network, nursery, len(zones), initial)
        await cluster.start()
        stage = CutOffScene(network, cluster, seed)
        await stage.large.create_keyspace(b"k/", kind, **settings)
        await trio.sleep(3)
        yield stage
        nursery.cancel_scope.cancel()


async def test_lone_lww_deletes_on_a_nearly_full_disk_remove_the_values_and_free_the_quota():
    async with scene("lww", level="one", quota=20_000) as stage:
        keys = stage.keys(3, are_local=False)
        for key in keys:
            await stage.large.put(key, bytes(950), level="all")
        await trio.sleep(5)
        assert (await stage.large.keyspaces())[0].entries
        stage.split()
        stage.host.node._disk_watch._usage = lambda: (100 << 30, 14 << 30)
        assert stage.host.node._disk_watch.level().label == "near"
        stage.host.node._disk_watch.charge_keys([1 << 50])  # the whole allowance
        for key in keys:
            await retry(stage.small.delete, key)
        stage.network.heal()
        with trio.fail_after(90):  # A read would remove the values too.
            while True:
                _, entries, size = (await stage.large.keyspaces())[0]
                if entries == size == 0:
                    break
                await trio.sleep(2)
        assert [(await stage.large.get(key, level="all")).values for key in keys] == [()] * 3


async def test_a_node_that_restarts_on_the_smaller_side_says_why_it_refuses():
    async with scene("set", level="one") as stage:
        stage.split()
        stage.host.crash()
        await stage.host.start()
        with pytest.raises(Busy, match=r"is starting.*restore the network") as refused:
            await stage.small.add(b"k/1", b"member")
        assert not refused.value.outcome_unknown


async def delay_handover(host):
    workers = [worker for worker in host.node.workers if worker.name in ("discard", "hints")]
    for worker in workers:
        worker.pause()
    await host.keeper.wait_for(host.cluster.newest.epoch)
    await trio.sleep(3)
    for worker in workers:
        worker.resume()


async def missed_writes(seed, *, is_thorough):
    """Count the reads that miss their zone's last write, while a node goes out and comes back."""
    random, missed = Random(seed), 0
    async with scene("siblings", seed, level="local-quorum") as stage:
        other = random.choice([host for host in stage.cluster.hosts if host is not stage.host])
        near, far = stage.client("near", stage.host), stage.client("far", other)
        *keys, theirs = stage.keys(12, are_local=True)
        await mark_out(stage)
        for key in keys:
            await retry(stage.small.put, key, b"0000")
        await retry(far.put, theirs, b"0000")
        if is_thorough:
            other.crash()
            await other.start()
            missed += (await retry(far.get, theirs)).values != (b"0000",)
            await retry(near.get, keys[0], level="quorum")
            with pytest.raises(DfsError):
                await near.get(keys[0])
        await trio.sleep(5)  # The coordinator gives up its copies for the other replicas.
        stage.cluster.nursery.start_soon(delay_handover, stage.host)
        stage.network.heal()
        await stage.host.keeper.wait_for(stage.cluster.newest.epoch)
        calls = [*((stage.small, key) for key in keys), (far, theirs)]
        for turn in count():
            is_back = not stage.cluster.newest.out(METADATA) and not stage.cluster.newest.transition
            for client, key in random.sample(calls, len(calls)):
                entry = await retry(client.get, key)
                missed += max(entry.values, default=b"") != b"%04d" % turn
                await retry(client.put, key, b"%04d" % (turn + 1), context=entry.context)
            if is_back or not is_thorough:
                break
            await trio.sleep(random.random())
        if is_thorough:  # A settled zone needs no other one.
            await trio.sleep(30)
            stage.split()
            for key in keys:
                missed += b"%04d" % (turn + 1) not in (await retry(stage.small.get, key)).values
    return missed


async def test_local_quorum_sees_the_writes_of_a_node_that_was_marked_out():
    assert await missed_writes(0, is_thorough=False) == 0


@pytest.mark.full
@pytest.mark.parametrize("seed", range(1, 4))
async def test_local_quorum_sees_its_writes_through_restarts_and_the_return_of_the_node(seed):
    assert await missed_writes(seed, is_thorough=True) == 0


@pytest.mark.full
async def test_the_oracle_detects_a_zone_that_does_not_wait(monkeypatch):
    monkeypatch.setattr(ZoneSettlement, "check", lambda *_: None)
    assert await missed_writes(0, is_thorough=False)


async def mark_out(stage):
    await KV(stage.large.cluster, space=CLUSTER_SPACE).put(KEY, ClusterSettings(5.0).encode())
    stage.split()
    await stage.until_out(1)


async def test_a_drained_cut_off_node_closes_its_zone_through_a_restart_until_its_removal_begins():
    async with scene("siblings", level="local-quorum") as stage:
        (key,), near = stage.keys(1, are_local=True), stage.client("near", stage.host)
        members, other = Membership(stage.large.cluster), stage.cluster.hosts[1]
        stage.split()
        await trio.sleep(15)
        await members.change(await members.newest(), [Drain(stage.host.name)])
        await trio.sleep(15)
        other.crash()
        await other.start()
        await trio.sleep(10)
        with pytest.raises(Busy, match=r"local-quorum waits.*bring back or remove"):
            await near.get(key)
        with pytest.raises(Busy, match=r"each-zone waits.*bring back or remove"):
            await stage.large.put(key, b"unseen", level="each-zone")
        await stage.large.put(key, b"v", level="all")
        assert "is closed" in closed_zones(stage)
        await members.change(await members.newest(), [Remove(stage.host.name)])
        assert (await retry(near.get, key)).values == (b"v",)
        await stage.large.put(key, b"w", level="each-zone")
        await trio.sleep(5)
        assert not closed_zones(stage)


@pytest.mark.full
async def test_a_node_that_returns_with_old_rows_serves_while_another_replica_is_down(monkeypatch):
    async with scene("siblings", zones="aabbc") as stage:
        (key,) = stage.keys(1, are_local=True)
        await stage.large.put(key, b"old", level="all")
        await mark_out(stage)
        stage.cluster.hosts[4].crash()
        await stage.large.put(key, b"new")
        monkeypatch.setattr(stage.host.node._discard, "foreign", lambda _: ())  # It is too slow.
        stage.network.heal()
        await stage.until_out(0)
        await trio.sleep(5)
        assert (await stage.large.get(key)).values == (b"new",)


def closed_zones(stage):
    found = (dict(host.node.health.fields()["problems"]) for host in stage.cluster.hosts[1:])
    return "".join(problems.get("QUORUM_PARTIAL", "") for problems in found)


@pytest.mark.full
async def test_a_zones_new_replica_that_has_missed_the_handover_pulls_before_it_serves():
    async with scene("siblings", zones="aabbcc", level="local-quorum") as stage:
        keys, (_, heir, *rest) = stage.keys(5, are_local=True), stage.cluster.hosts
        await mark_out(stage)
        for key in keys:
            await retry(stage.small.put, key, b"v")
        with pytest.raises(Busy, match="bring back or remove"):
            await stage.client("near", heir).get(keys[0])
        await stage.client("far", rest[0]).get(keys[0])
        for host in stage.cluster.hosts:
            for worker in host.node.workers:
                if worker.name in ("anti-entropy", "redundancy"):
                    worker.pause()
        stage.network.heal()
        stage.network.isolate(heir.name)
        await trio.sleep(40)
        assert not stage.host.node.store.scan(b"r")
        stage.network.heal()
        assert [(await retry(stage.small.get, key)).values for key in keys] == [(b"v",)] * 5


@pytest.mark.full
async def test_a_zone_does_not_wait_for_the_pull_of_a_node_of_release_0_4(monkeypatch):
    def unknown(*_):
        raise UnknownMethod("no method sync.zones")

    def as_released(self):
        if self._sync.me != 2:
            return handlers(self)
        self.pause()
        return {"sync.zones": unknown}

    handlers = ZoneSettlement.handlers
    monkeypatch.setattr(ZoneSettlement, "handlers", as_released)
    async with scene("siblings", level="local-quorum") as stage:
        keys = stage.keys(8, are_local=True)
        await mark_out(stage)
        far = stage.client("far", stage.cluster.hosts[1])
        for key in keys:
            await retry(far.put, key, b"v")
