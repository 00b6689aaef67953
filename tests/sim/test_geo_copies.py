"""Backups and S3 objects at the receiving end of a link."""

import contextlib
from functools import partial
from random import Random

import pytest
import trio

from dfs.admin.backups.catalog import DATA, read_catalog
from dfs.admin.backups.policies import BackupPolicy
from dfs.admin.backups.runner import BackupRunner
from dfs.admin.backups.snapshots import own_snapshots
from dfs.base.ids import redundancy_of
from dfs.client.data.replication import set_copies
from dfs.client.paths import resolve, write_path
from dfs.client.registry import open_registry
from dfs.errors import Busy
from dfs.geo import control, staleness
from dfs.s3.store.bucket import Bucket
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.geo.site_cluster import VOLUME, chunk_client, make_sites
from dfs.testing.simulator.object_store import MemoryStore
from dfs.wire.geo_report import MIRROR, SITE
from tests.sim.linked_sites import chunks_of, linked, sent, write
from tests.unit.s3.store.support import get, put, upload

pytestmark = pytest.mark.full


def keep_two_full_backups(volume_id, target):
    """A policy. Without a target it makes only snapshots."""
    return BackupPolicy(
        "p", VOLUME, volume_id, created=0, start=0, every=3600, keep=2, target=target, full_every=1
    )


@pytest.mark.parametrize("role", [MIRROR, SITE])
async def test_a_copy_that_is_behind_is_never_backed_up_silently(role, monkeypatch):
    monkeypatch.setattr(trio.to_thread, "run_sync", inline)
    monkeypatch.setattr(staleness, "CATCH_UP", 8)
    async with (
        make_sites(Random(1), {"a": 1, "b": 1}) as (a, b),
        open_registry(b.connect()) as volumes,
    ):
        await write(a, first=b"1")
        a.cut_off()
        await a.add(b, role)
        store = MemoryStore()
        chunks = partial(chunk_client, volumes.cluster)
        runner = BackupRunner(volumes, chunks, open_store=lambda *_: store)
        volume_id = (await volumes.find(VOLUME)).volume_id.hex()
        await runner.add(keep_two_full_backups(volume_id, "memory"))

        async def back_up():
            return (await runner.run(force=True))[0]

        assert "first copy" in (await back_up()).error
        assert not (await read_catalog(store)).backups

        a.cut_off(cut=False)
        await sent(a, role)
        await write(a, second=b"2")
        current = await back_up()
        assert (current.result, current.warnings) == ("full", [])
        assert "second" in await b.files()  # The run has waited for it.

        await write(a, third=b"3")
        await sent(a, role)
        a.cut_off()
        behind = await back_up()
        assert behind.result == "full"
        assert f"this {role} is behind" in behind.warnings[0]
        if role == MIRROR:
            assert "has received nothing" in (await back_up()).error
            kept = [backup.name for backup in (await read_catalog(store)).backups]
            assert kept == [current.name, behind.name]
            store.objects = {k: v for k, v in store.objects.items() if not k.startswith(DATA)}
            assert (await back_up()).result == "full"  # The mirror may be the last copy now.


@pytest.mark.parametrize("target", ["memory", ""])
async def test_backups_of_a_site_that_is_behind_expire_only_each_other(target, monkeypatch):
    monkeypatch.setattr(trio.to_thread, "run_sync", inline)
    async with linked() as (a, b), open_registry(b.connect()) as volumes:
        await write(a, first=b"1")
        store = MemoryStore()
        chunks = partial(chunk_client, volumes.cluster)
        runner = BackupRunner(volumes, chunks, open_store=lambda *_: store)
        volume_id = (await volumes.find(VOLUME)).volume_id.hex()
        policy = keep_two_full_backups(volume_id, target)
        await runner.add(policy)
        made, expired = [], []
        # Each phase makes three backups, numbered from 0. `expected` are those that remain.
        for paused, expected in (
            (False, [1, 2]),
            (True, [1, 2, 4, 5]),  # The site is behind, so the last current backups stay too.
            (False, [7, 8]),
        ):
            await b.operate(control.set_paused, paused=paused)
            for _ in range(3):
                await trio.sleep(1)
                outcome, *_ = await runner.run(force=True)  # A check follows the first backup.
                made.append(outcome.name)
                expired += outcome.expired
            snapshots = await own_snapshots(volumes, policy)
            kept = (await read_catalog(store)).backups if target else snapshots
            assert [made.index(each.name) for each in kept] == expected
            reported_as_expired = [made.index(name) for name in expired]
            assert sorted(reported_as_expired + expected) == [*range(len(made))]


async def test_the_mirror_of_a_site_is_behind_while_that_site_is(monkeypatch):
    monkeypatch.setattr(staleness, "CATCH_UP", 10)
    async with make_sites(Random(1), {"a": 1, "b": 1, "c": 1}) as (a, b, c):
        await write(a, first=b"1")
        a.cut_off()
        await a.add(b, SITE)
        await b.add(c, MIRROR)
        await sent(c, MIRROR)
        with pytest.raises(Busy, match="first copy"):
            await c.operate(staleness.catch_up)
        a.cut_off(cut=False)
        await sent(a)
        await write(a, second=b"2")
        assert await c.operate(staleness.catch_up) is None
        assert "second" in await c.files()


@contextlib.asynccontextmanager
async def bucket_at(site):
    async with site.world.filesystem(site.connect(), VOLUME, delegate=False) as fs:
        yield Bucket(fs), fs


@pytest.mark.parametrize("copies", [0, 4])
async def test_objects_and_uploads_keep_their_etags_at_another_site(copies):
    large = Random(1).randbytes(100_000)
    objects = {b"empty": b"", b"small": b"hello", b"large": large, b"edited": large}
    async with linked() as (a, b), bucket_at(a) as (here, fs), bucket_at(b) as (there, other):
        await set_copies(other.session, copies)
        stored = {key: await put(here, key, data, color="red") for key, data in objects.items()}
        begun = await upload(here, b"multipart", large)
        # A program changes one file behind the gateway, and keeps its size and time.
        edited = await resolve(fs, b"edited")
        await write_path(fs, b"edited", large[::-1])
        await fs.setattr(edited.ino, mtime=edited.mtime)
        await sent(a)
        assert (await there.head(b"edited")).etag != stored.pop(b"edited").etag
        assert {key: await there.head(key) for key in stored} == stored
        assert [*map(redundancy_of, await chunks_of(b, "large"))] == [copies]
        completed = await there.uploads.complete(*begun)
        await sent(b)
        assert await here.head(b"multipart") == completed
        assert await get(here, b"multipart") == large
        assert await here.head(b"large") == stored[b"large"]
