"""Buckets and quantiles of latency histograms."""

from math import inf

import pytest

from dfs.base.histogram import BOUNDS, LatencyHistogram, quantile


def test_a_bound_belongs_to_its_bucket_and_no_duration_is_too_long():
    latency = LatencyHistogram()
    for seconds in (0, 0.001, 0.0011, 3600):
        latency.observe(seconds)
    used = [bound for bound, count in zip(BOUNDS, latency.counts, strict=True) if count]
    assert used == [BOUNDS[0], 0.001, 0.0025, inf]
    assert latency.seconds == pytest.approx(3600.0021, abs=1e-6)


@pytest.mark.parametrize(("share", "expected"), [(0.25, 1.5), (0.5, 2), (0.7, 6), (0.99, 8)])
def test_quantiles_are_interpolated_and_finite(share, expected):
    buckets = [(1, 0), (2, 50), (4, 50), (8, 90), (inf, 100)]
    assert quantile(share, buckets) == pytest.approx(expected)
