"""Programs on several mounts share directories under faults, and every guarantee holds."""

import pytest

from dfs.testing.client.spool import scenario_spool
from tests.support.plugins.pinned import expect_case


@pytest.mark.full
@pytest.mark.parametrize("case", [24, 10, 26], ids=["no faults", "nodes fail", "clients fail"])
def test_programs_in_shared_directories_keep_the_guarantees(case):
    def trial(seed):
        found = scenario_spool.trace(seed)
        assert found.violations == [], f"seed {seed}"
        return found.oplocks > 20

    same_faults = range(case, 1000, len(scenario_spool.SpoolFaults))
    expect_case(trial, case, "many oplocks", seeds=same_faults)
