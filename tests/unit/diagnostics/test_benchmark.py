"""The arithmetic of `dfs bench`."""

from dataclasses import replace

import pytest

from dfs.admin.membership.spec import local_nodes
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.diagnostics.benchmark import check_room
from dfs.diagnostics.workloads import BenchSize, Measurement
from dfs.errors import DiskFull

GIB = 1 << 30


def test_percentiles():
    found = Measurement(200, "files", range(200, 0, -1)).percentiles()
    assert found == {"p50": 100, "p90": 180, "p99": 198, "max": 200}
    assert set(Measurement(1, "files", [7]).percentiles().values()) == {7}


@pytest.mark.parametrize(("machines", "fits"), [(3, 31), (1, 10)])
def test_replicas_that_share_a_disk_add_up(machines, fits):
    nodes = [
        replace(node, chunk_addr=f"tcp://host{i % machines}:{8000 + i}")
        for i, node in enumerate(local_nodes(3, 3, 7400))
    ]
    members = ClusterMap.create(bytes(range(16)), nodes)
    half_full = {"disk_total": 100 * GIB, "disk_free": 50 * GIB}
    answers = {(node.number, CHUNK): half_full for node in members.nodes}
    check_room(members, answers, BenchSize(fits * GIB, 1, 1))
    for size in BenchSize((fits + 1) * GIB, 1, 1), BenchSize(fits * GIB, 10**6, 1):
        with pytest.raises(DiskFull, match="nearly full"):
            check_room(members, answers, size)
