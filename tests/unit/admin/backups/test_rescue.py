"""A lost page costs a backup no other bytes, because the rest of its chunk is rescued."""

from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from random import Random

import pytest
import trio

from dfs.admin.storage.rescuing import rescue_all
from dfs.base import ids
from dfs.base.ids import Scheme
from dfs.chunks.format import BLOCK, ChunkHeader
from dfs.client import encryption
from dfs.client.check.losses import lost_files
from dfs.client.data.rewriting.recode import recoding
from dfs.client.data.rewriting.rescue import POLL_INTERVAL, rescue_when_damaged
from dfs.client.fsck import fsck
from dfs.cluster.map import CHUNK
from dfs.daemon.health import Health
from dfs.errors import Busy
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.unit.admin.backups.backup_site import Site
from tests.unit.admin.backups.salvaging import (
    empty_the_cluster,
    opened,
    run,
    salvage,
    use_small_parts_and_no_threads,
    write,
)
from tests.unit.client.backup.streams import registry

pytestmark = pytest.mark.full
small_parts_and_no_threads = pytest.fixture(autouse=True)(use_small_parts_and_no_threads)

DATA = Random(1).randbytes(6 * BLOCK)
NEW = Random(2).randbytes(BLOCK)
PATCHED = DATA[:BLOCK] + NEW + DATA[2 * BLOCK :]
KINDS = {"plain": {}, "encrypted": {"encrypt": True}, "coded": {"erasure": "2+1"}}


@pytest.fixture(autouse=True)
def key_and_short_stripes(monkeypatch, tmp_path):
    monkeypatch.setattr(ids, "MIN_STRIPE", 100_000)
    monkeypatch.setattr(encryption, "_COST", 8)
    (tmp_path / "key").write_text("a passphrase that is long enough")
    monkeypatch.setenv("DFS_KEY_FILE", str(tmp_path / "key"))


@asynccontextmanager
async def damaged_site(kind="plain", block=1):
    """A block of "/file" is damaged in each replica, or in fragment 0 and the parity."""
    async with (
        make_whole_cluster(Random(1), schemes=[Scheme(2, 1)] * (kind == "coded")) as world,
        registry(world) as volumes,
    ):
        await volumes.create("v", {"history": "none", **KINDS[kind]})
        site = Site(world, volumes)
        await site.add()
        await write(site, {"/file": DATA})
        await trio.sleep(1)
        for machine in world.machines:
            store = machine.services["chunk"].store
            ((part, entry),) = store.index.after(b"", 9)
            _, (copy,) = await store.read(part)
            if block in (header := ChunkHeader.parse(copy)).held:
                at = entry.offset + header.size + header.offsets[block] + 1000
                machine.disks[CHUNK].flip(f"segments/{entry.segment:08d}.seg", at)
        yield site


async def overwrite(volume):
    async with volume.open("/file", "r+b") as file:
        await file.seek(BLOCK)
        await file.write(NEW)
        await file.sync()


async def lost_ranges(site):
    found = await lost_files(site.volumes.cluster, "v")
    return [each for file in found if file.current for each in file.ranges]


@pytest.mark.parametrize("kind", KINDS)
async def test_a_backup_has_a_file_whose_lost_block_was_overwritten(kind):
    async with damaged_site(kind) as site:
        async with opened(site, "v") as volume:
            await overwrite(volume)
        assert (await run(site)).error == ""
        assert (await fsck(site.volumes.cluster, "v")).lost == []
        await empty_the_cluster(site)
        assert await salvage(site, ["/file"]) == ({"/file": PATCHED}, {})


@pytest.mark.parametrize("block", [0, 1])
async def test_a_backup_has_all_but_the_lost_block(block):
    async with damaged_site(block=block) as site:
        assert (await run(site)).unreadable == ["/file"]
        assert await lost_ranges(site) == [(block * BLOCK, BLOCK)]
        async with opened(site, "v") as volume:
            rest = f"/lost+found/#{(await volume.stat('/file')).ino:x}"
        await empty_the_cluster(site)
        found, _ = await salvage(site, [rest])
        assert found == {rest: DATA[: block * BLOCK] + bytes(BLOCK) + DATA[(block + 1) * BLOCK :]}


async def test_a_backup_waits_for_the_rescue_by_an_exclusive_mount():
    async with damaged_site() as site, AsyncExitStack() as stack:
        volume = await stack.enter_async_context(opened(site, "v", "rwx"))
        await stack.enter_async_context(recoding(volume.fs.session, volume.fs.files, volume.chunks))
        await overwrite(volume)
        assert (await run(site)).error == ""
        assert await volume.read_bytes("/file") == PATCHED


async def test_the_cluster_rescues_a_chunk_beside_a_writer():
    async with damaged_site() as site, opened(site, "v") as volume, trio.open_nursery() as nursery:
        cluster = site.volumes.cluster
        nursery.start_soon(rescue_when_damaged, cluster, partial(rescue_all, cluster, site.chunks))
        assert [loss.length for loss in (await fsck(cluster, "v")).lost] == [len(DATA)]
        await trio.sleep(POLL_INTERVAL + 5)
        assert await lost_ranges(site) == [(BLOCK, BLOCK)]
        await overwrite(volume)
        assert await lost_ranges(site) == []
        assert await volume.read_bytes("/file") == PATCHED
        nursery.cancel_scope.cancel()


async def test_the_rescue_waits_for_nodes_that_would_end_an_exclusive_session(monkeypatch):
    fields = Health.fields

    def fields_of_release_0_3(health):
        return {key: value for key, value in fields(health).items() if key != "disk_fault"}

    async with damaged_site() as site:
        cluster = site.volumes.cluster
        assert (await fsck(cluster, "v")).lost
        with monkeypatch.context() as patch:
            patch.setattr(Health, "fields", fields_of_release_0_3)
            with pytest.raises(Busy, match="upgrade it"):
                await rescue_all(cluster, site.chunks)
        await rescue_all(cluster, site.chunks)
        assert await lost_ranges(site) == [(BLOCK, BLOCK)]


async def test_a_repair_rescues_a_chunk_and_reports_only_the_lost_block():
    async with damaged_site() as site:
        report = await fsck(site.volumes.cluster, "v", repair=True)
        assert [(loss.offset, loss.length) for loss in report.lost] == [(BLOCK, BLOCK)]
        assert report.repaired == [("C1", "moved the intact parts of 1 extent out of lost chunks")]
