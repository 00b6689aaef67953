"""The quota and the stored bytes of a simulated cluster, compared with a model of the files."""

import errno
from functools import partial
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.contents import scan_extents
from dfs.client.data.rewriting import cleaning
from dfs.client.fsck import fsck
from dfs.client.posix.attributes import MAX_SIZE
from dfs.client.registry import open_registry
from dfs.client.snapshots import clone_volume, create_snapshot, list_snapshots
from dfs.client.volumes.directory_sums import SumsReader
from dfs.errors import InUse, StoreFailed
from dfs.metadata.cleaning_job import clean_volume
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.metadata.sums.service import SumsService
from dfs.metadata.sums.stores import SumsInMemory
from dfs.monitor.poller import ClusterMonitor
from dfs.volume.held import WHOLE_VOLUME
from dfs.volume.items import MAX_EXTENT
from tests.sim.quota_cluster import fails, quota_cluster
from tests.sim.space_support import ALLOWANCE, leave_dead_pages, limit, shrink_allowance, sums
from tests.support.plugins.pinned import violates
from tests.support.plugins.tiers import tiered
from tests.support.space_model import PAGE, SpaceModel

PAGES = 64  # in which the operations on a file begin
LIMIT = 150 * PAGE


@pytest.fixture(autouse=True)
def small_allowance(monkeypatch):
    shrink_allowance(monkeypatch)


async def stored(cluster):
    """The bytes of the chunks that the collector keeps for a volume without history."""
    async with open_registry(cluster.operator) as volumes:
        await volumes.update_params("v", {"history": "none"})
    counts = RefCounts(":memory:")
    for _ in range(3):
        report = await GcCycle(cluster.operator, counts, urgent=True).run()
    counts.close()
    return report.totals["chunk_bytes"]


async def zero_chunk_bytes(fs, names):
    """What the chunk of reserved ranges adds to the totals, which ignore its compression."""
    zeros = await fs.chunk_store.prepare([bytes(MAX_EXTENT)])
    assert sum(map(len, zeros.buffers)) < ALLOWANCE
    for name in names:
        attr = await fs.lookup(ROOT_INO, name)
        found = await fs.session.read(partial(scan_extents, ino=attr.ino, start=0, end=MAX_SIZE))
        if any(extent.chunk_id == zeros.chunk_id for extent in found):
            return MAX_EXTENT
    return 0


@pytest.mark.sweep(tiered(range(4), default=1))
async def test_quota_and_stored_bytes_follow_the_model_through_snapshots_clones_and_a_crash(seed):
    random, options = Random(seed), {"delegate": seed % 2 == 0}

    async def change(volume, files):
        async with cluster.client(volume=volume, **options) as client:
            model = SpaceModel(client.fs, random, LIMIT, PAGES, files=files)
            for _ in range(70):
                await model.step()
                assert (await client.fs.statfs()).free == LIMIT - model.held
                await trio.sleep(random.choice([0, 0, 0.01, 0.7]))
            await model.check_contents()
            await model.close()
            await trio.sleep(10)  # for the cleaner
            await client.fs.session.commit_pending()
            answer = await sums(cluster, client.fs.session.volume)
            zeros = await zero_chunk_bytes(client.fs, model.files)
        assert answer.held[WHOLE_VOLUME] == model.held
        live = sum(file.live for file in model.files.values())
        return model.files, 2 * live + 2 * ALLOWANCE + zeros, answer.space

    async with quota_cluster(seed) as cluster, open_registry(cluster.operator) as volumes:
        await limit(cluster, LIMIT)
        files, bound, _ = await change("v", {})
        assert await stored(cluster) <= bound
        await create_snapshot(volumes, "v", "early")
        early = {name: file.copy() for name, file in files.items()}
        cluster.first_replica().crash()
        _, bound, space = await change("v", files)
        assert space.in_chunks <= bound
        await cluster.first_replica().start()
        await stored(cluster)  # The collector must leave the snapshot whole.
        (snapshot,) = await list_snapshots(volumes, "v")
        await clone_volume(volumes, "v", "clone", snapshot)
        await change("clone", early)
        for name in ("v", "clone"):
            assert not (await fsck(cluster.operator, name)).problems


async def test_a_writer_frees_the_dead_pages_that_it_leaves():
    async with quota_cluster() as cluster, cluster.client(mode="rwx") as client:
        content = await leave_dead_pages(client.fs)
        await trio.sleep(10)
        assert await stored(cluster) <= 2 * len(content) + ALLOWANCE
        assert await client.read_bytes("table") == content


async def test_a_writer_cleans_after_a_failure_without_writing_again(monkeypatch):
    async def broken(*_):
        raise StoreFailed("the disk is broken")

    async with quota_cluster() as cluster, cluster.client(mode="rwx") as client:
        with monkeypatch.context() as patch:
            patch.setattr(SumsInMemory, "advance", broken)
            content = await leave_dead_pages(client.fs)
            await trio.sleep(40)
        await trio.sleep(70)
        assert await stored(cluster) <= 2 * len(content) + ALLOWANCE


async def test_without_cleaning_the_dead_pages_stay(monkeypatch):
    monkeypatch.setattr(cleaning, "FIRST_MARGIN", 1 << 40)
    with violates("2 * len(content) + ALLOWANCE"):
        await test_a_writer_frees_the_dead_pages_that_it_leaves()


async def test_the_cluster_frees_dead_pages_once_their_exclusive_writer_has_gone(monkeypatch):
    attempts, start = [], SumsService.start

    async def clean(volume):
        try:
            await clean_volume(cluster.world.connect("cleaner"), volume)
        except InUse:
            attempts.append("refused")
            raise
        attempts.append("cleaned")

    def start_with_job(self, nursery):
        self._clean = clean  # A simulated node has no processes.
        start(self, nursery)

    monkeypatch.setattr(SumsService, "start", start_with_job)
    monkeypatch.setattr(cleaning, "FIRST_MARGIN", 1 << 40)
    async with quota_cluster() as cluster:
        async with cluster.client(mode="rwx") as client:
            content = await leave_dead_pages(client.fs)
            assert await stored(cluster) > 6 * len(content)
            await trio.sleep(20)
            assert attempts == []  # No process starts only to be refused.
        await trio.sleep(130)
        assert attempts == ["cleaned"]
        assert await stored(cluster) <= 2 * len(content) + ALLOWANCE
        async with cluster.client() as client:
            assert await client.read_bytes("table") == content


@pytest.mark.sweep(tiered(range(2), default=1))
async def test_cleaning_never_undoes_the_writes_of_another_client(seed):
    async def clean():
        while True:
            await other.fs.files.cleaner.clean(takes_leases=True)
            await trio.sleep(0.01)

    async with quota_cluster(seed) as cluster, cluster.client() as client:
        async with cluster.client("other") as other, trio.open_nursery() as nursery:
            client.fs.namespace.discarded = lambda _: None
            nursery.start_soon(clean)
            model = SpaceModel(client.fs, Random(seed), 0, PAGES)
            for _ in range(300):
                await model.step()
            await model.close()
            nursery.cancel_scope.cancel()
        assert other.fs.files.cleaner.bytes_copied
        await stored(cluster)
        async with cluster.client("reader") as reader:
            await SpaceModel(reader.fs, None, 0, PAGES, files=model.files).check_contents()


@pytest.mark.parametrize("directory", [False, True], ids=["volume", "directory"])
async def test_room_that_one_client_frees_is_usable_on_another_at_once(directory):
    async with quota_cluster() as cluster, cluster.client() as x, cluster.client("y") as y:
        await x.mkdir("d")
        await (cluster.limit(x, "d", 100_000) if directory else limit(cluster, 100_000))
        for first, second in ((x, y), (y, x), (x, y)):
            await first.write_bytes("d/old", bytes(90_000))
            await trio.sleep(16)
            with fails(errno.EDQUOT):
                await second.write_bytes("d/new", bytes(90_000))
            await first.remove("d/old")
            await second.write_bytes("d/new", bytes(90_000))
            await second.remove("d/new")


async def test_the_holes_of_another_client_neither_fill_a_volume_nor_free_room():
    async with quota_cluster() as cluster, cluster.client() as x, cluster.client("y") as y:
        await limit(cluster, 100_000)
        await x.write_bytes("first", bytes(40_000))
        async with y.open("sparse", "wb") as file:
            await file.truncate(1 << 40)
        await x.stat("sparse")
        assert (await x.fs.statfs()).used == 40_000
        report = await ClusterMonitor(cluster.world.connect("monitor")).poll()
        assert not [check for check in report.checks if check.code.startswith("QUOTA")]
        assert [(v.bytes, v.held_bytes) for v in report.volumes] == [((1 << 40) + 40_000, 40_000)]
        await x.write_bytes("second", bytes(60_000))
        await y.remove("sparse")
        await trio.sleep(3)
        with fails(errno.EDQUOT):
            await x.write_bytes("third", b"x")


async def test_a_sparse_volume_can_be_written_while_no_node_has_its_sums(monkeypatch):
    async def broken(*_):
        raise StoreFailed("the disk is broken")

    monkeypatch.setattr(SumsInMemory, "advance", broken)
    async with quota_cluster() as cluster:
        await limit(cluster, 100_000)
        async with cluster.client() as client, client.open("sparse", "wb") as file:
            await file.truncate(1 << 40)
        report = await ClusterMonitor(cluster.world.connect("monitor")).poll()
        codes = {check.code for check in report.checks}
        assert codes & {"QUOTA_REACHED", "CHECK_INCOMPLETE"} == {"CHECK_INCOMPLETE"}
        async with cluster.client() as client:
            await client.write_bytes("fits", bytes(100_000))
            with fails(errno.EDQUOT):
                await client.write_bytes("more", b"x")


async def test_a_hung_node_delays_the_sums_only_once():
    async with quota_cluster() as cluster:
        for name in cluster.first_replica().names():
            cluster.world.network.isolate(name)
        reader = SumsReader(cluster.operator, cluster.volume)
        await reader.read_first([WHOLE_VOLUME], wait=10)
        await trio.sleep(70)
        with trio.fail_after(3):
            assert (await reader.read([WHOLE_VOLUME], max_age=0, wait=10)).is_current


async def test_a_deletion_frees_its_room_after_a_lost_lease():
    async with quota_cluster() as cluster:
        await limit(cluster, 100_000)
        async with cluster.client("holder", deadline=300) as holder:
            for _ in range(20):
                await holder.write_bytes("large", bytes(90_000))
            await holder.fs.session.commit_pending()
            cluster.world.network.isolate("holder")
            await holder.fs.unlink(ROOT_INO, b"large")
            async with cluster.client("other") as other:
                await other.mkdir("d")
            cluster.world.network.heal()
            await trio.sleep(20)
            assert holder.fs.session.generation == 2
            await holder.write_bytes("new", bytes(90_000))


async def test_a_copy_counts_its_attributes_and_reserves_nothing():
    async with quota_cluster() as cluster, cluster.client() as client:
        await limit(cluster, 100_000)
        await client.fs.session.refresh()
        attr, handle = await client.fs.create(ROOT_INO, b"f", 0o644)
        await client.fs.allocate(handle, 30_000, keep_size=True)
        await client.fs.setxattr(attr.ino, b"user.a", bytes(30_000 - len(b"user.a")))
        await client.fs.release(handle)
        await client.copy("f", "second")
        assert (await client.fs.statfs()).used == 90_000
        with fails(errno.EDQUOT):
            await client.copy("f", "third")


async def test_growth_elsewhere_does_not_end_the_overdraft_of_a_directory():
    async with quota_cluster() as cluster, cluster.client() as client:
        _, mapped = await client.fs.create(await cluster.limit(client, "d", 10), b"f", 0o644)
        await client.fs.write(mapped, 0, bytes(PAGE), cached=True)
        await client.write_bytes("log", b"grows")
        assert client.fs.quota.overdraft == PAGE
        await cluster.limit(client, "d", LIMIT)
        await client.fs.write(mapped, PAGE, b"fits")
        assert client.fs.quota.overdraft == 0
        await client.fs.release(mapped)


async def test_a_truncation_counts_the_data_of_a_sparse_file_with_many_extents(monkeypatch):
    monkeypatch.setattr("dfs.client.data.contents.MAX_COUNTED", 4)
    async with quota_cluster() as cluster:
        await limit(cluster, LIMIT)
        async with cluster.client() as client:
            attr, handle = await client.fs.create(ROOT_INO, b"f", 0o644)
            for n in range(30):
                await client.fs.write(handle, 2 * n * PAGE, b"x" * PAGE)
            await client.fs.setattr(attr.ino, size=6 * PAGE + 1)
            await client.fs.release(handle)
            assert (await client.fs.statfs()).used == 3 * PAGE + 1
