"""A client that returns after the loss of its write lease keeps its files and harms no others."""

import pytest

from dfs.testing.client import scenario_reintegration


@pytest.mark.full
def test_a_returning_writer_keeps_its_files_beside_another_writer():
    traces = [scenario_reintegration.trace(seed) for seed in range(8)]
    assert [trace.violations for trace in traces] == [[]] * len(traces)
    assert {trace.subtree_lease for trace in traces} == {False, True}
    assert any(trace.interruptions and trace.copies for trace in traces)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 300))
def test_soak(seed):
    assert scenario_reintegration.run(seed) == []
