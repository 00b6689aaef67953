"""Quotas and cleaning together with conflicts, backups, S3 and sites."""

import contextlib
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.volume import Volume
from dfs.errors import FsError
from dfs.geo import control
from dfs.s3.errors import S3Error
from dfs.s3.store.bucket import Bucket
from dfs.s3.store.multipart import ChosenPart
from tests.sim.linked_sites import linked, sent
from tests.sim.quota_cluster import quota_cluster
from tests.sim.space_support import ALLOWANCE, leave_dead_pages, limit, shrink_allowance, sums
from tests.support.space_model import PAGE
from tests.unit.s3.store.support import put


@pytest.fixture(autouse=True)
def small_allowance(monkeypatch):
    shrink_allowance(monkeypatch)


@pytest.fixture
def idle_cleaners(monkeypatch):
    monkeypatch.setattr("dfs.client.data.rewriting.cleaning.FIRST_MARGIN", 1 << 40)


@pytest.mark.parametrize("how", ["zero", "copy"])
async def test_a_writer_frees_the_pages_that_it_replaces_without_writing(how):
    size = 4 * ALLOWANCE
    async with quota_cluster() as cluster, cluster.client(mode="rwx") as client:
        fs = client.fs
        await client.write_bytes("template", Random(0).randbytes(size))
        template = await fs.open((await client.stat("template")).ino)
        _, image = await fs.create(ROOT_INO, b"image", 0o644)
        for n in range(8):
            await fs.write(image, n * size, Random(n + 1).randbytes(size))
            await fs.fsync(image)
        for n in range(8):
            start, end = n * size + PAGE, (n + 1) * size
            if how == "zero":
                await fs.allocate(image, end, start=start, zero=True)
            else:
                await fs.copy(template, 0, image, start, end - start)
        await trio.sleep(40)
        assert fs.files.cleaner.bytes_copied > 0
        await fs.release(image)
        await fs.release(template)


async def test_the_saved_copy_of_a_sparse_file_holds_only_its_data():
    async with quota_cluster() as cluster:
        await limit(cluster, 100_000)
        with contextlib.suppress(FsError):  # The client reports the conflict when it ends.
            async with cluster.client("holder", delegate=True, deadline=300) as holder:
                attr, handle = await holder.fs.create(ROOT_INO, b"map", 0o644)
                await holder.fs.setattr(attr.ino, size=1 << 40)
                for _ in range(20):
                    await holder.fs.write(handle, 0, b"old")
                    await holder.fs.fsync(handle)
                cluster.world.network.isolate("holder")
                await holder.fs.write(handle, 0, b"mine")
                async with cluster.client("other") as other, other.open("map", "r+b") as file:
                    await file.write(b"theirs")
                cluster.world.network.heal()
                await trio.sleep(60)
        assert (await sums(cluster)).held == {0: len(b"mine") + len(b"theirs")}


@pytest.mark.usefixtures("idle_cleaners")
async def test_a_client_cleans_what_others_have_left_only_after_a_change_of_its_own():
    async with quota_cluster() as cluster:
        async with cluster.client() as client:
            await leave_dead_pages(client.fs)
        await sums(cluster)
        async with cluster.client("later") as client:
            cleaner = client.fs.files.cleaner
            await cleaner.finish()
            await cleaner.look_later()
            await trio.sleep(5)
            assert cleaner.bytes_copied == 0
            async with client.open("table", "r+b") as file:
                await file.write(b"changed")
            await trio.sleep(15)
            assert cleaner.bytes_copied > 0


async def test_the_metadata_of_objects_counts_towards_the_quota():
    async with quota_cluster() as cluster:
        await limit(cluster, 10_000)
        async with cluster.client(delegate=False) as client:
            bucket, headers = Bucket(client.fs), {"x-amz-meta-a": "v" * 2000}
            for n in range(4):
                await put(bucket, b"%d" % n, b"", **headers)
            with pytest.raises((S3Error, FsError), match="quota"):
                await put(bucket, b"4", b"", **headers)
            with pytest.raises((S3Error, FsError), match="quota"):
                await bucket.uploads.create(b"4", headers)


@contextlib.asynccontextmanager
async def gateway(site):
    async with site.world.filesystem(site.connect(), "v", delegate=False) as fs:
        yield Volume(fs, fs.chunk_store)


async def etag(site, key):
    async with gateway(site) as volume, Bucket(volume.fs).open(key) as found:
        return found.info.etag


@pytest.mark.usefixtures("idle_cleaners")
async def test_cleaning_keeps_the_etag_of_an_object_from_another_site():
    async with linked() as (a, b):
        async with gateway(a) as volume:
            bucket = Bucket(volume.fs)
            await put(bucket, b"video", Random(1).randbytes(8 * ALLOWANCE))
            upload = (await bucket.uploads.create(b"clip", {})).id
            async with bucket.open(b"video") as video:
                part = await bucket.uploads.copy_part(b"clip", upload, 1, video, 0, 5 * PAGE)
            chosen = ChosenPart(1, part.etag, part.checksums)
            await bucket.uploads.complete(b"clip", upload, [chosen])
            await volume.remove("video")
        await sent(a)
        await trio.sleep(8)
        async with b.mount() as volume:
            await volume.fs.files.cleaner.clean(takes_leases=True)
            assert volume.fs.files.cleaner.bytes_copied == 5 * PAGE
        assert await etag(b, b"clip") == await etag(a, b"clip")


async def test_allocating_holes_does_not_replace_a_write_at_another_site():
    async with linked() as (a, b):
        await a.operate(control.set_policy, ["*=newest"])
        async with a.mount() as volume, volume.open("db", "wb") as file:
            await file.write(b"old")
            await file.truncate(50_000)
        await sent(a)
        a.cut_off()
        async with a.mount() as volume, volume.open("db", "r+b") as file:
            await file.write(b"new")
        await trio.sleep(1)
        async with b.mount() as volume:
            handle = await volume.fs.open((await volume.stat("db")).ino, writable=True)
            await volume.fs.allocate(handle, 50_000, start=0, keep_size=True)
            await volume.fs.release(handle)
            assert (await volume.stat("db")).holes == 0
        a.cut_off(cut=False)
        for site in (a, b, a):
            await sent(site)
        assert await a.files() == await b.files() == {"db": b"new".ljust(50_000, b"\0")}
