"""Random schedules of rollbacks and of GC cycles violate no invariant."""

import pytest

from dfs.testing.leader import scenario_rollback, scenario_rounds

SEEDS = 80


@pytest.mark.parametrize("scenario", [scenario_rollback, scenario_rounds])
def test_invariants_hold_for_a_few_seeds(scenario):
    assert [v for seed in range(SEEDS, SEEDS + 10) for v in scenario.run(seed)] == []


@pytest.mark.full
@pytest.mark.parametrize(
    ("scenario", "event"), [(scenario_rollback, "rollbacks"), (scenario_rounds, "rounds")]
)
def test_invariants_hold_for_many_seeds(scenario, event):
    played = [scenario.play(seed) for seed in range(SEEDS)]
    assert [v for _, violations in played for v in violations] == []
    assert sum(world.counts[event] for world, _ in played) > SEEDS
