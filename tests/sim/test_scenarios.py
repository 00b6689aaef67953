"""Every scenario can be listed, run and broken by name."""

import inspect
from collections.abc import Mapping

import pytest

from dfs.cli.monitoring.sim_cmd import scenarios
from dfs.testing.maps import scenario_joint
from tests.support.plugins.pinned import expect_violation

SCENARIOS = scenarios()


@pytest.mark.parametrize("name", SCENARIOS)
def test_every_scenario_has_the_interface(name):
    scenario = SCENARIOS[name]
    assert name == scenario.NAME
    assert scenario.__name__.endswith(f".scenario_{name}")
    assert (scenario.__doc__ or "").strip()
    assert scenario.MUTANTS
    if isinstance(scenario.MUTANTS, Mapping):
        assert all(isinstance(about, str) for about in scenario.MUTANTS.values())
    parameters = inspect.signature(scenario.run).parameters
    assert list(parameters) == ["seed", "mutant"]
    assert parameters["mutant"].kind is inspect.Parameter.KEYWORD_ONLY
    assert parameters["mutant"].default is None


@pytest.mark.slow
@pytest.mark.sweep([100, 101])
@pytest.mark.parametrize("name", SCENARIOS)
def test_a_scenario_finds_no_violation(name, seed):
    assert SCENARIOS[name].run(seed) == []


@pytest.mark.full
def test_the_joint_scenario_plays_every_shape():
    assert [scenario_joint.run(seed) for seed in range(3)] == [[], [], []]


@pytest.mark.mutant
def test_the_joint_scenario_plays_a_mutant_by_name():
    expect_violation(lambda seed: scenario_joint.run(seed, mutant="readfenced"), 3, "stale read")
