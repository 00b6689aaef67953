"""The time by which values expire.

It is the median of the node's own clock and those of its peers, or the lower of two middle values.
The table has seconds, and `ClusterTime` uses microseconds.
"""

from types import SimpleNamespace

import pytest

from dfs.metadata.kv.keyspaces.cluster_time import ClusterTime

SECOND = 1_000_000


@pytest.mark.parametrize(
    ("own", "peers", "expected"),
    [
        (900, [], 900),
        (900, [100], 100),
        (100, [900], 100),
        (900, [100, 110], 110),
        (5, [100, 110], 100),
        (105, [5, 900], 105),
        (101, [100, 100], 101),  # The node uses its own clock within a second of the median.
        (900, [100, 110, 800, 5], 110),
    ],
)
def test_the_median_outvotes_a_wrong_clock(own, peers, expected):
    clock = SimpleNamespace(monotonic=lambda: 50.0, time_ns=lambda: own * SECOND * 1000)
    time = ClusterTime(clock)
    time.observe(99, 0, asked_at=40.0)  # too slow a reply
    for node, seconds in enumerate(peers):
        time.observe(node, seconds * SECOND, asked_at=50.0)
    assert time.now() == expected * SECOND
    time.keep_only(())
    assert time.now() == own * SECOND
