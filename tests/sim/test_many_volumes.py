"""The regular work of mounts and nodes does not grow with the number of volumes."""

import contextlib
from collections import Counter
from random import Random

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.base.codec import pack
from dfs.client.capacity import SPACE_INTERVAL, ClusterWatch, stalled_by_disks, watching
from dfs.client.registry import open_registry
from dfs.errors import NoQuorum, UnknownMethod
from dfs.metadata.journal import schedule
from dfs.metadata.leader import service
from dfs.metadata.leader.checkpoints import checkpointer
from dfs.testing.clusters.changing_cluster import MapCluster, member
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.network import SimNetwork
from tests.support.protocol.changes import put, txn
from tests.unit.metadata.leader import routed_cluster as routing

SPACE_METHODS = ("node.survey", "node.space", "node.status")
VOLUMES = [bytes([n]) * 16 for n in range(1, 9)]


async def add_volumes(world, numbers, **params):
    async with open_registry(world.connect("operator")) as registry:
        return [await registry.create(f"v{n:03}", params) for n in numbers]


def record_replies(cluster, *, unknown=()):
    """Return the bytes of each method's largest reply, updated as `cluster` gets replies."""
    sizes, call = Counter(), cluster.rpc.call

    async def recording(address, method, *args, **options):
        if method in unknown:
            raise UnknownMethod(method)
        reply = await call(address, method, *args, **options)
        sizes[method] = max(sizes[method], len(pack(reply[0])))
        return reply

    cluster.rpc.call = recording
    return sizes


@pytest.mark.full
async def test_the_replies_to_an_idle_mount_do_not_grow_with_the_number_of_volumes():
    async with make_whole_cluster(Random(1)) as world:
        (info,) = await add_volumes(world, [0])
        cluster = world.connect("mount")
        sizes, seen = record_replies(cluster), []
        async with world.filesystem(cluster, info.name), watching(cluster):
            for more in ((), range(1, 31)):
                await add_volumes(world, more)
                sizes.clear()
                await trio.sleep(SPACE_INTERVAL + 1)
                assert await stalled_by_disks(cluster, info.volume_id) == ""
                seen.append(sizes.copy())
        few, many = seen
        # A number may need a longer encoding, but a list of the volumes needs 16 bytes for each.
        assert max((many - few).values(), default=0) < 16, (few, many)
        assert 0 < many["node.space"] < 256


@pytest.mark.parametrize(
    "unknown", [SPACE_METHODS[:n] for n in range(3)], ids=["current", "0.3", "0.2"]
)
async def test_daemons_of_all_releases_report_their_free_space(unknown):
    async with make_whole_cluster(Random(2)) as world, trio.open_nursery() as nursery:
        cluster = world.connect("mount")
        sizes = record_replies(cluster, unknown=unknown)
        watch = ClusterWatch(cluster)
        nursery.start_soon(watch.run)
        await watch.wait_looked()
        nursery.cancel_scope.cancel()
        rooms = [node.status()["disk_room"] for node in world.nodes("chunk")]
        assert watch.capacity()[1] == sum(rooms) // 3 > 0
        assert set(sizes) == {SPACE_METHODS[len(unknown)]}


@pytest.fixture
def no_full_scans(monkeypatch):
    """Disable the safety net, which would hide a missing request for a visit."""
    monkeypatch.setattr(schedule, "FULL_SCAN", 1e9)


@contextlib.asynccontextmanager
async def cluster_with_volumes():
    async with SimNetwork(Random(1), SystemClock()) as network, trio.open_nursery() as nursery:
        cluster, operator = MapCluster(1, network, nursery), network.endpoint("operator")
        await cluster.start()
        for volume in VOLUMES:
            await cluster.create(volume, operator)
            await operator.call(cluster.machines[1].address, "vol.sync", (volume,), timeout=10)
        await trio.sleep(2)
        yield cluster, operator
        nursery.cancel_scope.cancel()


async def count_visits(cluster, seconds):
    """Count how often the nodes look up the journal of one of `VOLUMES` or tick its service."""
    counts = Counter()

    def counting(name, function, volume_of):
        def counted(*args):
            counts[name] += volume_of(*args) in VOLUMES
            return function(*args)

        return counted

    with pytest.MonkeyPatch.context() as patch:
        for machine in cluster.live():
            journals = machine.node.journals
            patch.setattr(journals, "get", counting("lookups", journals.get, lambda v: v))
        tick = counting("ticks", service.VolumeService.tick, lambda s, _: s.replica.volume)
        patch.setattr(service.VolumeService, "tick", tick)
        await trio.sleep(seconds)
    return counts["lookups"], counts["ticks"]


@pytest.mark.full
async def test_idle_volumes_are_visited_only_by_the_full_scan(monkeypatch):
    monkeypatch.setattr(schedule, "FULL_SCAN", 20.0)
    async with cluster_with_volumes() as (cluster, _):
        assert await count_visits(cluster, 10) == (0, 0)
        assert await count_visits(cluster, 15) == (3 * len(VOLUMES), 3 * len(VOLUMES))


@pytest.mark.full
@pytest.mark.usefixtures("no_full_scans")
async def test_a_new_map_moves_idle_journals_and_then_the_visits_stop():
    async with cluster_with_volumes() as (cluster, operator):
        old = cluster.newest
        assert await cluster.propose(operator, old.begin([*old.nodes, member(4)]))
        await trio.sleep(1)  # the first attempts find the new node down
        await cluster.add_machine(4)
        for _ in range(120):
            await trio.sleep(1)
            if cluster.newest.transition is None:
                break
        assert cluster.newest.transition is None
        await trio.sleep(15)  # a former member that missed the move notices it after timeouts
        replicas = {volume: cluster.newest.volume_replicas(volume) for volume in VOLUMES}
        assert any(4 in numbers for numbers in replicas.values())
        for volume, numbers in replicas.items():
            for number in numbers:
                journal = cluster.machines[number].node.journals.get(volume)
                assert set(journal.members) == set(numbers)
        assert await count_visits(cluster, 5) == (0, 0)


@pytest.mark.usefixtures("no_full_scans")
@pytest.mark.parametrize("event", ["nothing", "failover", "failed checkpoint"])
async def test_timers_of_a_volume_without_new_entries_still_fire(monkeypatch, event):
    monkeypatch.setattr(checkpointer, "CHECKPOINT_AGE", 8.0)
    monkeypatch.setattr(service, "SESSION_TTL", 15.0)
    async with routing.cluster() as c:
        client = await routing.opened(c)
        seq, _ = await client.commit(txn(put(5)))
        await trio.sleep(3)
        first, second, _ = routing.replicas_of(c)
        volumes = c.nodes[second if event == "failover" else first].node.homes
        replica = volumes.find(routing.VOLUME)
        if event == "failover":
            c.nodes[first].crash()
            await replica.take_over()
        elif event == "failed checkpoint":
            checkpoints = volumes._volumes.service(routing.VOLUME)._checkpoints
            builder = checkpoints._builder

            async def fail_once(*_):
                checkpoints._builder = builder
                raise NoQuorum("for the test")

            checkpoints._builder = fail_once
        core = replica.term.core
        assert core.covered < seq
        await trio.sleep(9.5)
        assert core.covered >= seq
        assert core.sessions
        await trio.sleep(20)
        assert not core.sessions


async def test_large_checkpoints_of_one_node_take_turns(monkeypatch):
    monkeypatch.setattr(checkpointer, "CHECKPOINT_AGE", 2.0)
    monkeypatch.setattr(checkpointer, "LARGE_BYTES", 0)
    read, reading, counts = checkpointer.Checkpointer._next_entries, set(), []

    async def slowly(self, core):
        reading.add(self)
        counts.append(len(reading))
        await trio.sleep(2)
        reading.remove(self)
        return await read(self, core)

    monkeypatch.setattr(checkpointer.Checkpointer, "_next_entries", slowly)
    async with routing.cluster() as c:
        replicas = []
        for volume in VOLUMES[:5]:
            await c.create(volume)
            await trio.sleep(0.1)
            replicas.append(c.nodes[1].node.homes.find(volume))
            await replicas[-1].take_over()
        await trio.sleep(15)
        assert all(replica.term.core.covered for replica in replicas)
        assert max(counts) == checkpointer.TURNS


async def test_node_reports_the_index_memory_that_its_store_needs(monkeypatch):
    monkeypatch.setattr(
        "dfs.metadata.store.tables.table.SSTable.memory_needed", lambda *_: 103 << 20
    )
    async with routing.cluster() as c:
        node = c.nodes[1].node
        await node.store.batch([(b"key", b"value")])
        await node.store.flush()
        statistics = node.store.statistics()
        limits = node._limits(statistics["index_needed"], statistics["index_budget"])
        assert ("MiB of index memory (option index-memory)", 103, 128) in limits
