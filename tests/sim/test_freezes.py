"""Snapshots and clones of a block volume have its frozen state."""

from functools import partial

import pytest

from dfs.testing.client import scenario_freezes
from tests.support.plugins.pinned import expect_violation

VIOLATIONS = {"no_freeze": "F1:", "thaw_first": "F2:"}


@pytest.mark.full
@pytest.mark.parametrize("case", range(2))
def test_states_are_complete_and_clean(case):
    assert scenario_freezes.run(case) == []


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize("mutant", scenario_freezes.MUTANTS)
def test_a_mutant_is_detected(mutant):
    expect_violation(partial(scenario_freezes.run, mutant=mutant), 0, VIOLATIONS[mutant])
