"""Damage in the target of a cluster policy: what it costs, and how checks and health show it."""

from random import Random

import pytest
import trio

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import read_catalog
from dfs.admin.backups.checking import check_and_mark
from dfs.admin.backups.cluster import records
from dfs.admin.backups.cluster.restoring import ClusterRestore
from dfs.admin.backups.contents import SILENT
from dfs.admin.backups.rebuilding import load_catalog
from dfs.base.ids import ROOT_INO
from dfs.errors import Forbidden, StoreFailed, WrongCluster
from tests.support.clusters.decay import rot
from tests.unit.admin.backups.cluster_site import cluster, make_target
from tests.unit.admin.backups.salvaging import flip

full = pytest.mark.full
target = pytest.fixture(make_target)
DATA = Random(1).randbytes(70_000)


def make_unreadable(target, prefix, error=StoreFailed):
    async def before(_operation, name):
        if name.startswith(prefix):
            raise error(f"{name}: Input/output error")

    target.store.before = before


def remove(target, prefix, containing=""):
    for name in [n for n in target.store.objects if n.startswith(prefix) and containing in n]:
        del target.store.objects[name]


def marks(target):
    return [name for name in target.store.objects if name.endswith(".damaged")]


async def write_file(operator, volume):
    async with operator.world.filesystem(operator.world.connect("writer"), volume) as fs:
        _, handle = await fs.create(ROOT_INO, b"file", 0o644)
        await fs.write(handle, 0, DATA)
        await fs.fsync(handle)


async def restore(operator):
    store, keys = operator.target.store, operator.target.keys
    newest = (await load_catalog(store, keys)).backups[-1]
    return await ClusterRestore(operator.volumes, "all", store, operator.chunks, keys).run(
        newest, newest
    )


async def check(target, keys, unverified=pytest.fail):
    catalog = await read_catalog(target.store)
    return await check_and_mark(
        target.store, catalog, catalog.chains, keys, pytest.fail, SILENT, unverified
    )


async def record(operator):
    return (await operator.policies.find("all")).record


@pytest.mark.parametrize("error", [StoreFailed, pytest.param(Forbidden, marks=full)])
async def test_an_unreadable_folder_stops_no_other_volume(target, error):
    async with cluster(target, 1, "a", "b") as old:
        await old.add_policy(keep=1)
        first = await old.back_up()
        make_unreadable(target, "volumes/a.", error)
        for _ in range(3):
            outcome = await old.back_up()
            assert outcome.error.startswith("1 of 2 volumes")
            assert (await target.backups())[-1].name == outcome.name
        assert (await target.backups())[0].name == first.name


@full
@pytest.mark.parametrize("folder", ["volumes/gone.", "data/0", "volumes/a.ID/data/0"])
async def test_an_unreadable_folder_that_expires_stops_no_backup(target, folder):
    async with cluster(target, 1, "a", "gone") as old:
        await old.add_policy(keep=1, full_every=1)
        await old.back_up()
        await old.volumes.delete("gone")
        folder = folder.replace("ID", (await old.volumes.find("a")).volume_id.hex())
        if "data/" in folder:
            folder = target.parts(folder)[0].rpartition("/")[0]
        make_unreadable(target, folder)
        for _ in range(3):
            outcome = await old.back_up()
            assert outcome.error == ""
        assert ["Input/output error" in text for text in outcome.warnings] == [True]
        assert len(await target.backups()) == 1


@pytest.mark.parametrize("as_of_0_4", [False, pytest.param(True, marks=full)])
async def test_a_restore_without_the_catalog_names_missing_and_outdated_volumes(
    target, monkeypatch, as_of_0_4
):
    async def add_without_volumes(self, kind, key, *values, add=records.RecordWriter.add):
        await add(self, kind, key, *(() if kind == records.ORIGIN else values))

    if as_of_0_4:
        monkeypatch.setattr(records.RecordWriter, "add", add_without_volumes)
    async with cluster(target, 1, "failed", "gone", "unreadable") as old:
        await old.add_policy()
        await old.back_up()
        target.refuse("volumes/failed.")
        await old.back_up()
    remove(target, ("catalog/", "volumes/gone."))
    make_unreadable(target, "volumes/unreadable.")
    async with cluster(target, 2) as new:
        report = await restore(new)
    assert report.volumes == ["failed"]
    assert sorted(error.split()[1].rstrip(":") for error in report.errors) == ["gone", "unreadable"]
    assert [
        text.startswith("volume failed") and "older state" in text for text in report.warnings
    ] == [True]


@full
async def test_a_restore_without_the_catalog_and_the_last_records_has_the_newest_files(target):
    async with cluster(target, 1, "a") as old:
        await old.add_policy()
        await old.back_up()
        await old.change("a", b"later")
        await old.back_up()
        roots = await old.roots()
    remove(target, ("catalog/", (await target.backups())[-1].folder))
    async with cluster(target, 2) as new:
        await restore(new)
        assert await new.roots() == roots


@pytest.mark.parametrize("damage", ["unreadable", "bad tag without a spare"])
async def test_records_are_restored_while_their_bytes_are_intact(target, damage):
    async with cluster(target, 1) as old:
        await old.add_policy()
        await old.data.put(b"key", b"value")
        await old.back_up()
    part = target.parts("data/")[0]
    if damage == "unreadable":
        make_unreadable(target, part)
    else:
        remove(target, "data/", ".spare")
        flip(target.store.objects, part, len(target.store.objects[part]) - 3)
    async with cluster(target, 2) as new:
        assert (await restore(new)).errors == []
        assert (await new.data.get(b"key")).value == b"value"


async def test_lost_records_cost_no_volume(target):
    async with cluster(target, 1) as old, cluster(target, 2) as new:
        await old.add_policy()
        await old.volumes.create("a", {"csi": (claim := {"claim": "shop/data"})})
        await old.add_user("alice", "a")
        await old.back_up()
        await old.volumes.create("b")
        await old.change("a", b"later")
        await old.back_up()
        remove(target, "data/", ".spare")
        part = target.parts("data/")[-1]
        flip(target.store.objects, part, len(target.store.objects[part]) - 20)
        with pytest.raises(WrongCluster):
            await restore(old)
        report = await restore(new)
        assert ["--old-access" in error for error in report.errors] == [True]
        assert await new.roots() == await old.roots()
        assert (await new.volumes.find("a")).params["csi"] == claim
        assert (await new.restore(at=0, access=0)).errors == []
        assert await new.access() == {"alice": ["a"]}


@full
async def test_a_check_without_the_key_marks_nothing_that_it_cannot_verify(target):
    async with cluster(target, 1, "a") as old:
        await old.add_policy(check_every=30)
        await old.back_up()
        remove(target, "volumes/a.", "/catalog/")
        await old.back_up()
        await trio.sleep(30)
        (outcome,) = await old.runner.run()
        assert (outcome.result, outcome.error, marks(target)) == ("check", "", [])
        assert "--identity" in outcome.warnings[0]
    await check(target, AgeIdentities(), (unverified := []).append)
    assert len(unverified) == 1


@full
@pytest.mark.parametrize("rebuilt_by_a_run", [False, True])
async def test_a_lost_volume_catalog_hides_no_damage_and_spreads_none(target, rebuilt_by_a_run):
    async with cluster(target, 1, "a") as old:
        await old.add_policy(full_every=1)
        await write_file(old, "a")
        for _ in range(2):
            await old.back_up()
        flip(target.store.objects, target.parts("volumes/a.")[0], len(DATA) // 2)
        remove(target, "volumes/a.", "/catalog/")
        if rebuilt_by_a_run:
            await old.back_up()
    assert [bool(v.problem) for v in await check(target, target.keys)][:2] == [True, False]
    async with cluster(target, 2) as new:
        for _ in range(2):
            assert (await new.restore(at=0)).errors
        await new.volumes.delete("a", force=True)
        for _ in range(2):
            assert (await new.restore(at=1)).errors == []


@full
async def test_a_policy_that_was_always_partial_checks_and_repairs_its_backups(target):
    async with cluster(target, 1, "a") as old:
        await old.add_policy(check_every=30)
        await write_file(old, "a")
        rot(old.world.machines, DATA)
        await old.back_up()
        target.damage("data/")
        await trio.sleep(30)
        assert [run.result for run in await old.runner.run()] == ["failed", "check", "failed"]
        assert (await target.problems(), (await record(old)).finished) == ([""], 0)
        remove(target, "catalog/")
        assert "is rebuilt" in (await old.back_up()).warnings[0]


@full
async def test_health_shows_decay_from_before_an_expiry_until_a_check_passes(target):
    async with cluster(target, 1, "a") as old:
        await old.add_policy(keep=2)
        await old.back_up()
        await old.runner.run(force=True, full=True)
        intact = target.store.objects[part := target.parts("volumes/a.")[-1]]
        target.damage("volumes/a.")
        assert "damaged" in (await old.back_up()).error
        assert (await old.back_up(force=False)).error == ""
        assert "volume a" in (await record(old)).damage
        await old.runner.report_check("all", (await check(target, target.keys))[-1:])
        assert "volume a" in (await record(old)).damage
        target.store.objects[part] = intact
        await old.runner.report_check("all", await check(target, target.keys))
        assert (await record(old)).damage == ""


@full
async def test_a_scheduled_check_that_fails_shows_in_health_and_is_repeated(target):
    async with cluster(target, 1, "a") as old:
        await old.add_policy(check_every=30)
        await old.back_up()
        await trio.sleep(30)
        make_unreadable(target, "")
        assert (await old.back_up(force=False)).result == "failed"
        assert "cannot be checked" in (await record(old)).damage
        del target.store.before
        assert (await old.back_up(force=False)).result == "check"
        assert ((await record(old)).damage, marks(target)) == ("", [])
