"""Stray bytes leave the metadata, and aged files become sequential, with or without a writer."""

import pytest
import trio

from dfs.client.data import stray_extents
from dfs.client.data.rewriting import cleaning, draining
from dfs.client.opening import is_clone
from dfs.client.registry import open_registry
from dfs.client.snapshots import clone_volume, create_snapshot, list_snapshots
from dfs.errors import NoQuorum
from dfs.metadata.cleaning_job import clean_volume
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.metadata.sums import service
from dfs.metadata.sums.service import SumsService
from dfs.metadata.sums.table import SumsTable
from dfs.volume import ageing
from tests.sim.aged_tables import LIMIT, PAGE, Tables
from tests.sim.quota_cluster import quota_cluster
from tests.sim.space_support import leave_dead_pages, shrink_allowance, sums
from tests.support.plugins.pinned import violates
from tests.support.plugins.tiers import tiered


@pytest.fixture
def jobs(monkeypatch):
    """The volumes for which a node has started its job. A simulated node has no processes."""
    started, start = [], SumsService.start

    async def record(volume):
        started.append(volume)

    def start_with_job(self, nursery):
        self._clean = record
        start(self, nursery)

    monkeypatch.setattr(SumsService, "start", start_with_job)
    return started


@pytest.fixture
def room(monkeypatch):
    """Its only element is the spare room, which no collector reports in these tests."""
    size = [1 << 30]

    async def spare_room(*_):
        return size[0]

    monkeypatch.setattr(service, "spare_room", spare_room)
    return size


async def collect(cluster):
    counts = RefCounts(":memory:")
    await GcCycle(cluster.operator, counts).run()
    counts.close()


@pytest.mark.sweep(tiered(range(6), default=1))
async def test_a_writer_bounds_the_inline_bytes_of_all_its_files(monkeypatch, seed):
    monkeypatch.setattr(stray_extents, "LIMIT", LIMIT)
    options = [{"mode": "rwx"}, {"delegate": False}, {}][seed % 3]
    async with quota_cluster(seed) as cluster:
        async with cluster.client(**options) as client:
            tables = await Tables().create(client, 8, 5 * PAGE, seed)
            await tables.scatter(client.fs, 60)
            if seed % 2:
                cluster.first_replica().crash()
                await cluster.first_replica().start()
            await tables.scatter(client.fs, 60)
            await trio.sleep(3)
            assert await tables.stray(client.fs) <= LIMIT
        await tables.check(cluster)


@pytest.mark.full
async def test_without_draining_the_inline_bytes_stay(monkeypatch):
    monkeypatch.setattr(stray_extents.StrayExtents, "add", lambda *_: None)
    with violates("<= LIMIT"):
        await test_a_writer_bounds_the_inline_bytes_of_all_its_files(monkeypatch, 0)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(3))
async def test_draining_never_undoes_the_writes_of_another_client(monkeypatch, seed):
    monkeypatch.setattr(stray_extents, "LIMIT", 0)
    monkeypatch.setattr(draining, "SETTLE", 0.001)
    async with quota_cluster(seed) as cluster:
        async with cluster.client(delegate=False) as x, cluster.client("y", delegate=False) as y:
            tables = await Tables().create(x, 1, 5 * PAGE, seed)
            for client in (x, y) * 40:
                await tables.scatter(client.fs, 1)
        await tables.check(cluster)


@pytest.mark.full
async def test_a_writer_that_outruns_draining_uploads_its_own_chunks(monkeypatch):
    async def fail(*_, **_options):
        raise NoQuorum("no progress")

    monkeypatch.setattr(stray_extents, "LIMIT", PAGE)
    monkeypatch.setattr(stray_extents, "CEILING", LIMIT)
    async with quota_cluster() as cluster, cluster.client(mode="rwx") as client:
        tables = await Tables().create(client, 8, 5 * PAGE)
        with monkeypatch.context() as patch:
            patch.setattr(draining.ExtentMover, "move", fail)
            await tables.scatter(client.fs, 80)
            assert PAGE < await tables.stray(client.fs) <= LIMIT + PAGE
        await trio.sleep(draining.RETRY_DELAY + 2)
        assert await tables.stray(client.fs) <= PAGE


@pytest.mark.full
async def test_a_session_drains_when_it_ends_including_files_that_were_small():
    async with quota_cluster() as cluster:
        async with cluster.client(mode="rwx") as client:
            tables = await Tables().create(client, 4, PAGE)
            for ino in tables.contents:
                for n in range(1, 5):
                    await tables.write(client.fs, ino, [(n * PAGE, PAGE)])
        assert [e.data for e in await tables.check(cluster)] == [None] * 4


@pytest.mark.full
async def test_the_cluster_moves_what_writers_have_left_but_no_small_files(monkeypatch, jobs):
    monkeypatch.setattr(ageing, "MAX_STRAY", LIMIT)
    monkeypatch.setattr(draining, "LEFT_BEHIND", 1 << 40)
    async with quota_cluster() as cluster:
        async with cluster.client() as client:
            await client.write_bytes("small", b"stays")
            tables = await Tables().create(client, 8, 5 * PAGE)
            await tables.scatter(client.fs, 60)
        await collect(cluster)
        await trio.sleep(5)
        assert jobs == [cluster.volume]
        await clean_volume(cluster.world.connect("cleaner"), cluster.volume)
        assert (await sums(cluster)).space.inline == len(b"stays")
        await tables.check(cluster)


@pytest.mark.full
async def test_a_client_cleans_with_a_node_that_names_no_places(monkeypatch):
    shrink_allowance(monkeypatch)
    plan = SumsTable.cleaning_plan
    monkeypatch.setattr(cleaning, "FIRST_MARGIN", 1 << 40)
    monkeypatch.setattr(
        SumsTable, "cleaning_plan", lambda table: plan(table)._replace(places=None, stray=None)
    )
    async with quota_cluster() as cluster, cluster.client() as client:
        await leave_dead_pages(client.fs)
        assert (await sums(cluster)).space.excess
        await client.fs.files.cleaner.clean()
        assert not (await sums(cluster)).space.excess


@pytest.mark.full
async def test_a_writer_defragments_once_when_there_is_room(room):
    async with quota_cluster() as cluster, cluster.client(mode="rwx") as client:
        fs, size = client.fs, 2 << 20
        tables = await Tables().create(client, 1, size)
        await tables.age(fs)
        before = await client.stat("table0")
        room[0] = 0
        await trio.sleep(200)
        assert len(await tables.extents(fs)) > 90
        room[0] = 1 << 30
        await trio.sleep(70)
        assert len(await tables.check(cluster)) == 1
        assert fs.files.defragmenter.bytes_copied == size
        after = await client.stat("table0")
        assert (after.mtime, after.ctime) == (before.mtime, before.ctime)
        await sums(cluster)
        assert not await fs.files.defragmenter.defragment()


@pytest.mark.full
@pytest.mark.usefixtures("room")
@pytest.mark.parametrize("has_clone", [False, True])
async def test_the_cluster_defragments_a_volume_without_clones(monkeypatch, jobs, has_clone):
    monkeypatch.setattr("dfs.metadata.gc.dead_pages.ALLOWANCE", 0)
    async with quota_cluster() as cluster, open_registry(cluster.operator) as volumes:
        async with cluster.client() as client:
            tables = await Tables().create(client, 1, 1 << 20)
            await tables.age(client.fs)
        await create_snapshot(volumes, "v", "aged")
        if has_clone:
            await clone_volume(volumes, "v", "clone", *await list_snapshots(volumes, "v"))
        await collect(cluster)
        await trio.sleep(30)
        assert not jobs
        await trio.sleep(40)
        assert cluster.volume in jobs
        await clean_volume(cluster.world.connect("cleaner"), cluster.volume)
        assert len(await tables.check(cluster)) == (48 if has_clone else 1)


@pytest.mark.full
@pytest.mark.parametrize("options", [{"mode": "rwx"}, {"delegate": False}])
async def test_short_appends_stay_inline_until_they_exceed_a_small_file(monkeypatch, options):
    monkeypatch.setattr(stray_extents, "LIMIT", 0)
    monkeypatch.setattr(ageing, "MAX_STRAY", 0)
    async with quota_cluster() as cluster, cluster.client(**options) as client:
        logs = await Tables().create(client, 1, 5 * PAGE)
        ((ino, content),) = logs.contents.items()
        for _ in range(14):
            await logs.write(client.fs, ino, [(len(content), 3000)])
            await trio.sleep(2)
            assert await logs.inline(client.fs) <= ageing.SMALL_FILE
        await client.fs.files.cleaner.clean()
        chunks = [e.length for e in await logs.check(cluster) if e.chunk_id]
        assert chunks == [5 * PAGE, 18000, 18000]


@pytest.mark.full
@pytest.mark.usefixtures("room")
async def test_an_exclusive_mount_defragments_what_others_have_aged_except_in_a_clone():
    async def extents_after_a_look(volume):
        async with cluster.client(volume=volume, mode="rwx") as client:
            with trio.move_on_after(200):
                await client.fs.files.defragmenter.look_later(lambda: is_clone(client.fs.session))
                await trio.sleep_forever()
            return len(await tables.extents(client.fs))

    async with quota_cluster() as cluster, open_registry(cluster.operator) as volumes:
        async with cluster.client() as client:
            tables = await Tables().create(client, 1, 1 << 20)
            await tables.age(client.fs)
        await clone_volume(volumes, "v", "clone")
        assert await extents_after_a_look("v") == 1
        await tables.check(cluster)
        assert await extents_after_a_look("clone") == 48
        await volumes.delete("v")
        assert await extents_after_a_look("clone") == 1
