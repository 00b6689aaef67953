"""Backups of a simulated cluster, and their restore on a second one with the same cluster ID."""

import contextlib
import math
from collections import namedtuple
from dataclasses import replace
from functools import partial
from random import Random

import pytest
import trio

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import read_catalog
from dfs.admin.backups.cluster.inspection import (
    select_volume,
)
from dfs.admin.backups.cluster.restoring import ClusterRestore
from dfs.admin.backups.inspection import BackupVerdict
from dfs.admin.backups.policies import RunRecord
from dfs.admin.backups.rebuilding import load_catalog
from dfs.base.ids import ROOT_INO
from dfs.client.keys.definitions import KeyspaceAdmin
from dfs.client.keys.store import open_store
from dfs.client.keys.strict import file_name, record_of
from dfs.client.kv import BLIND, KV
from dfs.client.opening import open_volume
from dfs.client.snapshots import clone_volume, list_snapshots
from dfs.cluster import settings
from dfs.cluster.keyspaces import TYPES
from dfs.csi.claims import persistent_volumes
from dfs.csi.volumes import find, lasting_snapshots
from dfs.errors import Corrupt, DiskFull, Forbidden, InUse, NotFound, VolumeNotFound, WrongCluster
from tests.support.clusters.decay import rot
from tests.support.plugins.tiers import tiered
from tests.unit.admin.backups.cluster_site import cluster, make_target

full = pytest.mark.full
target = pytest.fixture(make_target)

Write = namedtuple("Write", "key value")


async def test_a_new_cluster_gets_everything_and_leaves_the_old_backups_alone(target):
    async with cluster(target, 1) as old:
        await old.add_policy(keep=1)
        claim = {"name": "pvc-1", "claim": "shop/data", "modes": ["SINGLE_NODE_MULTI_WRITER"]}
        old_id = (await old.volumes.create("pvc-1", {"csi": claim, "quota_bytes": 9000})).volume_id
        await old.add_policy(name="one", volume="pvc-1", volume_id=old_id.hex())
        await old.change("pvc-1", b"file")
        key = await old.add_user("alice", "pvc-1")
        for value in (b"milk", b"", b"\xff" * 900):
            await old.data.put(b"cart\0", value, context=BLIND)
        await old.own.put(settings.KEY, settings.ClusterSettings(77.0).encode())
        assert (await old.back_up()).result == "cluster"
        roots = await old.roots()
        with pytest.raises(WrongCluster, match="restore on a new cluster"):
            await old.restore()
    stored = {name: dict(store.objects) for name, store in target.stores.items()}
    assert not any(key.secret.encode() in data for data in stored["all"].values())
    async with cluster(target, 2) as new:
        with pytest.raises(Forbidden, match="--identity"):
            await new.restore(keys=AgeIdentities())
        report = await new.restore()
        assert (report.errors, report.warnings, report.policies) == ([], [], ["all", "one"])
        assert (await new.roots(), await new.access()) == (roots, {"alice": ["pvc-1"]})
        assert await new.keys.list() == {key: "active"}
        assert (await new.data.get(b"cart\0")).values == (b"\xff" * 900, b"", b"milk")
        assert settings.decode((await new.own.get(settings.KEY)).values).out_after == 77

        info = await find(new.volumes, f"pvc-1@{old_id.hex()}")
        (spec,) = (pv["spec"] for pv in persistent_volumes([info], "dfs", "", pytest.fail))
        assert spec["csi"]["volumeHandle"] == f"pvc-1@{info.volume_id.hex()}"
        assert spec["claimRef"] == {"namespace": "shop", "name": "data"}
        assert (spec["accessModes"], spec["capacity"]) == (["ReadWriteOnce"], {"storage": "9000"})
        assert await lasting_snapshots(new.volumes, info) == []

        assert ["dfs backup adopt" in run.error for run in await new.runner.run()] == [True, True]
        assert {name: store.objects for name, store in target.stores.items()} == stored


async def definitions(keys):
    return [keyspace._replace(id=b"", revisions=()) for keyspace in await keys.find_keyspaces()]


@full
async def test_keyspaces_are_restored_with_their_types_expiries_and_quotas(target):
    async with cluster(target, 1) as old, open_store(old.volumes.cluster) as keys:
        await old.add_policy()
        for kind in TYPES:
            separator = b":" if kind == "set" else b""
            await keys.create_keyspace(f"{kind}/".encode(), kind, ttl=9000, separator=separator)
        await keys.put(b"siblings/k", b"old")
        await keys.put(b"siblings/k", b"new", context=BLIND, ttl=math.inf)
        await keys.put(b"lww/k", bytes(5000))
        await keys.increment(b"counter/k", -7)
        await keys.add(b"set/k", b"a", b"b")
        version = (await keys.put(b"strict/k", b"v")).version
        await keys.change_keyspace(b"lww/", quota=100)  # less than it holds
        saved = {entry.key: entry async for entry in keys.scan()}
        await keys.add(b"set/gone", b"x", ttl=60)
        assert (await old.back_up()).result == "cluster"
        defined = await definitions(keys)
    await trio.sleep(60)
    async with cluster(target, 2) as new, open_store(new.volumes.cluster) as keys:
        await keys.put(b"set/plain", b"is in the way")
        assert "keyspace set/" in (await new.restore()).errors[0]
        await keys.delete(b"set/plain")
        await keys.drop_keyspace(b"counter/")
        del saved[b"counter/k"], defined[0]
        report = await new.restore()
        (warning,) = report.warnings
        assert (report.errors, "keyspace counter/ is not restored" in warning) == ([], True)
        assert await definitions(keys) == defined
        restored = {entry.key: entry async for entry in keys.scan()}
        assert restored.keys() == saved.keys()
        for key, entry in saved.items():
            assert (restored[key].type, restored[key].values) == (entry.type, entry.values)
            assert restored[key].expires == pytest.approx(entry.expires, abs=1)
        await keys.put(b"strict/k", b"w", if_version=version)
        await keys.drop_keyspace(b"strict/")
        assert (await new.restore()).errors == []
        assert (await keys.get(b"strict/k")).version == version


@full
async def test_a_failing_volume_is_reported_and_its_retries_expire_nothing(target):
    async with cluster(target, 1, "a", "b") as old:
        await old.add_policy(keep=2, full_every=1)
        await old.back_up()
        target.refuse("volumes/a.")
        outcome = await old.back_up()
        assert outcome.result == "failed"
        assert "1 of 2 volumes could not be backed up: a: no space" in outcome.error
        assert not any(b"private.txt" in data for data in target.store.objects.values())
        first, second = await target.backups()
        assert [v.backup for v in second.failed_volumes] == [first.volumes[0].backup]
        assert second.volumes[1].backup != first.volumes[1].backup
        parts = target.parts("")
        for _ in range(2):
            assert (await old.back_up(force=False)).error == outcome.error
        assert (await old.policies.find("all")).error == outcome.error
        assert target.parts("") == parts
        target.refuse("nothing")
        assert (await old.back_up(force=False)).result == "cluster"
        kept, amended = await target.backups()
        assert (kept, amended.failed_volumes, amended.volumes[1]) == (first, [], second.volumes[1])
        assert (await target.problems(), await old.runner.run()) == (["", ""], [])


@full
async def test_retention_keeps_what_a_backup_needs_and_then_erases_deleted_volumes(target):
    async with cluster(target, 1, "a", "b.restoring") as old:
        await old.add_policy(keep=2, full_every=1)
        await old.back_up()
        await old.volumes.delete("b.restoring")
        target.refuse("data/")  # The volume gets newer backups, but the cluster does not.
        for _ in range(3):
            assert (await old.back_up()).error
        target.refuse("nothing")
        await old.back_up()
        assert await target.problems() == ["", ""]
        catalog = await read_catalog(target.store)
        assert await select_volume(target.store, catalog, "b.restoring", None, 0)
        with pytest.raises(NotFound):
            await select_volume(target.store, catalog, "b.restoring", catalog.backups[1].name, 0)
        await old.back_up()
        assert len((await target.store.list("volumes")).folders) == 1
        assert len(target.parts("volumes/a.")) == 3
        target.damage("volumes/a.")
        assert [problem[:9] for problem in await target.problems()] == ["", "volume a:"]
        await old.runner.report_check("all", [BackupVerdict((await target.backups())[-1], "why")])
        await old.back_up(force=False)
        assert (await target.problems())[-1] == ""
        await old.runner.remove("all")
        assert await list_snapshots(old.volumes, "a") == []


@full
async def test_an_unencrypted_backup_has_no_secret_and_says_so(target):
    async with cluster(target, 1) as old:
        await old.add_policy(recipients=())
        key = await old.add_user("alice")
        await old.own.put(b"geo/00/peer", key.secret.encode())
        assert "leaves out 1 S3 access key" in (await old.back_up()).warnings[0]
    assert not any(key.secret.encode() in data for data in target.store.objects.values())
    async with cluster(target, 2) as new:
        report = await new.restore()
        assert (report.users, report.access_keys) == (["alice"], [])
        assert "lacks 1 S3 access key" in report.warnings[0]


@full
async def test_an_older_backup_fills_a_gap_without_reviving_access(target):
    async with cluster(target, 1, "a", "b") as old:
        await old.add_policy()
        await old.add_policy(name="weekly")
        key = await old.add_user("alice", "a", "b")
        await old.add_user("bob", "a")
        await old.add_user("carol", "a")
        await old.runner.run()
        await old.keys.remove(key.id)
        await old.users.revoke("alice", ("b",), ())
        await old.users.revoke("bob", (), ())
        await old.back_up()
    target.refuse("volumes/a.", "get")
    async with cluster(target, 2) as new:
        report = await new.restore()
        del target.store.before
        assert (report.volumes, [error[:9] for error in report.errors]) == (["b"], ["volume a:"])
        await new.users.revoke("carol", ("a",), ())
        assert (await new.restore(at=0)).errors == []
        assert (await new.restore(policy="weekly")).errors == []
        assert await new.access() == {"alice": ["a"], "carol": []}
        assert [key.user for key in await new.keys.list()] == ["carol"]
        target.damage("data/")
        assert (await new.restore(at=0)).errors == []
        del target.store.objects[target.parts("data/")[-1].partition(".dfs")[0] + ".spare"]
        with pytest.raises(Corrupt, match="--old-access"):
            await new.restore(at=0)


@full
@pytest.mark.parametrize("loses_catalogs", [False, True])
async def test_a_lost_chunk_costs_one_file_of_one_volume(target, loses_catalogs):
    data = Random(1).randbytes(70_000)
    async with cluster(target, 1, "a", "b") as old:
        await old.add_policy(keep=1, full_every=1)
        await old.add_user("alice", "a")
        await old.back_up()
        async with old.world.filesystem(old.world.connect("writer"), "a") as fs:
            _, handle = await fs.create(ROOT_INO, b"lost", 0o644)
            await fs.write(handle, 0, data)
            await fs.fsync(handle)
        assert rot(old.world.machines, data) == 3
        assert (await old.back_up()).unreadable == ["a:/lost"]
        stored = [name for name in target.store.objects if "data/" in name]
        assert "/lost" in (await old.back_up(force=False)).error
        assert [name for name in target.store.objects if "data/" in name] == stored
        assert [[v.is_partial for v in b.volumes] for b in await target.backups()] == [
            [False, False],
            [True, False],
        ]
    if loses_catalogs:
        target.store.objects = {
            k: v for k, v in target.store.objects.items() if "catalog/" not in k
        }
    async with cluster(target, 2) as new:
        newest = (await load_catalog(target.store, target.keys)).backups[-1]
        restore = ClusterRestore(new.volumes, "all", target.store, new.chunks, target.keys)
        report = await restore.run(newest, newest)
        (error,) = report.errors
        assert report.volumes == ["a", "b"]
        assert error.startswith("a:/lost is not restored; what is left of it")
        assert await new.access() == {"alice": ["a"]}


@full
async def test_a_new_backup_takes_a_new_snapshot_even_in_the_same_period(target):
    async with cluster(target, 1, "a") as old:
        await old.add_policy()
        await old.back_up()
        await old.policies.record("all", RunRecord(error="due again"))
        await old.back_up(force=False)
        first, second = await target.backups()
        assert first.volumes[0].backup != second.volumes[0].backup


@full
async def test_things_of_the_same_name_are_neither_replaced_nor_granted(target):
    async with cluster(target, 1, "a", "b") as old:
        await old.add_policy()
        await old.change("a", b"old")
        await old.add_user("alice", "a", "b")
        await old.add_user("bob", "b")
        await old.data.put(b"colour", b"old")
        await old.back_up()
    async with cluster(target, 2, "a") as new:
        key = await new.add_user("bob")
        roots = await new.roots()
        await new.data.put(b"colour", b"new")
        report = await new.restore()
        assert [error.split(":")[0] for error in report.errors] == ["volume a", "user bob"]
        assert await new.access() == {"alice": ["b"], "bob": []}
        assert ([*await new.keys.list("bob")], (await new.roots())["a"]) == ([key], roots["a"])
        assert (await new.data.get(b"colour")).values == (b"new",)


@pytest.mark.parametrize("revoke", tiered([True, False], default=0, full=1))
async def test_a_restore_that_dies_after_each_write_completes(target, monkeypatch, revoke):
    async with cluster(target, 1, "a") as old:
        await old.add_policy()
        alice = await old.add_user("alice", "a")
        bob = await old.add_user("bob")
        for value in (b"1", b"2", b"3"):
            await old.data.put(b"cart", value, context=BLIND)
        await old.back_up()
    put = KV.put
    written = []

    async def put_and_die(self, key, value, **options):
        """Interrupt the restore after each write that no earlier attempt has made."""
        await put(self, key, value, **options)
        write = Write(key, b"" if key.startswith(b"backup") else value)
        if write not in written:
            written.append(write)
            scope.cancel()
            await trio.lowlevel.checkpoint()

    async with cluster(target, 2) as new:
        report = None
        while report is None:
            with monkeypatch.context() as patch, trio.CancelScope() as scope:
                patch.setattr(KV, "put", put_and_die)
                report = await new.restore()
            if revoke and written[-1].key == b"user/bob":
                await new.users.revoke("bob", (), ())
            if revoke and written[-1].key == f"access-key/{alice.id}".encode():
                await new.keys.remove(alice.id)
        assert (report.errors, report.warnings, report.policies) == ([], [], ["all"])
        assert await new.access() == {"alice": ["a"]} | ({} if revoke else {"bob": []})
        assert [*await new.keys.list()] == ([] if revoke else [alice, bob])
        assert (await new.data.get(b"cart")).values == (b"3", b"2", b"1")
        await new.data.delete(b"cart")
        await new.runner.remove("all")
        await new.restore()
        assert ((await new.data.get(b"cart")).values, await new.policies.all()) == ((), [])


@pytest.mark.slow
async def test_handles_and_grants_survive_a_second_loss(target):
    async with cluster(target, 1, "a") as first:
        await first.add_policy()
        await first.add_user("alice", "a")
        await first.back_up()
        old_id = (await first.volumes.find("a")).volume_id.hex()
    async with cluster(target, 2) as second:
        await second.restore()
        await second.runner.adopt("all")
        await clone_volume(second.volumes, "a", "clone")
        assert (await second.back_up(force=False)).result == "cluster"
    for at in (0, 1):
        async with cluster(target, 3) as third:
            assert (await third.restore(at)).errors == []
            assert await third.access() == {"alice": ["a"]}
            await find(third.volumes, f"a@{old_id}")
            with pytest.raises(VolumeNotFound):
                await find(third.volumes, f"clone@{old_id}")


@pytest.mark.sweep(tiered(range(1), default=0))
async def test_stalling_and_dying_runners_without_the_lock_leave_restorable_backups(
    target, monkeypatch, seed
):
    random = Random(seed)

    async def stall(_operation, _name):
        await trio.sleep(random.uniform(0, 2) if random.random() < 0.02 else 0.001)

    async def run(runner):
        await trio.sleep(random.uniform(0, 2))
        with trio.move_on_after(random.uniform(0, 4)):
            await runner.run(force=random.random() < 0.8, jobs=2)

    monkeypatch.setattr("dfs.admin.backups.runner.locked", lambda *_: contextlib.nullcontext())
    async with cluster(target, seed, "a", "v0") as old:
        await old.add_policy(keep=1, full_every=1)
        await old.back_up()
        target.store.before = stall
        for number in range(3):
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(run, old.runner)
                await trio.sleep(random.uniform(0, 2))
                await old.volumes.delete(f"v{number}", force=True)
                await old.volumes.create(f"v{number + 1}")
            newest_is_incomplete = bool((await target.backups())[-1].failed_volumes)
            assert await target.problems() == [""] * (1 + newest_is_incomplete)
        assert (await old.back_up()).result == "cluster"


@full
async def test_a_restore_over_a_rehearsal_names_what_it_has_not_replaced(target):
    async with cluster(target, 1, "changed", "same") as old, cluster(target, 2) as new:
        await old.add_policy()
        key = await old.add_user("alice", "same")
        await old.add_user("bob", "same")
        await old.add_user("carol", "same")
        await old.back_up()
        await new.restore()
        await new.users.grant("alice", {"changed": False}, ())
        await old.change("changed", b"later")
        await old.keys.remove(key.id)
        await old.users.revoke("bob", (), ())
        await old.users.revoke("carol", ("same",), ())
        await old.back_up()
        stale = {"volume changed", "user bob", "user carol", f"access key {key.id}"}
        for _ in range(2):
            report = await new.restore()
            assert {error.split(":")[0] for error in report.errors} == stale
            assert report.volumes == ["same"]
            assert "key-value data is left" in report.warnings[0]
        await new.volumes.delete("changed")
        await new.keys.remove(key.id)
        await new.users.revoke("bob", (), ())
        await new.users.revoke("carol", ("same",), ())
        assert ((await new.restore()).errors, await new.roots()) == ([], await old.roots())
        report = await new.restore(at=0)
        assert report.errors == []
        assert report.warnings[0].startswith("volume changed keeps the newer state")


@full
async def test_the_last_backup_of_a_restored_volume_stays_until_it_has_a_new_one(target):
    async with cluster(target, 1, "a") as old:
        await old.add_policy(keep=1)
        await old.back_up()
    (first,), parts = await target.backups(), target.parts("volumes/")
    async with cluster(target, 2) as new:
        await new.restore()
        await new.runner.adopt("all")
        target.refuse("volumes/")
        for _ in range(2):
            assert (await new.back_up()).error
            assert ((await target.backups())[:-1], target.parts("volumes/")) == ([first], parts)
        target.refuse("nothing")
        assert first.name in (await new.back_up()).expired


@pytest.mark.slow
async def test_a_retry_includes_the_volume_that_has_replaced_a_failed_one(target):
    async with cluster(target, 1, "a") as old:
        await old.add_policy()
        await old.add_user("alice", "a")
        await old.back_up()
        target.refuse("volumes/")
        await old.back_up()
        target.refuse("nothing")
        await old.volumes.delete("a")
        await old.volumes.create("a")
        await old.add_user("bob", "a")
        assert (await old.back_up(force=False)).result == "cluster"
        roots = await old.roots()
    async with cluster(target, 2) as new:
        await new.restore()
        assert (await new.roots(), await new.access()) == (roots, {"alice": [], "bob": ["a"]})


@full
async def test_a_history_policy_that_changed_after_the_full_backup_is_restored(target):
    async with cluster(target, 1, "a") as old:
        await old.add_policy()
        await old.back_up()
        await old.volumes.set_retention("a", "1d:1y")
        await old.back_up()
    async with cluster(target, 2) as new:
        await new.restore()
        assert (await new.volumes.find("a")).params["history"] == "1d:1y"


@full
async def test_a_second_restore_names_the_policies_and_settings_that_differ(target):
    async with cluster(target, 1) as old, cluster(target, 2) as new:
        await old.add_policy()
        for keep in (2, 30):
            await old.policies.put(replace((await old.policies.find("all")).policy, keep=keep))
            await old.own.put(settings.KEY, settings.ClusterSettings(60.0 * keep).encode())
            await old.back_up()
            report = await new.restore()
        assert report.policies == []
        assert "keeps the settings" in report.warnings[1]
        assert report.warnings[2].startswith("policy all differs")
        report = await new.restore(at=0)
        assert (report.policies, report.warnings) == (["all"], [])


@pytest.mark.full
async def test_an_encrypted_keyspace_hides_its_values_and_is_restored_without_its_key(
    target, tmp_path, monkeypatch
):
    key = tmp_path / "vault.key"
    key.write_text("correct horse battery staple 1234567890")
    key.chmod(0o600)
    monkeypatch.setenv("DFS_KEY_FILE", str(key))
    async with cluster(target, 1) as old, open_store(old.volumes.cluster) as keys:
        await old.add_policy()
        await old.volumes.create("vault", {"encrypt": True})
        await keys.create_keyspace(b"pins/", "strict", volume="vault")
        await keys.put(b"pins/a", b"4711")
        async with open_volume(old.volumes.cluster, "vault", mode="ro") as volume:
            ino = (await volume.fs.lookup(ROOT_INO, file_name(b"pins/a"))).ino
            assert (await volume.fs.session.read(partial(record_of, ino=ino))).checksum == b""
        await old.back_up()
    monkeypatch.delenv("DFS_KEY_FILE")
    async with cluster(target, 2) as new, open_store(new.volumes.cluster) as keys:
        assert not (await new.restore()).errors
        monkeypatch.setenv("DFS_KEY_FILE", str(key))
        assert (await keys.get(b"pins/a")).value == b"4711"


@pytest.mark.full
async def test_a_restored_keyspace_owns_its_restored_volume_and_no_other(target, monkeypatch):
    async def die(*_):
        raise DiskFull("the attempt ends here")

    async with cluster(target, 1) as old, open_store(old.volumes.cluster) as keys:
        await old.add_policy()
        name = (await keys.create_keyspace(b"names/", "strict")).volume
        await old.back_up()
    async with cluster(target, 2) as new, open_store(new.volumes.cluster) as keys:
        await new.volumes.create(name)
        assert (await new.restore()).errors
        assert not await keys.find_keyspaces()
        await new.volumes.delete(name)
        with monkeypatch.context() as patch:
            patch.setattr(KeyspaceAdmin, "take_over", die)
            assert (await new.restore()).errors
        assert not (await new.restore()).errors
        with pytest.raises(InUse, match="stores keyspace names/"):
            await new.volumes.delete(name)


@pytest.mark.full
async def test_a_retry_does_not_reuse_the_partial_backup_of_an_earlier_period(target):
    data = Random(1).randbytes(70_000)
    async with cluster(target, 1, "a") as old:
        await old.add_policy(every=30, recipients=())
        async with old.world.filesystem(old.world.connect("w"), "a") as fs:
            _, handle = await fs.create(ROOT_INO, b"lost", 0o644)
            await fs.write(handle, 0, data)
            await fs.fsync(handle)
        assert rot(old.world.machines, data) == 3
        await old.back_up(force=False)
        await old.change("a", b"work-of-today")
        await trio.sleep(30)
        for refused in ("volumes/", "nothing"):
            target.refuse(refused)
            await old.back_up(force=False)
        assert any(b"work-of-today" in stored for stored in target.store.objects.values())


async def test_backups_with_a_decayed_volume_do_not_expire_the_last_intact_one(target):
    async with cluster(target, 1, "a") as old:
        await old.add_policy(keep=2, recipients=())
        intact = await old.back_up()
        await old.change("a", b"second")
        await old.runner.run(["all"], force=True, full=True)
        objects = target.store.objects
        part = max(n for n in objects if n.startswith("volumes/a.") and n.endswith(".dfs"))
        objects[part] = objects[part][:-1] + bytes([objects[part][-1] ^ 1])
        assert "damaged" in (await old.back_up()).error
        assert (await target.backups())[0].name == intact.name
