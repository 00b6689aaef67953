"""Policies, runs and restores on whole simulated clusters, with targets in memory.

A chain is a full backup and the incremental ones that build on it. `make_site` gives a cluster with
the volume "v" and the policy "p". `site.back_up()` changes the volume and runs that policy.
`site.restore()` returns the root hash of the restored volume. A store awaits its hook `before`
ahead of each operation.
"""

import pyrage
import pytest
import trio

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import read_catalog
from dfs.admin.backups.contents import known_damage, record_check
from dfs.admin.backups.inspection import BackupVerdict
from dfs.admin.backups.policies import PolicyTable, RunRecord
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.backup import parts, sending
from dfs.client.kv import KV
from dfs.client.rollback import roll_back
from dfs.client.snapshots import create_snapshot, delete_snapshot
from dfs.errors import (
    AlreadyExists,
    Corrupt,
    DiskFull,
    Forbidden,
    InUse,
    NotFound,
    StoreFailed,
    WrongCluster,
)
from dfs.geo.staleness import StaleCopy
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.simulator.object_store import MemoryStore
from tests.unit.admin.backups.backup_site import make_site
from tests.unit.client.backup.streams import registry

full = pytest.mark.full


@pytest.fixture(autouse=True)
def small_parts_and_no_threads(monkeypatch):
    monkeypatch.setattr(sending, "ITEMS", 4)
    monkeypatch.setattr(sending, "BATCH_ITEMS", 3)
    monkeypatch.setattr(parts, "PART_SIZE", 1)
    monkeypatch.setattr(trio.to_thread, "run_sync", inline)


def fail(store, error, where=""):
    """Make each put fail whose object has `where` in its name."""

    async def before(operation, name):
        if operation == "put" and where in name:
            raise error

    store.before = before


@pytest.mark.full
async def test_chains_expire_whole_and_restore_to_the_same_root():
    async with make_site(keep=2, full_every=2) as site:
        runs = [await site.back_up() for _ in range(4)]
        assert [run.result for run in runs] == ["full", "incremental"] * 2
        assert [run.expired for run in runs] == [[], [], [], [runs[0].name, runs[1].name]]
        assert await site.runner.run() == []
        assert await site.restore() == runs[3].root
        assert await site.snapshots() == await site.snapshots("copy") == [runs[3].name]
        async with site.world.filesystem(site.world.connect("reader"), "copy") as fs:
            assert fs.session.params["name"] == "copy"
        with pytest.raises(AlreadyExists, match="volume v exists"):
            await site.restore("v")
        await site.runner.remove("p")
        assert (await site.snapshots(), await site.statuses()) == ([], {})
        assert await site.problems() == ["", ""]


@pytest.mark.full
async def test_a_snapshot_policy_expires_only_its_own_snapshots():
    async with make_site(target="", keep=2) as site:
        await create_snapshot(site.volumes, "v", "p-20000101T000000Z")
        names = [(await site.back_up()).name for _ in range(3)]
        await site.add(overwrite=True)  # Giving the policy a target must not delete them.
        await site.back_up()
        await site.runner.remove("p")
        assert await site.snapshots() == ["p-20000101T000000Z", *names[1:]]


@pytest.mark.full
async def test_failures_are_recorded_and_do_not_stop_other_policies():
    async with make_site() as site:
        for name in ("bug", "gone"):
            await site.add(name)
        fail(site.stores["bug"], ZeroDivisionError())
        disk = site.stores["gone"]
        site.stores["gone"] = MemoryStore()  # empty, like the mount point of an absent disk
        await KV(site.volumes.cluster, space=CLUSTER_SPACE).put(b"backup/junk/policy", b"{")
        assert [run.result for run in await site.runner.run()] == [*["failed"] * 3, "full"]
        statuses = await site.statuses()
        assert "ZeroDivisionError" in statuses["bug"].error
        assert "is mounted" in statuses["gone"].error
        assert "the policy's folder" in statuses["gone"].error
        assert "is damaged" in statuses["junk"].error
        assert [name for name in statuses if statuses[name].last_success] == ["p"]
        assert site.stores["gone"].objects == {}
        site.stores["gone"] = disk
        for name in ("bug", "junk"):
            await site.runner.remove(name)
        assert [run.policy for run in await site.runner.run()] == ["gone"]
        assert [status.error for status in (await site.statuses()).values()] == ["", ""]


@full
async def test_a_full_target_loses_nothing_and_the_backup_resumes():
    async with make_site(keep=1, full_every=1) as site:
        first = await site.back_up()
        fail(site.store, DiskFull("full"), where="/00000004.")
        for _ in range(3):
            assert (await site.back_up()).error == "full"
        assert [backup.name for backup in await site.stored()] == [first.name]
        assert len(await site.snapshots()) == 2
        del site.store.before
        (resumed,) = await site.runner.run()
        assert resumed.resumed
        assert len((await site.stored())[0].parts) > 1
        assert await site.restore() == resumed.root


@full
async def test_a_resumed_backup_still_warns_that_its_site_was_behind(monkeypatch):
    async def behind(*_):
        return StaleCopy("site", b"", "the link is down")

    monkeypatch.setattr("dfs.admin.backups.snapshots.catch_up", behind)
    async with make_site(keep=1, full_every=1) as site:
        await site.back_up()
        fail(site.store, DiskFull("full"), where="/00000004.")
        assert (await site.back_up()).error == "full"
        del site.store.before
        (resumed,) = await site.runner.run()
        assert resumed.resumed
        assert any("was behind" in warning for warning in resumed.warnings)


@full
async def test_a_backup_that_reads_back_wrong_does_not_count():
    async with make_site(keep=1, full_every=1) as site:
        await site.back_up()
        before = await site.parts(0)

        async def rot(operation, name):
            if operation == "get" and name.startswith("data/"):
                site.store.objects[name] = site.store.objects[name][::-1]

        site.store.before = rot
        assert "checksum does not match" in (await site.back_up()).error
        assert [name for name in site.store.objects if name.endswith(".dfs")] == before


@full
async def test_a_second_runner_skips_a_policy_that_is_locked():
    async with make_site() as site, registry(site.world, "second") as volumes:
        second = site.runner_on(volumes)

        async def interfere(*_):
            del site.store.before
            assert [run.result for run in await second.run()] == ["busy"]
            with pytest.raises(InUse, match="working on policy p"):
                await second.remove("p")

        site.store.before = interfere
        assert (await site.back_up()).error == ""
        assert await second.run() == []


@full
async def test_a_rollback_continues_the_chain_and_a_deleted_base_ends_it():
    async with make_site() as site:
        await create_snapshot(site.volumes, "v", "empty")
        await site.back_up()
        await roll_back(site.volumes, "v", "empty")
        rolled = await site.back_up()
        assert (rolled.result, rolled.root) == ("incremental", await site.restore())
        await delete_snapshot(site.volumes, "v", rolled.name)
        again = await site.back_up()
        assert again.result == "full"
        assert "the policy no longer has the base snapshot" in again.warnings[0]


@full
async def test_a_recreated_volume_does_not_expire_the_backups_of_the_old_one():
    async with make_site(keep=1) as site:
        old = await site.back_up()
        await site.volumes.delete("v", force=True)
        assert "no longer exists" in (await site.runner.run(force=True))[0].error
        await site.volumes.create("v")
        assert "a different volume now has the name v" in (await site.back_up()).error
        with pytest.raises(AlreadyExists, match="--replace"):
            await site.add()
        with pytest.raises(WrongCluster, match="--adopt"):
            await site.add(overwrite=True)
        await site.add(overwrite=True, adopt=True)
        assert (await site.back_up()).result == "full"
        assert await site.restore(at=old.name) == old.root


@full
async def test_backups_with_missing_data_are_not_continued_and_not_counted():
    async with make_site(keep=3) as site:
        for begins in (True, True, False):
            await site.back_up(full=begins)
        del site.store.objects[(await site.parts(1))[0]]
        healed = await site.back_up()
        assert (healed.result, healed.expired) == ("full", [])
        assert [bool(problem) for problem in await site.problems()] == [False, True, True, False]


@full
async def test_a_marked_backup_is_not_continued_and_not_counted():
    async with make_site(keep=2) as site:
        for _ in range(2):
            made = await site.back_up(full=True)
        marked = (await site.stored())[1]
        for damaged in (True, False, True):
            await record_check(site.store, marked, damaged=damaged)
            assert bool(await known_damage(site.store, marked)) == damaged
        assert await site.restore() == made.root
        healed = await site.back_up()
        assert (healed.result, healed.expired) == ("full", [])
        assert made.name in (await site.back_up()).expired
        assert not any(name.startswith(marked.folder) for name in site.store.objects)


@full
async def test_damage_in_the_newest_chain_fails_the_policy_until_a_full_backup():
    async with make_site() as site:
        await site.back_up()
        (damaged,) = await site.stored()
        await site.runner.report_check("p", [BackupVerdict(damaged, "why")])
        assert damaged.name in (await site.statuses())["p"].error
        assert [run.result for run in await site.runner.run()] == ["full"]
        await site.runner.report_check("p", [BackupVerdict(damaged, "why")])
        assert (await site.statuses())["p"].error == ""


@full
async def test_a_backup_that_expires_during_its_restore_is_not_called_damaged():
    async with make_site(keep=1, full_every=1) as site:
        await site.back_up()

        async def expire(operation, name):
            if operation == "get" and name.startswith("data/"):
                del site.store.before
                await site.back_up()

        site.store.before = expire
        with pytest.raises(NotFound, match="expired during the restore"):
            await site.restore()


@full
async def test_an_interrupted_restore_resumes_or_takes_an_earlier_backup():
    async with make_site() as site:
        runs = [await site.back_up() for _ in range(3)]
        last_part = (await site.parts(0))[-1]  # A restore reads the oldest backup last.
        is_down = False

        async def time_out(operation, name):
            nonlocal is_down
            if operation == "get" and name == last_part:
                is_down = True
            if is_down:
                raise StoreFailed("no answer")

        site.store.before = time_out
        for name in ("early", "late"):
            with pytest.raises(StoreFailed):
                await site.restore(name)
            is_down = False
            assert name not in await site.volume_names()
        del site.store.before
        await site.volumes.create("mine.restoring")
        with pytest.raises(AlreadyExists, match="not an interrupted restore of this backup"):
            await site.restore("mine")
        await site.volumes.delete("mine.restoring")
        assert await site.restore("early", at=runs[1].name) == runs[1].root
        assert await site.restore("late") == runs[2].root
        assert await site.volume_names() == ["early", "late", "v"]


@full
async def test_data_without_a_readable_catalog_is_never_swept():
    async with make_site() as site:
        await site.back_up()
        objects = site.store.objects
        data = await site.parts(0)
        first, second = (name for name in objects if name.endswith(".json"))
        objects[first] = objects[first].replace(b'"v"', b'"w"')
        assert (await read_catalog(site.store)).volume == "v"
        del objects[second]
        policies = PolicyTable(site.volumes.cluster, timeout=10)
        await policies.record("p", RunRecord())  # as if restored
        assert "no copy of the catalog is readable" in (await site.back_up()).error
        del objects[first]
        with pytest.raises(Corrupt, match="has data but no backup catalog"):
            await site.add(overwrite=True, adopt=True)
        assert objects.keys() >= set(data)


@full
async def test_encryption_hides_names_and_detects_changed_parts(tmp_path):
    key = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(f"\ufeff# a comment\r\n{key} # another\r\n")
    keys = AgeIdentities([tmp_path / "key"])
    async with make_site() as site:
        objects = site.store.objects
        await site.back_up()
        assert b"private" in b"".join(objects.values())
        await site.add(overwrite=True, keep=1, recipients=(str(key.to_public()),))
        made = await site.back_up()
        assert b"private" not in b"".join(objects.values())
        with pytest.raises(Forbidden, match="--identity"):
            await site.restore()
        assert await site.restore(keys=keys) == made.root
        assert await site.problems() == await site.problems(keys) == [""]
        intact = dict(objects)
        _, one, two, *_, last = await site.parts(0)
        for damage in (
            {one: intact[two], two: intact[one]},
            {one: intact[one][:-1]},
            {one: intact[one][:-1] + bytes([intact[one][-1] ^ 1])},
            {last: b""},
        ):
            objects.update(intact | damage)
            assert "is damaged" in (await site.problems())[0]
            assert "is damaged" in (await site.problems(keys))[0]
            assert await site.restore("other", keys=keys) == made.root  # by the spares
            await site.volumes.delete("other", force=True)
