"""Volume states, `ok-to-stop` and readiness, compared with what a client can really do."""

import contextlib
from collections import namedtuple
from itertools import count
from random import Random
from types import SimpleNamespace

import pytest
import trio

from dfs.admin.status import ask_daemons
from dfs.base import ids
from dfs.base.ids import ROOT_INO, SYSTEM_VOLUME, Scheme
from dfs.chunkserver import status
from dfs.client.kv import KV
from dfs.client.paths import read_path, write_path
from dfs.client.registry import open_registry, open_volume_by_name
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.snapshots import create_snapshot, delete_snapshot, find_snapshot
from dfs.cluster.map import CHUNK, METADATA
from dfs.errors import ConfigError, DfsError, StoreFailed
from dfs.kubernetes.exposure import find_exposure
from dfs.metadata.sync.workers import AntiEntropyWorker, DigestCheck, HintDelivery, StorageRepair
from dfs.monitor import census, loss_audit, lost_files
from dfs.monitor.census import CensusTaker
from dfs.monitor.poller import ClusterMonitor
from dfs.monitor.stopping import objections
from dfs.system import scratch
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.disk import SimDisk
from dfs.volume.items import extent_key
from tests.support.plugins.tiers import tiered

CODED = Scheme(2, 1)
STAGED = ("AUTHENTICATION_OFF", "WORKER_PAUSED")  # the checks that the set-up itself raises

Health = namedtuple("Health", "codes volumes")


@pytest.fixture(autouse=True)
def short_stripes(monkeypatch):
    monkeypatch.setattr(ids, "MIN_STRIPE", 50_000)


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(census, "USES", 2)
    monkeypatch.setattr(scratch, "IN_MEMORY", 2)


class Stage:
    """A simulated cluster whose chunkservers can be stopped and emptied."""

    def __init__(self, world):
        self.world = world
        self.files = {}
        self.clients = count()

    def connect(self):
        return self.world.connect(f"client{next(self.clients)}")

    async def write(self, volume):
        files = self.files.setdefault(volume, {})
        name = b"f%d" % len(files)
        data = self.world.random.randbytes(70_000)
        async with self.world.filesystem(self.connect(), volume) as fs:
            await write_path(fs, name, data)
        files[name] = data

    async def can_write(self, volume):
        try:
            await self.write(volume)
        except DfsError:
            return False
        return True

    async def can_read(self, volume):
        async with self.world.filesystem(self.connect(), volume, mode="ro") as fs:
            try:
                return {x: await read_path(fs, x) for x in self.files[volume]} == self.files[volume]
            except DfsError:
                return False

    def server(self, number):
        return self.world.machines[number - 1].services[CHUNK]

    def holders(self):
        """The numbers of the chunkservers that store any chunk."""
        return [m.number for m in self.world.machines if len(self.server(m.number).store.index)]

    def stop(self, *numbers):
        for number in numbers:
            self.server(number)._env.rpc.close()

    async def restart_all(self, emptied=()):
        """Restart every daemon, and keep the chunkservers from fetching anything."""
        for machine in self.world.machines:
            machine.crash()
        for machine in self.world.machines:
            if machine.number in emptied:
                machine.disks[CHUNK] = SimDisk(Random(1))
            await machine.start()
            self.server(machine.number).catch_up.pause()
        await trio.sleep(5)

    async def health(self, monitor=None):
        """Return the subjects by code, and the health by volume, as a new observer sees them."""
        self.report = report = await (monitor or ClusterMonitor(self.connect())).poll()
        codes = {c.code: [*c.details] for c in report.checks if c.code not in STAGED}
        return Health(codes, {volume.name: volume.health for volume in report.volumes})

    def advised(self):
        return [" ".join(advice.argv) for c in self.report.checks for advice in c.commands]

    async def costs(self, *numbers, role=CHUNK, erase=False):
        """The objections of `ok-to-stop` to stopping these nodes, as (cost, subject)."""
        names = [*map(self.world.map.name_of, numbers)]
        found = await objections(self.connect(), names, role=role, erase=erase)
        return {(objection.cost, objection.subject) for objection in found}


@contextlib.asynccontextmanager
async def staged(machines=3, seed=1, **volumes):
    """Each volume has the given redundancy and one file: `v=1` has one copy, `v=0` the default."""
    schemes = [CODED] if CODED.redundancy() in volumes.values() else []
    async with make_whole_cluster(Random(seed), machines=machines, schemes=schemes) as world:
        stage = Stage(world)
        async with open_registry(stage.connect()) as registry:
            for name, redundancy in volumes.items():
                await registry.create(name, {"copies": redundancy} if redundancy else {})
                await stage.write(name)
        await trio.sleep(5)
        yield stage


@pytest.mark.sweep(tiered(range(4), default=0))
async def test_health_and_ok_to_stop_agree_with_reads_and_writes(seed):
    random = Random(seed)
    async with staged(5, seed, one=1, two=2, three=0, coded=CODED.redundancy()) as stage:
        emptied = random.sample(range(1, 6), random.randrange(3))
        await stage.restart_all(emptied)
        _, before = await stage.health()
        stopped = random.sample(range(1, 6), 1 + seed % 4)
        feared = {subject for _, subject in await stage.costs(*stopped)}
        stage.stop(*stopped)
        _, after = await stage.health()
        for name, health in after.items():
            can = await stage.can_read(name), await stage.can_write(name)
            assert (health.readable, health.writable) == can, name
            assert (health.state in ("healthy", "degraded")) == all(can), name
            if before[name].state == "damaged":
                assert not can[0], name
            else:
                assert (name not in feared) == all(can), name


async def test_a_snapshot_that_was_lost_in_a_power_cut_is_reported_until_it_is_deleted():
    async with staged(v=CODED.redundancy(), other=0) as stage:
        async with open_registry(stage.connect()) as registry:
            await create_snapshot(registry, "v", "old")
        await stage.restart_all(emptied=(1, 2))
        codes, health = await stage.health()
        assert codes["DATA_LOST"] == ["v:/f0", "v@old"]
        assert (health["v"].state, health["other"].state) == ("damaged", "degraded")
        assert {"dfs rm v:/f0", "dfs snapshot delete v old"} < {*stage.advised()}
        async with stage.world.filesystem(stage.connect(), "v") as fs:
            await fs.unlink(ROOT_INO, b"f0")
        await trio.sleep(1)
        codes, health = await stage.health()
        assert codes["DATA_LOST"] == ["v@old"]
        assert (health["v"].state, health["v"].readable) == ("damaged", True)
        async with open_registry(stage.connect()) as registry:
            await delete_snapshot(registry, "v", "old")
        for number in (1, 2):
            stage.server(number).catch_up.resume()
        await trio.sleep(5)
        codes, health = await stage.health()
        assert (codes, {x.state for x in health.values()}) == ({}, {"healthy"})


@pytest.mark.full
@pytest.mark.parametrize("mutant", [False, True])
async def test_a_long_audit_is_shared_and_no_restart_leaves_it_valid(mutant, monkeypatch):
    async def slow(*args, take=CensusTaker.take):
        await trio.sleep(30)
        return await take(*args)

    async def publish():
        await worker.run_if_due(stage.report.volumes)
        address = stage.world.map.address(METADATA, 1)
        await stage.connect().rpc.call(address, "health.report", ({},), worker.encode(), timeout=9)

    monkeypatch.setattr(CensusTaker, "take", slow)
    if mutant:
        monkeypatch.setattr(loss_audit, "_basis", lambda _seen: b"ignores restarts")
    async with staged(v=1) as stage:
        monitor = ClusterMonitor(stage.connect())
        worker = loss_audit.LossAudit(stage.connect())
        codes, health = await stage.health(monitor)
        assert (codes, health["v"].state) == ({"DATA_UNCHECKED": ["v"]}, "unknown")
        await publish()
        assert (await stage.health(monitor)).codes == {}
        await stage.restart_all(emptied=stage.holders())
        assert (await stage.health(monitor)).codes == ({} if mutant else {"DATA_UNCHECKED": ["v"]})
        await publish()
        assert (await stage.health(monitor)).volumes["v"].state == (
            "healthy" if mutant else "damaged"
        )


@pytest.mark.full
async def test_data_on_stand_ins_is_available_and_protected():
    async with staged(6, v=0) as stage:
        first, *others = stage.holders()
        spare = [n for n in range(1, 7) if n not in stage.holders()]
        stage.stop(*others, *spare[1:])
        for _ in range(6):
            await stage.write("v")
        codes, health = await stage.health()
        assert stage.report.status["available"]
        assert (health["v"].state, stage.report.verdict.name) == ("degraded", "WARNING"), codes
        assert await stage.costs(spare[0], erase=True) == {("availability", "v")}
        assert ("data", "v") in await stage.costs(first, erase=True)


@pytest.mark.full
@pytest.mark.parametrize("redundancy", [0, CODED.redundancy()])
async def test_an_emptied_server_is_not_relied_on_before_it_has_caught_up(redundancy):
    async with staged(4, v=redundancy) as stage:
        empty, *others = stage.holders()
        others = others[:1] if redundancy else others
        assert await stage.costs(*others, erase=True) == set()
        await stage.restart_all(emptied=[empty])
        server = stage.server(empty)
        assert "catching up" in server.health.catching_up()
        assert (await stage.health()).codes == {"RECOVERING": [stage.world.map.name_of(empty)]}
        assert await stage.costs(*others, erase=True) == {("data", "v")}
        server.catch_up.resume()
        await trio.sleep(5)
        assert server.health.catching_up() == ""
        assert await stage.costs(*others, erase=True) == set()


@pytest.mark.full
@pytest.mark.parametrize(
    ("down", "emptied", "ready"), [({3}, [1], False), ({2, 3}, [], True), ({2, 3}, [1], False)]
)
async def test_readiness_waits_for_stopped_servers_only_when_empty(down, emptied, ready):
    async with staged(v=0) as stage:
        await stage.restart_all(emptied)
        stage.stop(*down)
        server = stage.server(1)
        server.catch_up.completeness.peer_status = lambda n: "dead" if n in down else "alive"
        server.catch_up.resume()
        await trio.sleep(100)
        assert (server.health.catching_up() == "") == ready
        server.catch_up.completeness.peer_status = lambda _n: "alive"
        assert stage.world.map.name_of(3) in server.health.catching_up()


@pytest.mark.full
async def test_a_dead_disk_with_the_only_copy_is_named_and_must_not_be_erased():
    async with staged(v=1) as stage:
        earlier = ClusterMonitor(stage.connect())
        await earlier.poll()
        await earlier.disks.save()
        await stage.restart_all()
        (holder,) = stage.holders()
        path = stage.server(holder).status()["disk_path"]
        name = stage.world.map.name_of(holder)
        stage.stop(holder)
        codes, health = await stage.health()
        assert (codes["DATA_UNAVAILABLE"], health["v"].state) == (["v"], "unavailable")
        assert f"its disk is {path} on" in stage.report.checks[1].details[name]
        assert f"dfs node disk replace {name}" in stage.advised()
        assert await stage.costs(holder) == set()
        assert await stage.costs(holder, erase=True) == {("data", "v")}
        with pytest.raises(ConfigError, match="no node or host"):
            await stage.costs(9)


@pytest.mark.full
async def test_the_copies_on_a_failed_disk_count_only_while_they_can_be_read():
    async def unreadable(*_args):
        raise StoreFailed("input/output error")

    async with staged(v=1) as stage:
        server = stage.server(*stage.holders())
        server.health.add(lambda: "it is read-only", code="DISK_FAILED")
        assert (await stage.health()).volumes["v"].state == "degraded"
        server.store.read = unreadable
        assert (await stage.health()).volumes["v"].state == "unavailable"


@pytest.mark.full
async def test_a_volume_depends_on_its_own_journal_and_tree_nodes():
    async with staged(7, v=0) as stage:
        world = stage.world
        key = (await open_volume_by_name(stage.connect(), "v")).volume_id
        async with open_registry(stage.connect()) as registry:
            await create_snapshot(registry, "v", "old")
        own, system = (set(world.map.volume_replicas(x)) for x in (key, SYSTEM_VOLUME))
        pairs = (set(row[:2]) for row in world.map.tables[0])
        pair = next(x for x in pairs if len(x & own) < 2 and len(x & system) < 2)
        assert await stage.costs(min(own), role=METADATA) == set()
        assert await stage.costs(*pair, role=METADATA) == {("availability", "cluster")}
        assert ("availability", "v") in await stage.costs(*sorted(own)[:2], role=METADATA)
        for number in pair:
            world.machines[number - 1].crash()
        codes, health = await stage.health()
        assert "QUORUM_PARTIAL" in codes
        assert (health["v"].readable, health["v"].writable) == (True, True)
        assert stage.report.status["available"]
        assert await stage.can_read("v")
        for number in own:
            world.machines[number - 1].crash()
        assert "NO_QUORUM" in (await stage.health()).codes
        assert not stage.report.status["available"]


@pytest.mark.full
async def test_lost_tree_nodes_damage_a_volume():
    async with staged(v=0) as stage:
        async with open_registry(stage.connect()) as registry:
            await create_snapshot(registry, "v", "old")
            root = (await find_snapshot(registry, "v", "old")).root
        for node in stage.world.nodes(METADATA):
            node.blobs.get = lambda name, get=node.blobs.get: None if name == root else get(name)
        codes, health = await stage.health()
        assert (codes["DATA_LOST"], health["v"].state) == (["v", "v@old"], "damaged")


async def volume_id(stage, name):
    async with open_registry(stage.connect()) as registry:
        return (await registry.find(name)).volume_id


async def hide_root(stage, monkeypatch, hidden):
    """Make the daemons deny the root of volume `one` whenever `hidden(number of the pass)`."""
    volume = await volume_id(stage, "one")
    passes = []
    root = (await force_checkpoint(stage.connect(), volume, deadline=30)).root
    await trio.sleep(5)
    held_by = CensusTaker._held_by
    one_pass = CensusTaker._pass

    async def counted(self, key):
        passes.append(key)
        return await one_pass(self, key)

    async def without_root(self, *args):
        held = await held_by(self, *args)
        return [name for name in held if name != root or not hidden(passes.count(volume))]

    monkeypatch.setattr(CensusTaker, "_pass", counted)
    monkeypatch.setattr(CensusTaker, "_held_by", without_root)


@pytest.mark.full
async def test_a_lost_tree_node_does_not_allow_erasing_the_only_copy_of_a_file(monkeypatch):
    async with staged(one=1) as stage:
        await hide_root(stage, monkeypatch, lambda _: True)
        assert await stage.costs(*stage.holders(), erase=True) == {("unknown", "one")}


@pytest.mark.full
@pytest.mark.parametrize("current", [False, True])
async def test_an_audit_finishes_although_a_tree_is_collected_in_every_pass(monkeypatch, current):
    async with staged(one=1) as stage:
        walk = CensusTaker._walk
        held_by = CensusTaker._held_by
        walks = []
        collected = set()
        volume = await volume_id(stage, "one")
        await force_checkpoint(stage.connect(), volume)
        if not current:
            async with open_registry(stage.connect()) as registry:
                await create_snapshot(registry, "one", "s")

        async def overtaken(self, found, its_walk, trees, is_current):
            if is_current == current and its_walk not in walks:
                walks.append(its_walk)
                collected.update(tree.root for tree in trees)
                await stage.write("one")
                await force_checkpoint(stage.connect(), volume)
                if not current:
                    async with open_registry(stage.connect()) as registry:
                        await delete_snapshot(registry, "one", "s")
                        await create_snapshot(registry, "one", "s")
            await walk(self, found, its_walk, trees, is_current)

        async def remaining(*args):
            return [name for name in await held_by(*args) if name not in collected]

        monkeypatch.setattr(CensusTaker, "_walk", overtaken)
        monkeypatch.setattr(CensusTaker, "_held_by", remaining)
        _, volumes = await stage.health()
        assert (volumes["one"].state, len(walks), len(collected)) == ("healthy", 1, 1)


@pytest.mark.full
async def test_health_says_so_if_it_names_only_some_damaged_files(monkeypatch):
    monkeypatch.setattr(lost_files, "MAX_FILES", 1)
    async with staged(one=1) as stage:
        await stage.write("one")
        await stage.restart_all(stage.holders())
        codes, _ = await stage.health()
        assert sorted(codes["DATA_LOST"]) == ["cluster", "one:/f0"]


@pytest.mark.full
async def test_health_names_the_files_of_lost_chunks_that_no_list_has(monkeypatch):
    monkeypatch.setattr(loss_audit, "MAX_LOST", 1)
    monkeypatch.setattr(status, "MAX_LOST_IDS", 1)
    async with staged(one=1) as stage:
        await stage.write("one")
        await stage.restart_all(stage.holders())
        codes, _ = await stage.health()
        assert sorted(codes["DATA_LOST"]) == ["one:/f0", "one:/f1"]


@pytest.mark.parametrize("disturbed", [1, 2])
@pytest.mark.full
async def test_a_tree_that_vanishes_during_one_pass_does_not_hide_a_loss(monkeypatch, disturbed):
    async with staged(one=1) as stage:
        await stage.restart_all(stage.holders())
        await hide_root(stage, monkeypatch, lambda number: number == disturbed)
        _, volumes = await stage.health()
        assert volumes["one"].state == "damaged"


@pytest.mark.full
async def test_a_stale_journal_does_not_allow_erasing_the_only_copy_of_a_file():
    async with staged(5) as stage:
        world = stage.world
        system = set(world.map.volume_replicas(SYSTEM_VOLUME))
        async with open_registry(stage.connect()) as registry:
            for name in "abcdefgh":
                await registry.create(name, {"copies": 1})
                row = world.map.volume_replicas((await registry.find(name)).volume_id)
                if len(system.intersection(row)) < 3:
                    break
        *current, stale = sorted(row, key=system.__contains__)
        await trio.sleep(5)
        world.machines[stale - 1].crash()
        others = set(range(1, 6)).difference(row)
        while True:
            holders = [n for n in others if len(stage.server(n).store.index)]
            if holders:
                break
            await stage.write(name)
        for number in current:
            world.machines[number - 1].crash()
        await world.machines[stale - 1].start()
        await trio.sleep(5)
        assert ("unknown", name) in await stage.costs(min(holders), erase=True)


@pytest.mark.full
async def test_a_malformed_item_in_a_restore_point_does_not_stop_the_audit(monkeypatch):
    async with staged(one=1) as stage:
        async with open_registry(stage.connect()) as registry:
            await create_snapshot(registry, "one", "old")
        await trio.sleep(5)
        leaf = SimpleNamespace(level=0, keys=[extent_key(999, 0)], values=[b"\xff"])
        monkeypatch.setattr(census, "decode", lambda _: leaf)  # A leader would refuse the item.
        _, volumes = await stage.health()
        assert volumes["one"].state == "healthy"


@pytest.mark.full
@pytest.mark.parametrize(
    ("redundancy", "down"), [(2, False), (2, True), (CODED.redundancy(), False)]
)
async def test_a_corrupt_last_copy_does_not_allow_erasing_the_good_one(redundancy, down):
    async with staged(v=redundancy) as stage:
        erased, rotten, *_ = stage.holders()
        if down:
            stage.stop(erased)
        assert await stage.costs(erased, erase=True) == set()
        ((_, entry),) = stage.server(rotten).store.index.after(b"", 9, 0)
        disk = stage.world.machines[rotten - 1].disks[CHUNK]
        disk.flip(f"segments/{entry.segment:08d}.seg", entry.offset + entry.stored // 2)
        assert await stage.costs(erased, erase=True) == {("data", "v")}
        await trio.sleep(10)  # The check has started the repair, which needs the good copy.
        assert bool(await stage.costs(erased, erase=True)) == down


@pytest.mark.full
@pytest.mark.parametrize("dropped", [False, True])
async def test_a_node_with_undelivered_key_value_writes_must_not_be_erased(dropped):
    async with staged() as stage:
        first, *others = stage.world.machines
        node = first.services[METADATA]
        for each in stage.world.nodes(METADATA):
            await DigestCheck(each._env, each.sync).run_once()
        for machine in others:
            machine.crash()
        await KV(stage.connect()).put(b"key", b"the only copy", level="one")
        await trio.sleep(10)
        for machine in others:
            if dropped:
                await node.sync.run(node.sync.hints.drop(machine.number, node.sync.now()))
            await machine.start()
        await trio.sleep(3)
        assert await stage.costs(1, role=METADATA) == set()
        assert await stage.costs(1, role=METADATA, erase=True) == {("data", "cluster")}
        await trio.sleep(30)
        if dropped:  # The node has kept the hints that no majority could take.
            assert node.sync.hints.waiting()
            await AntiEntropyWorker(node._env, node.sync).run_once()
        await HintDelivery(node._env, node.sync).run_once()
        assert await stage.costs(1, role=METADATA, erase=True) == set()
        first.crash()
        assert [*(await KV(stage.connect()).get(b"key")).values] == [b"the only copy"]


@pytest.mark.full
async def test_health_warns_until_a_node_has_compared_its_keys_with_its_peers():
    async with staged() as stage:
        *peers, node = stage.world.nodes(METADATA)
        node.entropy = AntiEntropyWorker(node._env, node.sync)
        node.entropy.expect_exchanges(stage.world.map)
        assert "RECOVERING" not in (await stage.health()).codes
        await trio.sleep(61)
        for other in (node, *peers):  # An exchange fails until both sides have their digests.
            assert (await stage.health()).codes.get("RECOVERING") == ["n3"]
            await DigestCheck(other._env, other.sync).run_once()
            await node.entropy.run_once()
        assert "RECOVERING" not in (await stage.health()).codes


@pytest.mark.full
async def test_a_clean_audit_does_not_vouch_for_later_writes_in_an_outage():
    async with staged() as stage:
        async with open_registry(stage.connect()) as registry:
            await registry.create("v", {})
        stage.stop(3)
        await trio.sleep(5)
        monitor = ClusterMonitor(stage.connect())
        assert (await stage.health(monitor)).volumes["v"].state == "healthy"
        await stage.write("v")
        await trio.sleep(60)
        assert (await stage.health(monitor)).volumes["v"].state == "degraded"


@pytest.mark.full
async def test_a_synced_write_that_only_the_intent_log_has_is_not_erased():
    async with staged() as stage:
        async with open_registry(stage.connect()) as registry:
            await registry.create("v", {"copies": 1})
        async with stage.world.filesystem(stage.connect(), "v", mode="rwx", delegate=True) as fs:
            for size in (*range(1, 12), 70_000):  # The first syncs open the intent log.
                await trio.sleep(0.02)
                await write_path(fs, b"file", stage.world.random.randbytes(size))
                await fs.session.sync()
            assert fs.session.statistics()["intents"]
            assert await stage.costs(*stage.holders(), erase=True) == {("data", "v")}


@pytest.mark.full
async def test_an_eviction_exposes_only_single_copies_and_flushes_their_clients():
    async with staged(one=1, two=2, three=0, coded=CODED.redundancy()) as stage:
        async with stage.world.filesystem(stage.connect(), "one") as fs:
            handle = await fs.open((await fs.lookup(ROOT_INO, b"f0")).ino, writable=True)
            await fs.write(handle, 0, b"unsynced")
            assert fs.handles.file(handle).file.buffer
            assert await find_exposure(stage.connect(), flush=True) == (False, {"one"}, "")
            assert not fs.handles.file(handle).file.buffer
        stage.stop(1)
        for name in ("two", "three", "coded"):
            assert await stage.can_write(name)
            assert await stage.can_read(name)


@pytest.mark.full
async def test_a_replica_that_refuses_partitions_cannot_stand_in_for_another(monkeypatch):
    async def idle(_worker):
        return 0

    monkeypatch.setattr(StorageRepair, "run_once", idle)
    async with staged() as stage:
        marks = stage.world.machines[0].services[METADATA].sync.pull_first
        marks.begin([7])
        assert await stage.costs(2, role=METADATA) == {("availability", "cluster")}
        assert await stage.costs(2, role=METADATA, erase=True) == {("data", "cluster")}
        assert await stage.costs(2, role=CHUNK) == set()
        assert await stage.costs(1, role=METADATA) == set()
        marks.finish([7])
        assert await stage.costs(2, role=METADATA) == set()


@pytest.mark.full
async def test_the_node_that_bridges_a_cut_link_is_not_ok_to_stop(monkeypatch):
    async def with_gossip(cluster):  # The simulated daemons run none.
        node_map, answers, status = await ask_daemons(cluster)
        for answer in answers.values():
            answer["awake"] = 60.0
        answers[1, METADATA]["cut_links"] = ((2, METADATA, 30.0),)
        return node_map, answers, status

    async with staged() as stage:
        assert await stage.costs(3, role=METADATA) == set()
        monkeypatch.setattr("dfs.monitor.stopping.ask_daemons", with_gossip)
        assert await stage.costs(3, role=METADATA) == {("availability", "cluster")}
        assert await stage.costs(3, role=CHUNK) == set()
        assert await stage.costs(2, role=METADATA) == set()
