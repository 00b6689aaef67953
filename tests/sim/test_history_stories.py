"""Written schedules for history on the one small disk of the scenario `year`.

The disk has 128 MiB, which both daemons share with other programs. Its margin begins at 82 %.
Kubelet watches it, unless a story says otherwise.
"""

import contextlib
from random import Random

import pytest
import trio

from dfs.base.formatting import local_time
from dfs.client.kv import KV
from dfs.client.opening import find_history
from dfs.client.registry import create_volume, delete_volume, open_registry
from dfs.client.rollback import roll_back
from dfs.client.snapshots import clone_volume, create_snapshot, delete_snapshot
from dfs.client.volumes.reconfigure import change_volume
from dfs.errors import DiskFull
from dfs.metadata.gc.history_limits import HistoryLimits
from dfs.testing.history import small_node
from dfs.volume.retention import EarlyExpiryRecord

pytestmark = pytest.mark.full

KIB, MIB = 1 << 10, 1 << 20
MINUTE = 60 * 10**9
DAY = 1440 * MINUTE


class Story:
    """The volume `v`, and the other programs on its disk."""

    def __init__(self, node, monkeypatch):
        self.node = node
        self._monkeypatch = monkeypatch
        self._random = Random(1)

    async def put(self, name, size, volume_name="v"):
        async with self.node.open(volume_name) as volume, volume.open(name, "wb") as file:
            await file.write(self._random.randbytes(size))
            await file.sync()

    async def put_inline(self, files, volume_name="v"):
        async with self.node.open(volume_name) as volume:
            for number in range(files):
                await volume.write_bytes(f"inline{number}", self._random.randbytes(4000))

    async def settle(self):
        """Give watches, deletion and compaction their time."""
        for _ in range(5):
            await self.node.skip(15 * MINUTE)
            await trio.sleep(10)

    async def remove(self, name, volume_name="v"):
        async with self.node.open(volume_name) as volume:
            await volume.remove(name)
            await volume.fs.session.commit_pending()

    async def rewrite_daily(self, days, size):
        for _ in range(days):
            await self.put("daily", size)
            await self.node.skip(DAY)

    async def administer(self, action, *args, **options):
        async with open_registry(self.node.cluster) as volumes:
            await action(volumes, "v", *args, **options)
        await self.node.skip(MINUTE)

    async def roots(self, volume_name="v"):
        _, points = await find_history(self.node.cluster, volume_name)
        return [state.root for state in points.history]

    @property
    def percent(self):
        total, free = self.node.usage()
        return 100 - 100 * free / total

    def fill(self, percent):
        more = int((percent - self.percent) / 100 * small_node.CAPACITY)
        self._monkeypatch.setattr(small_node, "FOREIGN", small_node.FOREIGN + more)

    async def fill_slowly(self, percent):
        async with self.node.between_cycles:
            self.node.clock.skipped += DAY
            self.fill(percent)
        await self.node.skip(MINUTE)
        await trio.sleep(15)


@contextlib.asynccontextmanager
async def story(monkeypatch, *, has_kubelet=True, **params):
    monkeypatch.setattr(small_node, "FOREIGN", 60 * MIB)
    async with small_node.small_node(Random(1), has_kubelet=has_kubelet) as node:
        await create_volume(node.cluster, "v", {"quota_bytes": 20 * MIB, **params})
        yield Story(node, monkeypatch)


@pytest.mark.parametrize(("size", "left"), [(10 * KIB, 8), (MIB, 6)], ids=["useless", "useful"])
async def test_a_disk_that_creeps_into_its_margin_takes_one_per_cent_or_nothing(
    monkeypatch, size, left
):
    async with story(monkeypatch) as s:
        await s.rewrite_daily(8, size)
        await s.fill_slowly(82.01)
        assert len(await s.roots()) == left


async def test_reads_add_no_restore_point(monkeypatch):
    async with story(monkeypatch) as s:
        await s.put_inline(3)
        await s.node.skip(MINUTE)
        points = await s.roots()
        for number in range(3):
            async with s.node.open("v") as volume:
                assert volume.fs.atimes.record_access(
                    await volume.fs.lookup(1, b"inline%d" % number)
                )
                await volume.fs.atimes.commit()
            for _ in range(2):
                await s.node.skip(MINUTE)
                assert await s.roots() == points
        async with s.node.open("v") as volume:
            await volume.chmod("inline2", 0o600)
        await s.node.skip(MINUTE)
        assert (await s.roots())[:-1] == points


async def test_a_burst_of_another_program_costs_a_quiet_volume_nothing(monkeypatch):
    async with story(monkeypatch) as s:
        await s.rewrite_daily(8, MIB)
        await s.fill_slowly(77)
        s.fill(80)
        await trio.sleep(90)
        await s.put("small", 200 * KIB)
        await s.node.skip(MINUTE)
        assert len(await s.roots()) == 9


async def test_a_fast_overwrite_of_every_file_leaves_the_state_before_it(monkeypatch):
    async with story(monkeypatch) as s:
        for number in range(10):
            await s.put(f"file{number}", MIB)
        await s.fill_slowly(70)
        before = (await s.roots())[-1]
        for number in range(10):
            await s.put(f"file{number}", MIB)
            await trio.sleep(3)
        await trio.sleep(70)
        assert before in await s.roots()


async def test_only_the_point_with_a_file_expires_after_its_clone_was_deleted(monkeypatch):
    async with story(monkeypatch) as s:
        await s.put("large", 10 * MIB)
        await s.administer(clone_volume, "clone")
        await s.remove("large")
        await s.rewrite_daily(4, 10 * KIB)
        await s.administer(create_snapshot, "without-it")
        await delete_volume(s.node.cluster, "clone", force=True)
        later = (await s.roots())[-4:]
        await s.fill_slowly(87)
        assert s.percent < 85
        assert await s.roots() == later


async def test_a_snapshot_does_not_hide_a_file_that_came_back_after_it(monkeypatch):
    async with story(monkeypatch) as s:
        await s.put("large", 10 * MIB)
        await s.administer(create_snapshot, "with-it")
        await s.remove("large")
        await s.administer(roll_back, "with-it", force=True)
        await s.administer(delete_snapshot, "with-it")
        await s.remove("large")
        await s.fill_slowly(87)
        assert s.percent < 85


async def test_small_gaps_that_grow_together_are_reported(monkeypatch):
    async with story(monkeypatch, history="10m:1d 1d:90d", history_budget=100 * KIB) as s:
        await s.rewrite_daily(1, 10 * KIB)
        for _ in range(20):
            await s.put("table", 200 * KIB)
            await s.node.skip(2 * MINUTE)
        (usage,) = s.node.collector.history.values()
        assert usage.complete_since


async def test_the_last_state_before_a_deletion_outlasts_slightly_larger_ones(monkeypatch):
    async with story(monkeypatch, quota_bytes=0) as s:
        for day in range(5):
            await s.put("documents", 200 * KIB)
            await s.rewrite_daily(1, MIB - day * KIB)
        await s.node.skip(DAY)  # Only the last cycle has recorded the last change.
        before = (await s.roots())[-1]
        await s.remove("documents")
        for _ in range(5):
            await s.put("daily", MIB)
            await s.node.skip(MINUTE)
        assert before in await s.roots()


@pytest.mark.parametrize("minimum", ["none", "1h"])
async def test_neither_an_older_loss_nor_a_minimum_displaces_the_state_before_a_deletion(
    monkeypatch, minimum
):
    async with story(monkeypatch, quota_bytes=0, history_minimum=minimum) as s:
        await s.put("old", 2500 * KIB)
        await s.node.skip(DAY)
        await s.remove("old")
        await s.put("documents", 2 * MIB)
        await s.rewrite_daily(5, 10 * KIB)
        await s.node.skip(DAY)
        before = (await s.roots())[-1]
        await s.remove("documents")
        for _ in range(22):
            await s.put("scratch", 500 * KIB)
            await s.node.skip(5 * MINUTE)
        assert before in await s.roots()


async def test_small_files_that_compress_to_nearly_nothing_do_not_expire(monkeypatch):
    async with story(monkeypatch) as s:
        for day in range(8):
            async with s.node.open("v") as volume:
                for number in range(100):
                    await volume.write_bytes(f"file{number}", b"%d" % day * 3000)
            await s.node.skip(DAY)
        await s.fill_slowly(82.5)
        assert len(await s.roots()) == 8


async def test_a_volume_that_replaces_its_large_data_set_pays_for_it_alone(monkeypatch):
    async with story(monkeypatch) as s:
        await create_volume(s.node.cluster, "data")
        await s.put("old", 15 * MIB, "data")
        await s.rewrite_daily(8, 400 * KIB)
        await s.fill_slowly(80)
        await s.remove("old", "data")
        for number in range(10):
            await s.put(f"new{number}", MIB // 2, "data")
            await s.node.skip(10 * MINUTE)
        assert s.percent < 82
        assert len(await s.roots()) == 8


async def test_a_new_collector_frees_a_clones_first_state_as_soon_as_a_key_is_refused(monkeypatch):
    async with story(monkeypatch) as s:
        await s.put("large", 10 * MIB)
        await s.administer(clone_volume, "clone")
        await delete_volume(s.node.cluster, "v", force=True)
        await s.remove("large", "clone")
        await s.node.skip(MINUTE)
        s.fill(86)
        await s.node.replace_collector()
        with pytest.raises(DiskFull):
            await KV(s.node.cluster).put(b"key", b"value")
        await trio.sleep(120)
        await KV(s.node.cluster).put(b"key", b"value")
        assert s.percent < 85


async def test_compressed_history_is_reported_with_its_share_of_the_stored_bytes(monkeypatch):
    async with story(monkeypatch) as s:
        await s.put("film", 4 * MIB)
        async with s.node.open("v") as volume:
            await volume.write_bytes("log", b"line" * MIB)
        await s.node.skip(MINUTE)
        await s.remove("log")
        await s.node.skip(MINUTE)
        part, whole = s.node.collector.reclaimable
        assert 0 < part < whole / 10


@pytest.mark.parametrize("days_with_it", [0, 2])
async def test_a_file_that_a_clone_deletes_later_costs_only_the_points_that_have_it(
    monkeypatch, days_with_it
):
    async with story(monkeypatch, history_minimum="1h") as s:
        await s.put("large", 10 * MIB)
        await s.administer(clone_volume, "clone")
        await s.rewrite_daily(days_with_it, 10 * KIB)
        await s.remove("large")
        await s.rewrite_daily(4, 10 * KIB)
        await s.remove("large", "clone")
        await s.node.skip(MINUTE)
        later = (await s.roots())[-4:]
        await s.fill_slowly(87)
        await trio.sleep(30)
        assert s.percent < 85
        assert await s.roots() == later


async def test_a_file_that_returns_does_not_cost_the_points_in_between(monkeypatch):
    async def pass_through():
        async with s.node.open("v") as volume:
            await volume.write_bytes("large", Random(2).randbytes(10 * MIB))
        await s.node.skip(DAY)
        await s.remove("large")

    async with story(monkeypatch) as s:
        await pass_through()
        await s.rewrite_daily(4, 10 * KIB)
        between = (await s.roots())[-4:]
        await pass_through()
        await s.fill_slowly(87)
        assert s.percent < 85
        assert (await s.roots())[:4] == between


async def test_a_clone_keeps_its_points_if_they_never_had_the_file_that_expires(monkeypatch):
    async with story(monkeypatch) as s:
        await s.put("small", 9 * KIB)
        async with open_registry(s.node.cluster) as volumes:
            snapshot = await create_snapshot(volumes, "v", "early")
        await s.put("large", 5 * MIB)
        await s.node.skip(DAY)
        await s.administer(clone_volume, "clone", snapshot)
        await s.put("small", 10 * KIB, "clone")
        await s.remove("large")
        for duration in MINUTE, 4 * DAY:
            await s.node.skip(duration)
        before = await s.roots("clone")
        await s.fill_slowly(86)
        assert s.percent < 85
        assert await s.roots("clone") == before


async def test_nothing_expires_for_a_file_that_the_minimum_of_a_clones_source_holds(monkeypatch):
    async with story(monkeypatch) as s:
        await s.put("large", 10 * MIB)
        await s.administer(clone_volume, "clone")
        await s.administer(change_volume, {"history_minimum": "3d"})
        for _ in range(6):
            await s.put("small", 10 * KIB, "clone")
            await s.rewrite_daily(1, 10 * KIB)
        for volume, duration in ("v", MINUTE), ("clone", DAY):
            await s.remove("large", volume)
            await s.node.skip(duration)
        before = await s.roots(), await s.roots("clone")
        await s.fill_slowly(87)
        await s.settle()
        assert (await s.roots(), await s.roots("clone")) == before
        await s.node.skip(4 * DAY)
        await s.settle()
        assert s.percent < 85


async def test_chunks_and_tree_nodes_together_relieve_a_disk_that_they_share(monkeypatch):
    async with story(monkeypatch) as s:
        for _ in range(6):
            await s.put_inline(140)
            await s.rewrite_daily(1, 600 * KIB)
        await s.fill_slowly(87)
        await s.settle()
        assert s.percent < 85


async def test_small_chunks_between_live_ones_are_compacted_before_more_expire(monkeypatch):
    random = Random(3)
    async with story(monkeypatch) as s:
        await create_volume(s.node.cluster, "archive", {})
        for day in range(15):
            async with (
                s.node.open("v") as volume,
                s.node.open("archive") as archive,
                volume.open("table", "wb") as table,
                archive.open(f"day{day}", "wb") as lasting,
            ):
                for file, size in [(table, 5000), (lasting, 40_000)] * 45:
                    await file.write(random.randbytes(size).ljust(64 * KIB))
                    await file.sync()
            await s.node.skip(DAY)
        await s.fill_slowly(82.7)
        await s.settle()
        assert s.percent < 82
        assert len(await s.roots()) >= 8


async def test_tree_nodes_in_a_large_store_are_compacted_before_more_expire(monkeypatch):
    async with story(monkeypatch) as s:
        await create_volume(s.node.cluster, "archive", {"history": "none"})
        await s.put_inline(4000, "archive")
        for _ in range(15):
            await s.put_inline(75)
            await s.node.skip(DAY)
        await s.settle()
        await s.fill_slowly(82.3)
        await s.settle()
        assert s.percent < 82
        assert len(await s.roots()) >= 9


async def test_the_database_that_a_new_collector_builds_does_not_count_as_growth(monkeypatch):
    count = HistoryLimits.count

    async def count_and_grow(*args):
        await count(*args)
        s.fill(84.8)

    async with story(monkeypatch) as s:
        await s.rewrite_daily(8, MIB)
        await s.node.replace_collector()
        s.fill(84)
        monkeypatch.setattr(HistoryLimits, "count", count_and_grow)
        await s.settle()
        assert len(await s.roots()) == 8


async def test_a_history_that_is_smaller_than_one_cycles_garbage_outlasts_its_writer(monkeypatch):
    count = HistoryLimits.count

    async def count_and_rewrite(*args):
        await count(*args)
        await s.put("table", 3 * MIB, "busy")
        await trio.sleep(10)

    async with story(monkeypatch) as s:
        await create_volume(s.node.cluster, "busy", {"history": "none"})
        await s.rewrite_daily(4, 600 * KIB)
        in_margin = small_node.CAPACITY, int(0.175 * small_node.CAPACITY)
        monkeypatch.setattr(HistoryLimits, "count", count_and_rewrite)
        await trio.sleep(120)
        monkeypatch.setattr(s.node, "usage", lambda: in_margin)
        await trio.sleep(300)
        assert len(await s.roots()) == 4


async def test_a_writers_history_does_not_take_a_nearly_full_disk_to_the_next_level(monkeypatch):
    async with story(monkeypatch) as s:
        await s.rewrite_daily(4, 100 * KIB)
        await create_volume(s.node.cluster, "busy", {"history": "1s:1h", "quota_bytes": 20 * MIB})
        await s.fill_slowly(86)
        for _ in range(40):
            await s.put("table", 200 * KIB, "busy")
            await trio.sleep(15)
            assert s.percent < 89.5  # At 90 %, it would refuse repairs and moves.
        assert len(await s.roots()) == 4


async def overwritten_once(s, percent):
    """Overwrite a file of 10 MiB, which takes the disk to `percent`. Return the root before."""
    await s.put("large", 10 * MIB)
    await s.fill_slowly(percent - 8)
    good = (await s.roots())[-1]
    await s.node.skip(DAY)
    await s.put("large", 10 * MIB)
    await s.settle()
    return good


@pytest.mark.parametrize("percent", [87, 93])
async def test_anchors_outlast_levels_that_refuse_nothing_and_health_warns(monkeypatch, percent):
    async with story(monkeypatch, has_kubelet=False) as s:
        good = await overwritten_once(s, percent)
        assert s.percent > 85
        assert good in await s.roots()
        ((volume, what),) = s.node.collector.report["at_risk"]
        assert volume == "v"
        assert "if it refuses data" in what


async def test_anchors_expire_before_kubelet_evicts(monkeypatch):
    async with story(monkeypatch) as s:
        good = await overwritten_once(s, 87)
        assert s.percent < 85
        assert good not in await s.roots()


@pytest.mark.parametrize(
    ("has_kubelet", "size", "warned_at"),
    [(True, 4 * MIB, 78), (False, 4 * MIB, 85), (False, 1500 * KIB, 85)],
    ids=["kubelet", "refused repair", "live data holds the level"],
)
async def test_health_warns_before_gradual_growth_takes_an_anchor_and_says_so_afterwards(
    monkeypatch, has_kubelet, size, warned_at
):
    async with story(monkeypatch, has_kubelet=has_kubelet) as s:
        await s.put("large", size)
        await s.node.skip(DAY)
        _, points = await find_history(s.node.cluster, "v")
        good = points.history[-1]
        await s.remove("large")
        warnings = {}
        for percent in 76, *range(warned_at, 92):
            s.fill(percent + 0.05)
            await s.node.skip(60 * MINUTE)
            await trio.sleep(15)
            with contextlib.suppress(DiskFull):
                s.node.chunk_disk.check_move()
            await s.node.skip(MINUTE)
            if good.root not in await s.roots():
                break
            warnings[percent] = s.node.collector.report["at_risk"]
        assert not warnings.pop(76)
        assert len(warnings) >= 4
        for ((volume, what),) in warnings.values():
            assert volume == "v"
            assert local_time(good.time) in what
        async with open_registry(s.node.cluster) as volumes:
            record = EarlyExpiryRecord.of((await volumes.find("v")).params)
        assert record.anchor == good.time
        later = record.extended(record.time + 2 * DAY, [good.time + DAY], "another disk")
        assert later.has_recent_anchor(later.time + DAY)


async def test_no_anchor_is_reported_while_other_history_can_give_way(monkeypatch):
    async with story(monkeypatch, quota_bytes=40 * MIB) as s:
        await s.rewrite_daily(24, 600 * KIB)
        await s.fill_slowly(80)
        assert not s.node.collector.report["at_risk"]


async def test_anchors_expire_for_a_writer_that_would_fail(monkeypatch):
    async with story(monkeypatch, has_kubelet=False) as s:
        good = await overwritten_once(s, 93)
        for number in range(30):  # The node's limits are scaled for chunks of up to 256 KiB.
            await s.put(f"more{number}", 200 * KIB)
        assert good not in await s.roots()


async def test_anchors_expire_for_a_repair_that_the_disk_refuses(monkeypatch):
    async with story(monkeypatch, has_kubelet=False) as s:
        good = await overwritten_once(s, 93)
        watch = s.node.chunk_disk
        with pytest.raises(DiskFull):
            watch.check_move(MIB)
        await s.settle()
        watch.check_move(MIB)
        assert good not in await s.roots()
