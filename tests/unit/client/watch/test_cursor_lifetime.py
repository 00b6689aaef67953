"""A cursor is valid for its stated time, and the cluster frees what it kept afterwards."""

import pytest
import trio

from dfs.base.disk_limits import DiskLevel, DiskWatch
from dfs.client.opening import find_volume
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.watch import journal, stream
from dfs.cluster.map import METADATA
from dfs.errors import NoQuorum
from dfs.metadata.gc import cycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.metadata.journal import schedule
from dfs.metadata.leader.checkpoints import trimming
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.view import tail
from tests.unit.client.history.support import past
from tests.unit.client.watch.support import Replica, summary, take, watching

KEPT = 150  # seconds; the real time would make these simulations slow


@pytest.fixture(autouse=True)
def short_times(monkeypatch):
    monkeypatch.setattr(tail, "RESTING_BYTES", 0)  # The leader's cache would hide every gap.
    monkeypatch.setattr(trimming, "KEPT_FOR_WATCHES", KEPT)
    monkeypatch.setattr(cycle, "KEPT_FOR_WATCHES", KEPT)
    monkeypatch.setattr(stream, "CURSOR_PAUSE", KEPT / 10)
    monkeypatch.setattr(schedule, "FULL_SCAN", 5)
    monkeypatch.setattr(journal, "FIRST_SEARCH", 2)


class Inbox:
    """The volume `v`, with a watch of `/in` that has ended at `cursor`."""

    def __init__(self, p):
        self.p, self.counts, self.changes = p, RefCounts(":memory:"), 0

    async def begin(self):
        self.volume = (await find_volume(self.p.cluster, "v"))[0].volume_id
        async with self.p.open() as v:
            await v.mkdir("in")
            await v.write_bytes("data", self.p.world.random.randbytes(100_000))
        await self.churn(1)
        async with Replica("/in").stream(self.p.cluster, self.volume, list_files=False) as events:
            self.cursor = (await anext(events)).cursor
        async with self.p.open() as v:
            await v.mkdir("in/new")
            await v.remove("data")
        return self

    async def churn(self, times):
        """Change another directory, and force checkpoints and GC cycles."""
        for _ in range(times):
            async with self.p.open() as v:
                await v.mkdir(f"other{self.changes}")
            self.changes += 1
            await force_checkpoint(self.p.cluster, self.volume)
            report = await cycle.GcCycle(self.p.cluster, self.counts, urgent=True).run()
            await trio.sleep(2)
        return report

    async def resumed(self):
        options = {"since": self.cursor, "list_files": False}
        async with Replica("/in").stream(self.p.cluster, self.volume, **options) as events:
            return summary(await take(events, 2))

    def journals(self):
        return [node.journals.get(self.volume) for node in self.p.world.nodes(METADATA)]

    def kept_entries(self):
        return max(journal.chosen - journal.base for journal in self.journals())

    async def restart_all(self):
        for machine in self.p.world.machines:
            machine.crash()
        for machine in self.p.world.machines:
            await machine.start()


CONTINUED = [("ready", "/in"), ("created", "/in/new")]
EXPIRED = [("rescan", "/in"), ("ready", "/in")]


@pytest.mark.full
async def test_a_cursor_outlasts_checkpoints_and_collections_but_keeps_no_chunks():
    async with past() as p:
        inbox = await Inbox(p).begin()
        report = await inbox.churn(6)
        assert await inbox.resumed() == CONTINUED
        assert not any(len(node.store.index) for node in p.world.nodes("chunk"))
        assert report.totals["waiting"] == 0, "a writer that lacks space must not wait for trees"
        assert inbox.counts.totals()["waiting"] > 0

        await trio.sleep(KEPT + 10)
        assert inbox.kept_entries() < 10, "the journal of an idle volume is trimmed too"
        assert await inbox.resumed() == EXPIRED
        await inbox.churn(1)
        assert inbox.counts.totals()["waiting"] < 10


@pytest.mark.full
async def test_a_cursor_outlasts_a_power_failure_and_the_new_leader_reads_only_the_end(monkeypatch):
    async with past() as p:
        inbox = await Inbox(p).begin()
        await inbox.churn(8)
        kept, applied, apply = inbox.kept_entries(), [], LeaderCore.apply_entry
        monkeypatch.setattr(LeaderCore, "apply_entry", lambda *a: applied.append(a) or apply(*a))
        await inbox.restart_all()
        assert await inbox.resumed() == CONTINUED
        assert len(applied) < kept / 2
        await inbox.churn(4)
        assert await inbox.resumed() == CONTINUED
        await inbox.restart_all()
        await trio.sleep(KEPT + 20)
        assert inbox.kept_entries() < 10


@pytest.mark.parametrize("limit", ["journal", "disk"])
@pytest.mark.full
async def test_a_lack_of_space_ends_a_cursor_early(monkeypatch, limit):
    async with past() as p:
        inbox = await Inbox(p).begin()
        await inbox.churn(4)
        if limit == "journal":
            monkeypatch.setattr(trimming, "MAX_KEPT_BYTES", 1000)
        else:
            monkeypatch.setattr(DiskWatch, "level", lambda _: DiskLevel.BACKFILL)
        await trio.sleep(40)
        assert inbox.kept_entries() < 10
        assert await inbox.resumed() == EXPIRED


async def test_a_volume_that_was_never_watched_keeps_nothing():
    async with past() as p:
        inbox = Inbox(p)
        inbox.volume = (await find_volume(p.cluster, "v"))[0].volume_id
        await inbox.churn(6)
        assert inbox.kept_entries() < 10


@pytest.mark.full
async def test_ready_renews_the_cursor_of_a_quiet_path_and_an_idle_volume_stays_idle():
    async with past() as p:
        inbox = await Inbox(p).begin()
        replica = Replica("/in")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(replica.follow, p.cluster, inbox.volume)
            await inbox.churn(3)
            await trio.sleep(KEPT / 5)
            before = len(replica.events), [journal.chosen for journal in inbox.journals()]
            await trio.sleep(KEPT)
            assert (len(replica.events), [j.chosen for j in inbox.journals()]) == before
            nursery.cancel_scope.cancel()
        inbox.cursor = replica.cursor
        async with p.open() as v:
            await v.remove("in/new")
        await inbox.churn(3)
        assert await inbox.resumed() == [("ready", "/in"), ("removed", "/in/new")]


async def test_a_tree_that_is_briefly_unreachable_causes_no_rescan(monkeypatch):
    async with past() as p:
        inbox = await Inbox(p).begin()
        await inbox.churn(2)
        get_many, failures = p.cluster.blobs.get_many, [NoQuorum("down")] * 3

        async def flaky(*args, **options):
            if failures:
                raise failures.pop()
            return await get_many(*args, **options)

        monkeypatch.setattr(p.cluster.blobs, "get_many", flaky)
        assert await inbox.resumed() == CONTINUED


async def test_a_first_watch_starts_while_the_metadata_disks_are_full():
    async with past() as p, p.open(mode="ro") as v:
        for machine in p.world.machines:
            machine.disks[METADATA].full = True
        async with watching(v):
            for machine in p.world.machines:
                machine.disks[METADATA].full = False
