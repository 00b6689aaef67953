"""Growing to three copies under load and power failures loses nothing."""

import pytest

from dfs.testing.maps import scenario_growth


@pytest.mark.full
@pytest.mark.parametrize("case", range(2))
def test_invariants_hold_under_faults(case):
    assert scenario_growth.run(case) == []


def test_the_first_node_dies_before_it_announces_the_last_map():
    assert scenario_growth.run(28) == []
