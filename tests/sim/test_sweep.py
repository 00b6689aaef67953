"""The collector's rules under thousands of schedules; here some of them, and each broken rule."""

from collections import Counter

import pytest

from dfs.testing import scenario_sweep

FIRST = {
    "late_commit": 8,
    "no_day": 7,
    "given_up": 47,
}  # seeds that find them soon
ENOUGH = 400  # seeds: which of them finds a broken rule changes with every change of the product


def test_no_run_goes_wrong_and_all_of_it_happens():
    runs = [scenario_sweep.play(seed) for seed in range(20)]
    assert [run.found for run in runs] == [[]] * len(runs)
    counts = sum((run.counts for run in runs), Counter())
    for what in ("writes", "outdated", "snapshots", "clones", "rollbacks", "deleted", "maps"):
        assert counts[what] > 10, what
    assert counts["collected"] > 500


# Fewer than one seed in ten thousand finds "unaware": see `test_missed_rounds.py` for that rule.
@pytest.mark.parametrize("mutant", [name for name in scenario_sweep.MUTANTS if name != "unaware"])
def test_each_broken_rule_is_found(mutant):
    first = FIRST.get(mutant, 0)
    assert any(scenario_sweep.run(seed, mutant=mutant) for seed in range(first, first + ENOUGH))


@pytest.mark.slow
@pytest.mark.parametrize("start", range(1000, 3000, 100))
def test_more_runs(start):
    for seed in range(start, start + 100):
        assert scenario_sweep.run(seed) == [], f"seed {seed}"
