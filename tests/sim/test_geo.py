"""Mirrors and sites on simulated clusters that are 100 ms apart."""

import errno
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO, SYSTEM_VOLUME
from dfs.client import states
from dfs.client.fsck import fsck
from dfs.client.history.purge import purge
from dfs.client.history.restore_points import read_restore_points
from dfs.client.opening import open_volume
from dfs.client.registry import Registry
from dfs.client.rollback import roll_back
from dfs.client.snapshots import (
    clone_volume,
    create_snapshot,
    delete_snapshot,
    flush_volume,
    list_snapshots,
)
from dfs.cluster.map import CHUNK, METADATA
from dfs.compat.in_memory import list_conflicts
from dfs.errors import (
    AlreadyExists,
    Busy,
    DeadlineExceeded,
    FsError,
    InUse,
    InvalidArgument,
    NotFound,
)
from dfs.geo import control, fetch, linking, replicator, roles
from dfs.geo.conflicts import FileConflict, find_conflicts, resolve_conflict
from dfs.geo.site import LINGER
from dfs.testing.geo import scenario_merge, scenario_sites
from dfs.testing.geo.site_cluster import VOLUME, make_sites
from dfs.volume.entries import SAME
from dfs.wire.geo_report import MIRROR, SITE
from tests.sim.linked_sites import linked, sent, write
from tests.sim.shared_mounts import ROUND_TRIP, round_trips, untar
from tests.support.plugins.tiers import tiered
from tests.unit.client.tiny_pages import count_instances, use_tiny_pages

full = pytest.mark.full


@pytest.mark.parametrize(
    "seed", tiered([3, 21, 30132, 30133, 30293, 20382, *range(22, 36)], default=3)
)
def test_the_merge_agrees_with_the_oracle(seed):
    assert scenario_merge.run(seed) == []


@pytest.mark.parametrize("seed", tiered([1], default=0))
def test_whole_clusters_under_faults(seed):
    found = scenario_sites.trace(seed)
    assert found.violations == []
    assert found.counts["writes"]
    assert found.counts["deleted"]


async def named_trees(volumes, name):
    info = await volumes.find(name)
    return [row.name for row in await volumes.read(lambda t: states.named_trees(t, info.volume_id))]


def chunks_at(site):
    return len(site.world.nodes(CHUNK)[0].store.index)


@full
@pytest.mark.parametrize("replays_intents", [False, True])
async def test_a_lone_mount_keeps_its_lease_and_syncs_in_one_round_trip(
    replays_intents, monkeypatch
):
    if replays_intents:  # the mutant
        monkeypatch.setattr(roles, "JOURNALED", SAME)
    async with linked(machines=3, delay=(ROUND_TRIP / 2,) * 2) as (a, b), a.mount() as volume:
        fs, took = volume.fs, []
        await untar(fs, ROOT_INO, 20)
        epoch = fs.session.statistics()["delegation"]
        _, handle = await fs.create(ROOT_INO, b"log", 0o644)
        for n in range(80):
            await fs.write(handle, n * 100, bytes(100))
            took.append(await round_trips(fs.fsync(handle)))
            await trio.sleep(0.1)
        assert (max(took[10:]) > 1.5) == replays_intents
        await sent(a)
        assert fs.session.statistics()["delegation"] == epoch > 0
        assert len((await b.files())["log"]) == 8000


@full
async def test_changes_that_arrive_in_another_directory_cost_a_writer_no_round_trip():
    delay = (ROUND_TRIP / 2,) * 2
    async with linked(delay=delay) as (a, b), a.mount() as here, b.mount() as there:
        ours = (await here.fs.mkdir(ROOT_INO, b"a", 0o755)).ino
        theirs = (await there.fs.mkdir(ROOT_INO, b"b", 0o755)).ino
        async with trio.open_nursery() as nursery:
            nursery.start_soon(untar, there.fs, theirs, 100, b"", 0.3)
            await untar(here.fs, ours, 100, think=0.1)
            before = len(await here.list("b"))
            assert await untar(here.fs, ours, 150, b"more", think=0.1) == 0
            assert len(await here.list("b")) > before


@full
@pytest.mark.parametrize("role", [SITE, MIRROR])
async def test_a_change_is_visible_within_seconds_and_an_idle_group_writes_nothing(role):
    async with linked(role) as (a, b), b.mount("ro") as reader:
        await write(a, f=Random(1).randbytes(100_000))
        with trio.fail_after(5):
            while not await reader.exists("f"):  # noqa: ASYNC110 - as a program would
                await trio.sleep(0.1)
        volumes = [
            (s, v)
            for s in (a, b)
            for v in (SYSTEM_VOLUME, (await s.operate(Registry.find)).volume_id)
        ]

        def written():
            nodes = [(site.world.nodes(METADATA)[0], volume) for site, volume in volumes]
            return [(n.homes.find(v).term.core.seq, n.store.statistics()["puts"]) for n, v in nodes]

        await trio.sleep(LINGER + 10)
        before = written()
        await trio.sleep(15)
        assert written() == before


@full
async def test_wait_counts_distant_sites_and_names_the_missing_one():
    async with make_sites(Random(1), dict.fromkeys("abc", 1)) as (a, b, c):
        await a.add(b, SITE)
        await b.add(c, SITE)
        await write(a, f=b"1")
        assert sorted(await sent(a)) == ["b", "c"]
        c.cut_off()
        assert await c.files() == {"f": b"1"}
        assert await a.operate(control.wait_until_sent, SITE, 1, 10) == ["b"]
        with pytest.raises(DeadlineExceeded, match="not in sync with c after 5 s"):
            await sent(a, timeout=5)


@full
async def test_a_paused_site_exchanges_changes_only_on_sync():
    async with linked() as (a, b):
        await a.operate(control.set_paused, paused=True)
        await write(a, f=b"1")
        await write(b, g=b"2")
        await trio.sleep(6)
        assert (await a.files(), await b.files()) == ({"f": b"1"}, {"g": b"2"})
        await a.operate(control.synchronize, 30)
        assert await a.files() == await b.files() == {"f": b"1", "g": b"2"}
        report = await a.operate(control.current_report)
        assert (report.paused, report.actors) == (True, 2)


@full
async def test_an_absent_site_retains_no_data_and_its_old_files_are_not_fetched():
    async with linked() as (a, b):
        await write(a, f=Random(1).randbytes(100_000))
        await sent(a)
        b.cut_off()
        async with a.mount() as volume:
            await volume.remove("f")
        await write(b, g=b"new")
        await trio.sleep(3)
        for _ in range(5):
            await a.collect()
        assert chunks_at(a) == 0
        a._network.cut_off, b._network.cut_off = frozenset("b"), frozenset()  # Only a can fetch.
        await trio.sleep(15)
        assert (await a.files(), chunks_at(a)) == ({"g": b"new"}, 0)


async def interrupt_a_fetch(a, b):
    """Cut the line when a part of 1 MB has arrived."""
    await b.operate(control.set_paused, paused=True)
    await write(a, **{f"f{n}": Random(n).randbytes(100_000) for n in range(10)})
    await trio.sleep(2)
    await b.operate(control.set_paused, paused=False)
    while chunks_at(b) < 6:  # noqa: ASYNC110 - nothing announces it
        await trio.sleep(0.01)
    b.cut_off()


@full
@pytest.mark.parametrize("role", [SITE, MIRROR])
async def test_a_fetch_continues_after_a_power_cut_and_garbage_collection(role, monkeypatch):
    monkeypatch.setattr(fetch, "BATCH_CHUNKS", 1)
    async with linked(role) as (a, b):
        await interrupt_a_fetch(a, b)
        await b.power_cut(1)
        await write(a, f9=b"changed")
        await trio.sleep(2)
        for site in (a, b) * 5:
            await site.collect()
        assert await b.files() == {}
        b.cut_off(cut=False)
        await sent(a, role)
        assert await b.files() == await a.files()
        assert (await b.operate(control.current_report)).fetched_bytes["a"] < 450_000


@full
async def test_a_partial_fetch_from_a_site_that_never_returns_is_dropped(monkeypatch):
    monkeypatch.setattr(fetch, "BATCH_CHUNKS", 1)
    monkeypatch.setattr(replicator, "ABANDON_AFTER", 20 * 10**9)
    async with linked() as (a, b):
        await interrupt_a_fetch(a, b)
        assert ".from-a" in await b.operate(named_trees)
        await trio.sleep(40)
        for _ in range(5):
            await b.collect()
        assert chunks_at(b) == 0


@full
async def test_failover_and_failback_lose_nothing_and_reuse_no_inode():
    async with linked(MIRROR) as (a, b):
        await write(a, f=b"1")
        await sent(a, MIRROR)
        with pytest.raises(FsError, match="read-only mirror of a") as refused:
            async with open_volume(b.connect(), VOLUME):
                pass
        assert refused.value.errno == errno.EROFS
        with pytest.raises(InUse, match="read-only mirror"):  # as for an older client
            await write(b, stray=b"")
        await b.operate(linking.promote)
        await write(a, late=b"2")
        for n in range(8):
            await write(b, **{f"g{n}": b"3"})
        await trio.sleep(3)
        assert "both sides are writable" in (await a.operate(control.current_report)).errors["b"]
        await a.operate(linking.demote)
        await sent(b, MIRROR)
        (saved,) = await a.operate(list_snapshots)
        async with open_volume(a.connect(), VOLUME, at=saved.name) as old:
            assert await old.list() == ["f", "late"]
        await b.operate(linking.demote)
        await a.operate(linking.promote)
        for n in range(8):
            await write(a, **{f"h{n}": b"4"})
        await sent(a, MIRROR)
        assert len(await b.files()) == 17
        assert (await fsck(b.connect(), VOLUME)).problems == []


@full
@pytest.mark.parametrize("role", [SITE, MIRROR])
async def test_no_flush_waits_for_a_killed_worker(role):
    async with linked(role) as (a, b):
        await write(a, f=b"1")
        await sent(a, role)
        b.start_worker()
        await trio.sleep(3)
        assert await b.operate(flush_volume) == ()


@full
async def test_a_mirror_without_a_copy_is_not_promoted():
    async with make_sites(Random(1), dict.fromkeys("abc", 1)) as (a, b, c):
        await write(a, f=b"1")
        a.cut_off()
        await a.add(b, MIRROR)
        await b.add(c, MIRROR)
        await trio.sleep(5)
        for mirror in (b, c):
            with pytest.raises(Busy, match="no complete copy"):
                await mirror.operate(linking.promote)
        a.cut_off(cut=False)
        await sent(a, MIRROR)
        assert await c.files() == {"f": b"1"}


async def unlink(volumes, name, peer):
    await linking.unlink(volumes, await volumes.find(name), [peer], leave=True)


@full
@pytest.mark.parametrize("source_returns", [True, False])
async def test_a_second_mirror_follows_after_a_failover(source_returns):
    async with make_sites(Random(1), dict.fromkeys("abc", 1)) as (a, b, c):
        await write(a, f=b"1")
        for mirror in (b, c):
            await a.add(mirror, MIRROR)
        await sent(a, MIRROR)
        a.cut_off(cut=not source_returns)
        await b.operate(linking.promote)
        await write(b, f=b"2")
        if source_returns:
            await a.operate(linking.demote, "b")
            assert sorted(await sent(b, MIRROR)) == ["a", "c"]
            assert await c.files() == {"f": b"2"}
        with pytest.raises(AlreadyExists, match=r"mirror remove v` there.*--overwrite"):
            await b.add(c, MIRROR, overwrite=True)
        await c.operate(unlink, "a")
        await b.add(c, MIRROR, overwrite=True)
        await write(b, f=b"3")
        await sent(c, MIRROR)
        assert await c.files() == {"f": b"3"}


@full
async def test_a_mirror_that_was_removed_at_its_source_can_be_added_again():
    async with linked(MIRROR) as (a, b):
        await a.operate(unlink, "b")
        await write(a, f=b"1")
        await a.add(b, MIRROR)
        await sent(a, MIRROR)
        assert await b.files() == {"f": b"1"}


@full
@pytest.mark.parametrize("role", [SITE, MIRROR])
async def test_data_lost_in_a_forced_recovery_is_not_deleted_at_other_sites(role, monkeypatch):
    async with linked(role) as (a, b):
        await write(a, f=b"1")
        await sent(a, role)
        a.kill_worker()
        async with a.mount() as volume:
            await volume.remove("f")
        monkeypatch.setattr(roles, "era_of", lambda _: 1)
        a.start_worker()
        await trio.sleep(8)
        assert await b.files() == {"f": b"1"}
        if role == SITE:
            assert await a.files() == {"f": b"1"}
        else:
            assert "source does not know" in (await b.operate(control.current_report)).errors["a"]


@full
async def test_conflicts_are_listed_resolved_and_discarded(monkeypatch):
    use_tiny_pages(monkeypatch)
    async with linked() as (a, b):
        await a.operate(control.set_policy, ["cache=newest"])
        await sent(a)
        await a.operate(control.set_paused, paused=True)
        long = "x" * 255
        for site in (a, b):
            await write(site, **dict.fromkeys(("cache", "f.txt", "g", long), site.name.encode()))
        await a.operate(control.synchronize, 30)
        info = await a.operate(Registry.find)
        # The first call leaves references to the class in the caches of `typing`.
        await find_conflicts(a.connect(), info.volume_id, 10)
        in_memory = count_instances(FileConflict)
        found = await find_conflicts(a.connect(), info.volume_id, 10)
        assert in_memory() < len(found)
        f, g, x = found
        assert await list_conflicts(a.connect(), info.volume_id, 10) == [f, g, x]  # COMPAT(0.3)
        assert [*await find_conflicts(a.connect(), info.volume_id, 10, "g")] == [g]
        assert [(v.site, v.size) for v in x.versions] == [("b", 1), ("a", 1)]
        async with a.mount() as volume:
            await volume.write_bytes("g", b"edited")
            with pytest.raises(Busy, match="/g has changed"):
                await resolve_conflict(volume.fs.session, g, "a")
            await volume.remove(g.versions[1].name)
            await resolve_conflict(volume.fs.session, f, "both")
            await resolve_conflict(volume.fs.session, x, "a")
        assert not await find_conflicts(a.connect(), info.volume_id, 10)
        assert await a.files() == {
            "cache": b"b",
            "f.txt": b"b",
            "f.a.txt": b"a",
            "g": b"edited",
            long: b"a",
        }

        async def restore_points(volumes, name):
            info = await volumes.find(name)
            return await volumes.read(lambda txn: read_restore_points(txn, info))

        judge = a if await a.operate(list_snapshots) else b
        points = await judge.operate(restore_points)
        assert points.by_time() == []
        async with open_volume(judge.connect(), VOLUME, at=points.snapshots[0].name) as discarded:
            assert await discarded.read_bytes(*await discarded.list()) == b"a"

        async def purge_path(volumes, name, path):
            return await purge(volumes, await volumes.find(name), path)

        async with judge.mount() as volume:
            await volume.remove("cache")
        assert (await judge.operate(purge_path, b"/cache")).snapshots == [points.snapshots[0].name]
        with pytest.raises(NotFound):
            await judge.operate(purge_path, b"/cach")


@full
async def test_both_versions_stay_if_each_site_keeps_its_own_and_collects_the_other():
    async with linked() as (a, b):
        versions = {site: Random(site.name).randbytes(100_000) for site in (a, b)}
        await a.operate(control.set_paused, paused=True)
        for site, data in versions.items():
            await write(site, f=data)
        await a.operate(control.synchronize, 30)
        for site in versions:
            async with site.mount() as volume:
                session = volume.fs.session
                (conflict,) = await find_conflicts(session.cluster, session.volume, 10)
                await resolve_conflict(session, conflict, site.name)
        await trio.sleep(3)
        for site in (a, b) * 5:
            await site.collect()
        await a.operate(control.synchronize, 30)
        for site in versions:
            assert sorted((await site.files()).values()) == sorted(versions.values())


@pytest.mark.full
async def test_a_site_hides_its_trees_refuses_a_rollback_and_leaves_nothing_behind():
    async with linked() as (a, b):
        await write(a, f=b"1")
        await sent(a)
        assert await b.operate(list_snapshots) == []
        with pytest.raises(NotFound):
            await b.operate(delete_snapshot, ".shared")
        await b.operate(create_snapshot, "s")
        with pytest.raises(InvalidArgument, match="dfs sync --at"):
            await b.operate(roll_back, "s")
        with pytest.raises(InUse, match="dfs site remove v b"):
            await b.operate(Registry.delete)
        assert "geo" not in (await b.operate(clone_volume, "clone")).params
        assert (await fsck(b.connect(), "clone", repair=True)).repaired == []
        await b.operate(unlink, "a")
        await trio.sleep(2)
        assert await b.operate(named_trees) == ["s"]
        await b.operate(roll_back, "s")
