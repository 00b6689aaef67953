"""Leases on parts of a tree move among mounted clients under faults, and every guarantee holds."""

from unittest import mock

import pytest

from dfs.testing.client import scenario_subtrees
from dfs.volume.gaps import OmittedPart
from tests.support.plugins.pinned import expect_case


@pytest.mark.full
@pytest.mark.parametrize("seed", [0, 1, 3])
def test_clients_that_share_a_tree_keep_the_invariants(seed):
    def trial(seed):
        with mock.patch.object(
            OmittedPart, "supply", autospec=True, side_effect=OmittedPart.supply
        ) as fetched:
            found = scenario_subtrees.trace(seed)
        assert found.violations == [], f"seed {seed}"
        return fetched.called and found.local and found.audit.most_writers > 1

    expect_case(trial, seed, "several leases and an omitted part", seeds=range(seed, seed + 100))
