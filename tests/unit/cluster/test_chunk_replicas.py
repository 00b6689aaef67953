"""Placement of chunks whose replication factor differs from the cluster's.

Such a chunk carries its number of copies in its ID. `copies_of` returns 0 for an ID without one,
which gets the cluster's default of three.
"""

from collections import Counter
from dataclasses import replace

import pytest

from dfs.base.hashing import PARTITIONS, digest
from dfs.base.ids import copies_of, with_copies
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK
from dfs.testing.clusters.chunk_cluster import cluster_map


def test_a_smaller_replica_set_is_a_prefix_of_a_larger_one():
    m = cluster_map(7)
    for p in range(0, PARTITIONS, 17):
        row = m.replicas(CHUNK, p)
        assert chunk_replicas.partition_replicas(m, p) == row
        for copies in range(1, 8):
            found = chunk_replicas.partition_replicas(m, p, copies)
            assert len(set(found)) == len(found) == copies
            assert found[:3] == row[:copies]


def test_each_number_of_copies_is_spread_evenly():
    m = cluster_map(7)
    for copies in (1, 2, 5):
        held = Counter(
            x for p in range(PARTITIONS) for x in chunk_replicas.partition_replicas(m, p, copies)
        )
        ideal = PARTITIONS * copies / 7
        assert all(0.9 * ideal < n < 1.1 * ideal for n in held.values()), held


def test_there_are_no_more_replicas_than_servers_that_take_chunks():
    m = cluster_map(5)
    nodes = (replace(n, chunk_weight=0.0) if n.number == 2 else n for n in m.nodes)
    drained = m.begin(nodes)
    for p in range(0, PARTITIONS, 101):
        assert sorted(chunk_replicas.partition_replicas(drained, p, 9)) == [1, 3, 4, 5]


@pytest.mark.full
def test_a_new_server_takes_its_share_and_little_else_moves():
    few, more = cluster_map(6), cluster_map(7)
    for copies in (1, 2, 5):
        moved = sum(
            len(
                set(chunk_replicas.partition_replicas(more, p, copies))
                - set(chunk_replicas.partition_replicas(few, p, copies))
            )
            for p in range(PARTITIONS)
        )
        assert moved < 1.6 * PARTITIONS * copies / 7


def test_the_chunk_id_determines_replica_count_and_placement():
    m = cluster_map(5)
    plain = digest(b"data")
    assert copies_of(plain) == 0
    assert chunk_replicas.quorum(m, plain) == m.w == 2
    for copies, quorum in ((1, 1), (2, 2), (4, 3), (5, 3)):
        chunk_id = with_copies(plain, copies)
        assert (len(chunk_id), copies_of(chunk_id)) == (32, copies)
        replicas, others = chunk_replicas.preference(m, chunk_id)
        assert len(replicas) == copies
        assert sorted(replicas + others) == [1, 2, 3, 4, 5]
        assert chunk_replicas.quorum(m, chunk_id) == quorum
    assert copies_of(plain[:24] + b"\0copies" + bytes([200])) == 0


def test_further_copies_go_to_hosts_that_have_none():
    m = cluster_map(10, per_host=2)
    for p in range(0, PARTITIONS, 17):
        for copies in range(1, 11):
            on_host = Counter(
                m.node(x).host for x in set(chunk_replicas.partition_replicas(m, p, copies))
            )
            assert on_host.total() == copies
            assert len(on_host) == min(copies, 5)
