"""Clusters pass through the rollovers of their counters, and refuse cleanly at a fixed limit."""

from random import Random
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from dfs.base.ids import SYSTEM_VOLUME
from dfs.cli.commands import cli
from dfs.cli.monitoring import sim_cmd
from dfs.client.data.writing import dirty, writeback
from dfs.client.registry import open_registry
from dfs.client.session.session import open_session
from dfs.cluster.map import METADATA
from dfs.errors import InvalidArgument
from dfs.metadata.store.options import LsmOptions
from dfs.testing.clusters import scenario_rollovers
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator import limits
from dfs.testing.simulator.limits import LIMITS, choose_limits, shrunk
from tests.support.plugins.pinned import expect_case


@pytest.mark.full
def test_short_runs_pass_through_every_kind_of_rollover():
    missing = set(scenario_rollovers.ROLLOVERS)

    def completes(seed):
        trace = scenario_rollovers.trace(seed)
        assert trace.violations == [], f"seed {seed}"
        missing.difference_update(+trace.rollovers)
        return not missing

    # Few seeds reach all kinds at once, so further seeds only have to add the missing ones.
    expect_case(completes, 0, "every kind of rollover")


def test_every_limit_exists_and_is_restored():
    def observed():
        return (
            dirty.MAX_DIRTY,
            writeback.MAX_DIRTY,
            LsmOptions(5).memtable_bytes,
            LsmOptions().fanout,
        )

    before = observed()
    with shrunk(dict.fromkeys(LIMITS, 2)):
        assert observed() == (2, 2, 2, 2)
    assert observed() == before
    assert set(limits.SCENARIOS) <= set(sim_cmd.scenarios())
    with pytest.raises(LookupError, match="does not exist"), shrunk({"base.ids:GONE": 1}):
        pass


def test_seeds_shrink_each_limit_sometimes_and_within_its_range():
    chosen = [choose_limits(seed) for seed in range(30)]
    for name, (low, high) in LIMITS.items():
        values = [one[name] for one in chosen if name in one]
        assert 0 < len(values) < len(chosen)
        assert low <= min(values) <= max(values) <= high


def test_the_command_shrinks_limits_and_reports_a_crash_with_its_seed(monkeypatch):
    toys = {
        "even": SimpleNamespace(run=lambda _seed, mutant: [f"limit {dirty.MAX_DIRTY}"]),
        "odd": SimpleNamespace(run=lambda seed, mutant: seed // 0),
    }
    monkeypatch.setattr(sim_cmd, "scenarios", lambda: toys)
    monkeypatch.setattr(limits, "SCENARIOS", tuple(toys))
    monkeypatch.setattr(
        limits, "choose_limits", lambda seed: {"client.data.writing.dirty:MAX_DIRTY": seed}
    )
    result = CliRunner().invoke(cli, "sim --shrink-limits --seeds 2..3")
    assert result.exit_code == 1
    assert result.output.startswith("seed 2: even: limit 2\nseed 3: odd: crash: ")
    result = CliRunner().invoke(cli, "sim --shrink-limits --seeds 2..99 --seconds 1e-9")
    assert result.output.endswith("\n1 seeds, 1 violations\n")


async def test_a_node_reports_its_session_ids_and_refuses_at_their_end():
    module = "metadata.leader.clients.sessionids"
    with shrunk({f"{module}:MAX_SESSION_IDS": 10, f"{module}:COUNTER_BLOCK": 1}):
        async with make_whole_cluster(Random(1)) as world:
            cluster = world.connect("client")

            async def open_sessions(count):
                for _ in range(count):
                    async with open_session(cluster, SYSTEM_VOLUME):
                        pass

            async with open_session(cluster, SYSTEM_VOLUME) as session:
                with pytest.raises(InvalidArgument, match=r"session IDs.*stop it"):
                    await open_sessions(10)
                await session.refresh()
                leader = session.statistics()["owner"]
                address = world.map.address(METADATA, leader)
                (status,), _ = await cluster.rpc.call(address, "node.status", (), timeout=5)
                assert [row[1:] for row in status["limits"][:2]] == [(10, 10), (1, 4096)]
                world.machines[leader - 1].crash()
                await open_sessions(1)


async def test_nodes_report_their_deleted_volumes_and_refuse_new_ones_at_the_limit():
    with shrunk({"metadata.journal.host:MAX_DELETED": 1}):
        async with make_whole_cluster(Random(1)) as world:
            cluster = world.connect("client")
            async with open_registry(cluster) as registry:
                await registry.create("old")
                for node in world.map.nodes:
                    address = node.metadata_addr
                    await cluster.rpc.call(address, "jrnl.forget", ((b"d" * 16,),), timeout=5)
                    (status,), _ = await cluster.rpc.call(address, "node.status", (), timeout=5)
                    assert ("deleted volumes", 1, 1) in status["limits"]
                with pytest.raises(InvalidArgument, match=r"'new'.*deleted volumes.*reuse"):
                    await registry.create("new")
                for name in "new", "old":
                    await registry.delete(name)
                assert await registry.list() == []
