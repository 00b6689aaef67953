"""A client that returns after the loss of its write lease keeps its files and harms no others."""

import functools

import pytest

from dfs.testing.client import scenario_reintegration
from tests.support.plugins.pinned import expect_case


@pytest.mark.full
def test_a_returning_writer_keeps_its_files_beside_another_writer():
    @functools.cache
    def checked(seed):
        trace = scenario_reintegration.trace(seed)
        assert trace.violations == [], f"seed {seed}"
        return trace

    for seed in range(8):
        checked(seed)
    expect_case(lambda seed: checked(seed).subtree_lease, 0, "a lease on a subtree")
    expect_case(lambda seed: not checked(seed).subtree_lease, 0, "a lease on the volume")
    expect_case(
        lambda seed: checked(seed).interruptions and checked(seed).copies,
        0,
        "an interrupted reintegration that makes copies",
    )
