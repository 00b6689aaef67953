"""A restore that cannot fit says so before it stores data, and no other is refused."""

import contextlib
from random import Random

import pytest
import trio

from dfs.admin.backups import room
from dfs.admin.backups.catalog import read_catalog
from dfs.admin.backups.restoring import restore_chain
from dfs.base.disk_limits import DiskLimits
from dfs.client.snapshots import clone_volume, list_snapshots
from dfs.client.volume import Volume
from dfs.client.volumes.reconfigure import change_volume
from dfs.client.volumes.usage import usages
from dfs.cluster.map import CHUNK, METADATA
from dfs.errors import DiskFull, StoreFailed
from dfs.metadata.gc.job import run_cycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.geo.site_cluster import chunk_client
from tests.unit.admin.backups import cluster_site
from tests.unit.admin.backups.backup_site import NO_KEYS, Site, make_site
from tests.unit.client.backup.streams import registry
from tests.unit.client.coded_cluster import WIDE, coded_cluster

SIZE = 200_000


@pytest.fixture(autouse=True)
def no_threads(monkeypatch):
    monkeypatch.setattr(trio.to_thread, "run_sync", inline)


async def write(world, files, volume="v"):
    async with world.filesystem(cluster := world.connect("writer"), volume) as fs:
        for name, data in files.items():
            await Volume(fs, chunk_client(cluster, fs.session.params)).write_bytes(name, data)


def noise(seed):
    return Random(seed).randbytes(SIZE)


def limit(world, *rooms):
    """Let each chunkserver accept this many times `SIZE`."""
    for machine, sizes in zip(world.machines, rooms, strict=True):
        disk = machine.disks[CHUNK]
        total, free = disk.usage()
        disk.capacity = total - free + int(sizes * SIZE) + SIZE
        watch = machine.services[CHUNK].store.disk_watch
        watch.limits = DiskLimits(100, 100, 100, floor=SIZE, hysteresis=0)
        watch._credit = False


def puts(world):
    return sum(node.store.statistics()["puts"] for node in world.nodes(CHUNK))


@contextlib.asynccontextmanager
async def new_cluster():
    """Yield it with a chain that holds five times `SIZE`, of which the final state needs three."""
    async with make_site() as old:
        await write(old.world, {"/a": noise(1), "/b": noise(2), "/zeros": b"0" * 9 * SIZE})
        await old.back_up()
        await write(old.world, {"/a": noise(3), "/copy of b": noise(2)})
        await change_volume(old.volumes, "v", {"history": "1h:9d"})
        await old.back_up()
        await write(old.world, {"/a": noise(4), "/c": noise(5)})
        await change_volume(old.volumes, "v", {"quota_bytes": SIZE})
        await old.runner.run(["p"], force=True)
    async with make_whole_cluster(Random(2)) as world, registry(world) as volumes:
        site = Site(world, volumes)
        site.store = old.store
        yield site


async def restore_snapshots(site):
    (chain,) = (await read_catalog(site.store)).chains
    await restore_chain(
        site.volumes, "copy", site.store, chain, site.chunks, NO_KEYS, snapshots=True
    )


async def test_only_a_final_state_that_lacks_a_write_quorum_is_refused():
    async with new_cluster() as site:
        limit(site.world, 2.5, 2.5, 9)
        with pytest.raises(DiskFull, match=r"the 58\d.* KiB .*n1 needs 58.* has 4.*add capacity"):
            await site.restore()
        assert (puts(site.world), await site.volume_names()) == (0, [])
        limit(site.world, 3.3, 0, 3.3)
        with pytest.raises(DiskFull, match=r"the 97\d.* KiB .*without --snapshots"):
            await restore_snapshots(site)
        assert await site.restore() == (await site.stored())[-1].root
        (used,) = (await usages(site.volumes.cluster, [await id_of(site)])).values()
        assert used.bytes > used.quota_bytes == SIZE


async def id_of(site):
    return (await site.volumes.find("copy")).volume_id


def fail_at(site, part, reads):
    """Make the store fail from the read of `part` on that follows this many."""
    seen = []

    async def before(operation, name):
        seen.extend([name] * (operation == "get" and name == part))
        if len(seen) > reads:
            raise StoreFailed("no answer")

    site.store.before = before


@pytest.mark.full
async def test_chunks_of_an_interrupted_restore_or_of_another_copy_need_no_room():
    async with new_cluster() as site:
        limit(site.world, 3.3, 3.3, 3.3)
        fail_at(site, (await site.parts(0))[0], reads=1)
        with pytest.raises(StoreFailed):
            await site.restore()
        assert puts(site.world)
        del site.store.before
        assert await site.restore() == await site.restore("second")


@pytest.mark.full
async def test_a_volume_that_was_just_deleted_counts_as_room():
    async with new_cluster() as site, trio.open_nursery() as nursery:
        world, counts = site.world, RefCounts(":memory:")

        async def collect(urgent, dry):
            report = await run_cycle(world.connect("collector"), counts, urgent=urgent, dry=dry)
            return report.as_dict()

        for node in world.nodes(METADATA):
            node.collector._collect = collect
            nursery.start_soon(node.collector.run)
        await site.volumes.create("junk")
        await write(world, {f"/{n}": noise(10 + n) for n in range(3)}, "junk")
        await trio.sleep(200)
        limit(world, 0.5, 0.5, 0.5)
        chains = [room.LocatedChain(site.store, (await read_catalog(site.store)).chains[0])]
        arguments = site.volumes.cluster, chains, site.chunks, NO_KEYS, room.ByteProgress(id, id)
        with pytest.raises(DiskFull):
            await room.require_room(*arguments)
        await site.volumes.delete("junk", force=True)
        await room.require_room(*arguments)
        nursery.cancel_scope.cancel()


@pytest.mark.full
async def test_volumes_that_fit_only_one_by_one_stop_the_restore_of_a_cluster(
    monkeypatch, tmp_path
):
    target = cluster_site.make_target(monkeypatch, tmp_path)
    async with cluster_site.cluster(target, 1, "v", "w") as old:
        await write(old.world, {"/a": noise(1), "/b": noise(2)})
        await write(old.world, {"/a": noise(3), "/b": noise(4)}, "w")
        await clone_volume(old.volumes, "v", "clone")
        await old.add_policy()
        await old.back_up()
    async with cluster_site.cluster(target, 2) as new:
        limit(new.world, 3, 3, 3)
        with pytest.raises(DiskFull, match=r"the 78\d.* KiB .*with --volume"):
            await new.restore()
        assert (puts(new.world), await new.volumes.list()) == (0, [])
        limit(new.world, 4.4, 4.4, 4.4)
        report = await new.restore()
        assert (sorted(report.volumes), report.errors) == (["clone", "v", "w"], [])


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (True, True),
        pytest.param(True, False, marks=pytest.mark.full),
        pytest.param(False, True, marks=pytest.mark.full),
    ],
)
async def test_snapshots_are_restored_if_the_last_attempt_asks_for_them(first, second):
    async with new_cluster() as site:
        backups = await site.stored()
        fail_at(site, (await site.parts(1))[0], reads=0)
        with pytest.raises(StoreFailed):
            await (restore_snapshots(site) if first else site.restore())
        del site.store.before
        await (restore_snapshots(site) if second else site.restore())
        found = [(s.name, s.root.hex()) for s in await list_snapshots(site.volumes, "copy")]
        assert found == [(b.name, b.root) for b in (backups if second else backups[-1:])]
        assert await site.volume_names() == ["copy"]
        assert (await site.volumes.find("copy")).params["history"] == "1h:9d"
        async with site.world.filesystem(cluster := site.world.connect("reader"), "copy") as fs:
            volume = Volume(fs, chunk_client(cluster, fs.session.params))
            assert await volume.read_bytes("/a") == noise(4)


@pytest.mark.full
async def test_a_stripe_needs_only_its_fragments():
    async with coded_cluster() as coded:
        await write(coded.world, {"/large": Random(1).randbytes(12 * SIZE)})
        await coded.convert(WIDE.redundancy())
        assert coded.fragments()
        old = Site(coded.world, coded.volumes)
        await old.add()
        backup = await old.back_up()
    made = make_whole_cluster(Random(2), machines=4, schemes=(WIDE,))
    async with made as world, registry(world) as volumes:
        site = Site(world, volumes)
        site.store = old.store
        limit(world, 3, 3, 3, 3)
        with pytest.raises(DiskFull, match=r"the 2\.7 MiB that"):
            await site.restore()
        assert not puts(world)
        limit(world, 7, 7, 7, 7)
        assert await site.restore() == backup.root
