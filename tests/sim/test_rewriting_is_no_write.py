"""Reintegration, `--survive`, rollbacks and sites do not take a rewrite for a program's write."""

from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client import rollback
from dfs.client.data.contents import scan_extents
from dfs.client.data.rewriting import draining
from dfs.client.data.rewriting.moving import ExtentMover
from dfs.client.fsck import fsck
from dfs.client.registry import open_registry
from dfs.client.reintegration import replay
from dfs.client.snapshots import create_snapshot
from dfs.errors import InUse
from dfs.geo import site
from dfs.metadata.cleaning_job import clean_volume
from dfs.metadata.leader.clients.open_orphans import REPORT_TIMEOUT
from dfs.system import linux
from tests.sim.aged_tables import PAGE, Tables, leave_stray_bytes, patched_table, rewrite
from tests.sim.client_scene import play
from tests.sim.linked_sites import linked, sent
from tests.sim.quota_cluster import quota_cluster
from tests.sim.staged_files import chunks_of, get_lease, stage
from tests.sim.succession_stories import SurvivingMount, work_until_cut_off
from tests.unit.client.support import read_file

pytestmark = pytest.mark.full


async def sparse_table(client):
    """Write a file with a hole of one page, and one of six pages at its end."""
    tables = await Tables().create(client, 1, PAGE)
    (ino,) = tables.contents
    await client.fs.setattr(ino, size=9 * PAGE)
    tables.contents[ino] += bytes(8 * PAGE)
    await tables.write(client.fs, ino, [(2 * PAGE, PAGE)])
    await get_lease(client.fs)
    await client.fs.session.commit_pending()
    return tables, ino


async def fill_hole(fs, ino):
    files = fs.files
    mover = ExtentMover(fs.session, fs.chunk_store, files.reader, files.contents, files.table)
    await mover.join(ino, [await fs.session.read(lambda txn: scan_extents(txn, ino, 0, 3 * PAGE))])
    assert (await fs.getattr(ino)).holes == 6 * PAGE


@pytest.mark.parametrize("writer", ["holder", "other"])
@pytest.mark.parametrize("compactor", ["holder", "other"])
async def test_a_compaction_that_fills_holes_conflicts_with_nothing(compactor, writer):
    async with quota_cluster() as cluster, cluster.client("holder", deadline=300) as holder:
        tables, ino = await sparse_table(holder)

        async def work(name, fs):
            if compactor == name:
                await fill_hole(fs, ino)
            if writer == name:
                await tables.write(fs, ino, [(5 * PAGE, PAGE)])

        for machine in cluster.world.machines:
            cluster.world.network.block("holder", f"m{machine.number}")
        await work("holder", holder.fs)
        async with cluster.client("other") as other:
            await work("other", other.fs)
        cluster.world.network.heal()
        await trio.sleep(60)
        assert not holder.fs.session.fence_reason
        holes = 9 * PAGE - sum(extent.length for extent in await tables.check(cluster))
        assert 5 * PAGE <= (await holder.fs.getattr(ino)).holes <= holes


async def test_a_stranded_fallocate_is_no_compaction():
    async with quota_cluster() as cluster, cluster.client("holder", deadline=300) as holder:
        fs = holder.fs
        _, ino = await sparse_table(holder)
        handle = await fs.open(ino, writable=True)
        await fs.allocate(handle, 2 * PAGE, start=0)
        cluster.world.network.isolate("holder")
        await fs.allocate(handle, 9 * PAGE, start=0)  # The clock has not advanced.
        await fs.release(handle)
        async with cluster.client("other") as other:
            await other.mkdir("new")
        cluster.world.network.heal()
        await trio.sleep(60)
        assert not (await fs.getattr(ino)).holes


def test_logged_operations_do_not_need_the_chunks_of_a_logged_rewrite(monkeypatch):
    renewals = []

    async def find_all_collected(_session, _chunks, wanted, _retained):
        renewals.append(wanted)
        return 0, {extent.chunk_id for extent in wanted if extent.chunk_id}

    async def story(scene):
        mount = SurvivingMount(scene, handoff.fileno(), "rwx")
        fs = await mount.serve()
        await get_lease(fs)
        await stage(fs)
        await fs.session.commit_pending()
        ino, data = max((await stage(fs)).items())
        for machine in scene.world.machines:
            scene.world.network.block(fs.session.cluster.rpc.name, f"m{machine.number}")
        await trio.sleep(0.5)
        assert None not in await chunks_of(fs, ino)
        handle = await fs.open(ino, writable=True)
        await fs.write(handle, 9, b"new")
        await fs.clear(handle, PAGE, 2 * PAGE)
        await fs.setattr(ino, size=3 * PAGE)
        expected = data[:9] + b"new" + data[12:PAGE] + bytes(PAGE) + data[2 * PAGE : 3 * PAGE]
        mount.kill()
        reader = await scene.mount("reader", mode="ro")
        await reader.list(ROOT_INO)
        is_intact = await read_file(await mount.serve(), ino) == expected
        assert is_intact
        assert renewals
        assert not (await fsck(scene.operator, "v")).problems

    monkeypatch.setattr(replay, "renew_extents", find_all_collected)
    with open(linux.memfd_create("handoff"), "rb") as handoff:
        play(story)


def test_the_cluster_does_not_clean_while_the_successor_of_an_exclusive_mount_is_due():
    async def story(scene):
        mount = SurvivingMount(scene, handoff.fileno(), "rwx")
        await work_until_cut_off(mount, Random(1))
        mount.kill()
        await (await scene.mount("reader", mode="ro")).list(ROOT_INO)  # It ends the session.
        await trio.sleep(45)
        with pytest.RaisesGroup(InUse, flatten_subgroups=True, allow_unwrapped=True):
            await clean_volume(scene.operator, scene.info.volume_id)
        await trio.sleep(REPORT_TIMEOUT)
        await clean_volume(scene.operator, scene.info.volume_id)

    with open(linux.memfd_create("handoff"), "rb") as handoff:
        play(story)


@pytest.mark.parametrize("writes_again", [False, True])
async def test_a_client_rewrites_a_rolled_back_volume_only_after_a_write(monkeypatch, writes_again):
    async with quota_cluster() as cluster, open_registry(cluster.operator) as volumes:
        tables = await leave_stray_bytes(monkeypatch, cluster)
        ((ino, content),) = tables.contents.items()
        saved = bytes(content)
        await create_snapshot(volumes, "v", "old")
        monkeypatch.setattr(draining, "LEFT_BEHIND", 0)
        async with cluster.client() as client:
            await tables.write(client.fs, ino, [(PAGE, PAGE)], sync=True)
            await client.fs.session.commit_pending()
            await rollback.roll_back(volumes, "v", "old", force=True)
            content[:] = saved
            await trio.sleep(20)
            if writes_again:
                await tables.write(client.fs, ino, [(PAGE, PAGE)])
            await client.fs.files.cleaner.look_later()
            await trio.sleep(20)
        assert any(extent.chunk_id for extent in await tables.check(cluster)) == writes_again


@pytest.fixture
def unreadable_chunks(monkeypatch):
    """The workers take every volume for encrypted."""
    monkeypatch.setattr(site, "SEALED_KEY", "salt")


@pytest.mark.usefixtures("unreadable_chunks")
async def test_a_rewrite_and_a_touch_do_not_displace_the_write_of_another_encrypted_site():
    async with linked() as (a, b):
        async with a.mount() as volume:
            _, ino = await patched_table(volume)
        await sent(a)
        await trio.sleep(8)
        a.kill_worker()
        async with b.mount() as volume, volume.open("table0", "r+b") as file:
            await file.write(b"theirs")
        async with a.mount() as volume:
            await rewrite(volume.fs, ino)
            await volume.fs.setattr(ino, mtime=a.world.clock.time_ns())
        a.start_worker()
        await trio.sleep(20)
        assert {name: data[:6] for name, data in (await a.files()).items()} == {"table0": b"theirs"}


@pytest.mark.usefixtures("unreadable_chunks")
async def test_an_encrypted_site_sees_a_write_after_the_rollback_of_an_older_client(monkeypatch):
    monkeypatch.setattr(rollback, "check_mode", lambda *_: None)
    async with linked() as (a, b):
        async with a.mount() as volume:
            await volume.write_bytes("file", b"0")
        await a.operate(create_snapshot, "old")
        for data in (b"1", b"2"):  # Both writes lead to the same `dataver`.
            a.kill_worker()
            await a.operate(rollback.roll_back, "old", force=True)
            async with a.mount() as volume, volume.open("file", "r+b") as file:
                await file.write(data)
            a.start_worker()
            await trio.sleep(20)
            assert await b.files() == {"file": data}
