"""Daemons that are short of CPU time slow their clients down, and fail none of their operations."""

import pytest

from dfs.testing.client import scenario_overload
from dfs.testing.client.scenario_overload import OverloadShape
from tests.support.plugins.pinned import expect_violation

# A quarter of the full load, on daemons that are four times slower still: the queues are as long.
SMALL = OverloadShape(shared=3, alone=2, idle=10, slowdown=50, seconds=45)


@pytest.mark.full
def test_writers_go_on_and_return_to_full_speed():
    found = scenario_overload.trace(2, SMALL)
    assert found.violations == []
    assert found.take_overs <= 2  # a writer that is alone may bring its volume to its machine


@pytest.mark.mutant
@pytest.mark.full
def test_fixed_timeouts_stop_the_writers():
    def trial(seed):
        found = scenario_overload.trace(seed, SMALL, mutant="fixed-timeouts").violations
        return [f"stopped: {line}" if line.startswith(("O1", "O2")) else line for line in found]

    expect_violation(trial, 1, "stopped: O")
