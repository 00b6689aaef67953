"""Exponential backoff."""

from dfs.base.backoff import backoff


def test_delay_doubles_and_stays_at_its_limit_in_a_long_outage():
    assert [backoff(n, 0.25, 1.5) for n in (0, 1, 2, 3, 1024)] == [0.25, 0.5, 1, 1.5, 1.5]
