"""A known fork of a journal is reported by the status and by fsck, and nothing is collected."""

from dataclasses import replace
from random import Random

from dfs.admin.nodes import statuses
from dfs.admin.status import summarise
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.fsck import fsck
from dfs.client.registry import open_volume_by_name
from dfs.cluster.forks import ANY_JOURNAL, Fork
from dfs.cluster.map import METADATA
from dfs.metadata.gc.report import GcReport
from dfs.testing.clusters.whole_cluster import make_whole_cluster, whole_map


async def test_a_fork_is_reported_and_suspends_garbage_collection():
    async with make_whole_cluster(Random(3)) as world:
        for name in ("forked", "other"):
            await world.create_volume(name)
        operator = world.connect("operator")
        volume = (await open_volume_by_name(operator, "forked")).volume_id
        node = world.nodes(METADATA)[0]
        await node.homes.find(SYSTEM_VOLUME).take_over()
        dry_rounds = []

        async def collect(_urgent, dry):
            dry_rounds.append(dry)
            return GcReport(totals={"waiting": 0, "waiting_bytes": 0, "chunk_bytes": 0}).as_dict()

        node.collector._collect = collect
        await node.collector.run_once()
        node.journals.forks.add([Fork(volume, 1, 3)])
        await node.collector.run_once()
        assert dry_rounds == [False, True]
        assert "has forked" in node.collector.report["held_up"][0]

        (fork,) = summarise(world.map, await statuses(operator.rpc, world.map))["forks"]
        assert fork["volume"] == volume.hex()
        assert "docs/disaster-recovery.md" in fork["text"]
        report = await fsck(operator, "forked", repair=True)
        assert (report.status, report.problems) == (4, [("J1", fork["text"])])
        assert (await fsck(operator, "other")).ok


def test_a_fork_ends_when_a_side_has_left_the_cluster():
    without_9 = replace(whole_map(3), banned=((9, b"9" * 16),))
    assert Fork(SYSTEM_VOLUME, 1, 2).is_open(without_9)
    assert not Fork(SYSTEM_VOLUME, 1, 9).is_open(without_9)
    assert not Fork(ANY_JOURNAL, 1, 9).is_open(without_9)
    assert Fork(ANY_JOURNAL, 9, 1).is_open(without_9), "node 1 still holds what node 9 forgot"
