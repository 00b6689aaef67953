"""The history budget in copies of a volume, and the way from the collector's count to its readers."""

from functools import partial
from random import Random

import pytest
import trio

from dfs.cli.volumes.volume_history import history_lines, read_history
from dfs.client.opening import open_volume
from dfs.client.registry import Registry, change_params
from dfs.client.snapshots import clone_volume
from dfs.client.volumes.reconfigure import change_volume
from dfs.cluster.map import METADATA
from dfs.metadata.collector import Collector
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.monitor.poller import ClusterMonitor
from dfs.monitor.report import Severity
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.geo.site_cluster import VOLUME, make_sites
from dfs.volume.history_budget import BUDGET
from dfs.volume.retention import THINNED
from dfs.wire.geo_report import MIRROR
from tests.unit.client.backup.streams import registry, send, take

SIZE = 200_000


async def remove_budget(volumes, name):
    """Make a volume look like one of release 0.5."""

    def change(params):
        return {key: value for key, value in params.items() if key != BUDGET}

    await volumes.session.transact(
        partial(change_params, info=await volumes.find(name), change=change)
    )


@pytest.mark.parametrize("setting", [{}, {BUDGET: 5000}])
@pytest.mark.full
async def test_copies_have_exactly_the_budget_of_their_source_and_none_of_its_gaps(setting):
    async with (
        make_sites(Random(1), {"a": 3, "b": 3}) as (here, there),
        registry(here.world) as volumes,
    ):
        await remove_budget(volumes, VOLUME)
        await volumes.update_params(VOLUME, {**setting, THINNED: (1, 2)})
        clone = await clone_volume(volumes, VOLUME, "clone")
        await take(here.world, "received", (await send(here.world, VOLUME)).all())
        await here.add(there, MIRROR)
        for copy in (clone, await volumes.find("received"), await there.operate(Registry.find)):
            assert {k: v for k, v in copy.params.items() if k in (BUDGET, THINNED)} == setting


@pytest.mark.full
async def test_health_proposes_a_budget_and_reports_the_gaps_that_a_small_one_causes(monkeypatch):
    async def run_cycle(_urgent, _dry):
        return (await GcCycle(world.connect("collector"), counts).run()).as_dict()

    async def collect():
        await trio.sleep(2)
        for node in world.nodes(METADATA):
            await node.collector.run_once()

    async def checks():
        return [check for check in (await monitor.poll()).checks if "HISTORY" in check.code]

    async def info():
        entry = await volumes.find("v")
        found = await read_history(volumes.cluster, entry.volume_id)
        return found["history_usage"], "\n".join(history_lines(found | {"params": entry.params}))

    monkeypatch.setattr("dfs.metadata.node.in_process", lambda *_: run_cycle)
    counts = RefCounts(":memory:")
    async with make_whole_cluster(Random(1)) as world, registry(world) as volumes:
        monitor = ClusterMonitor(world.connect("monitor"))
        await volumes.create("v", {"history": "1s:1h"})
        assert not await checks()
        await remove_budget(volumes, "v")
        for seed in range(5):
            async with open_volume(world.connect("writer"), "v") as volume:
                await volume.write_bytes("f", Random(seed).randbytes(SIZE))
            await collect()
        (note,) = await checks()
        assert note.severity == Severity.OK
        assert [*map(str, note.commands)] == ["dfs volume set --history-budget auto v"]
        usage, text = await info()
        assert (usage["chunk_bytes"], usage["budget"]) == (4 * SIZE, None)
        assert "met only" not in text

        await change_volume(volumes, "v", {BUDGET: 3 * SIZE})
        await collect()
        assert [check.code for check in await checks()] == ["HISTORY_SHORT"]
        usage, text = await info()
        assert usage["chunk_bytes"] < usage["budget"] == 3 * SIZE
        assert "met only" in text

        await change_volume(volumes, "v", {"history": "1s:1s"})
        await collect()
        assert not await checks()


async def test_the_history_is_unknown_with_a_collector_of_0_5(monkeypatch):
    monkeypatch.setattr(Collector, "handlers", lambda _: {})
    async with make_whole_cluster(Random(1)) as world:
        found = await read_history(world.connect("operator"), bytes(16))
    assert "need release 0.6" in "".join(history_lines(found | {"params": {}}))
