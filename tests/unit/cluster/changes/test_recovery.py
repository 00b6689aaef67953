"""The map of a forced recovery, and how it grows back.

In a forced recovery, a cluster that has lost its quorum continues with the surviving nodes.
`recovered(map, leader, others)` keeps these nodes, and only the chunkservers of `chunks_of`. The
new epoch is the next multiple of `ERA`. Byte 7 of an encoded map is its format, which is 3 while
partitions have fewer replicas than configured.
"""

from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from dfs.base.ids import SYSTEM_VOLUME
from dfs.cluster import chunk_replicas
from dfs.cluster.changes.change_plan import plan
from dfs.cluster.changes.edits import Add, NewNode, Remove, admit_node, apply_edits
from dfs.cluster.changes.recovery import has_quorum, recovered
from dfs.cluster.eras import ERA
from dfs.cluster.map import CHUNK, METADATA, ClusterMap, ClusterNode, ReplicationParams
from dfs.errors import ConfigError, InvalidArgument
from dfs.metadata.maps.steps import check_step


def fields(n):
    return bytes([n]) * 16, f"n{n}", f"z{n}", "", f"h{n}", f"tcp://h{n}:1", f"tcp://h{n}:2"


@cache
def cluster(count, params=None):
    nodes = [ClusterNode(n, *fields(n)) for n in range(1, count + 1)]
    return ClusterMap.create(bytes(16), nodes, params=params)


def settled(m):
    while m.transition is not None:
        m = m.step(METADATA if m.phase(METADATA) else CHUNK)
    return m


def test_one_survivor_holds_everything_and_the_others_are_banned():
    m = recovered(cluster(3), 2)
    assert (m.epoch, m.voters, m.transition) == (ERA, (2,), None)
    assert [number for number, _ in m.removed] == [1, 3]
    assert {row for table in m.tables for row in table} == {(2,)}
    assert chunk_replicas.quorum(m, bytes(32)) == 1
    assert ClusterMap.decode(m.encode()).tables == m.tables
    assert recovered(m, 2).epoch == 2 * ERA


def test_a_stored_map_of_format_3_stays_readable():
    stored = (Path(__file__).parents[3] / "data" / "cluster-map-3.bin").read_bytes()
    m = ClusterMap.decode(stored)
    assert (stored[7], m.n, m.replicas(METADATA, 0), m.replicas(CHUNK, 0)) == (3, 3, (2,), (2,))


@pytest.mark.full
def test_copies_grow_with_the_nodes_and_older_releases_can_read_the_result():
    m = recovered(cluster(3), 1)
    for n, copies in ((4, 2), (5, 3), (6, 3)):
        begun = plan(m, [Add(NewNode(*fields(n)))], {}).map
        check_step(m, begun)
        assert ClusterMap.decode(begun.encode()).transition == begun.transition
        m = settled(begun)
        assert (m.copies(METADATA), m.copies(CHUNK)) == (copies, copies)
        assert (m.encode()[7] <= 2) == (copies == 3)
    assert len(m.voters) == 3


def test_copies_never_shrink_by_an_ordinary_change():
    m = settled(apply_edits(recovered(cluster(3), 1), [Add(NewNode(*fields(4)))]))
    with pytest.raises(ConfigError, match="2 replicas need 2"):
        apply_edits(m, [Remove("n4")])


def test_a_node_that_joins_by_itself_gets_nothing_before_it_runs():
    m = admit_node(recovered(cluster(3), 1), NewNode(*fields(4)))
    assert (m.transition, m.copies(METADATA), m.out(METADATA)) == (None, 1, (4,))


def test_surviving_chunkservers_keep_all_their_copies():
    m = recovered(cluster(3), 1, chunks_of=(2, 3))
    assert (m.copies(METADATA), m.copies(CHUNK), m.transition) == (1, 3, None)
    assert m.node(2).metadata_addr == ""


def test_several_survivors_copy_from_those_that_hold_each_partition():
    old = cluster(5)
    m = recovered(old, 1, (2, 3))
    for before, rows in zip(old.tables[0], m.transition.metadata, strict=True):
        assert set(rows) == set(before) - {4, 5}
    assert m.copies(METADATA) == 3


def test_a_survivor_that_was_being_replaced_carries_on():
    old = apply_edits(cluster(3), [Add(NewNode(*fields(4))), Remove("n1")])
    assert recovered(old, 1).replicas(METADATA, 0) == (1,)
    with pytest.raises(ConfigError, match="list of volumes"):
        recovered(old, 4)  # it was still being filled


def test_survivors_that_cannot_carry_on_are_refused():
    stranger = min({1, 2, 3, 4, 5} - set(cluster(5).volume_replicas(SYSTEM_VOLUME)))
    with pytest.raises(ConfigError, match="list of volumes"):
        recovered(cluster(5), stranger)
    with pytest.raises(ConfigError, match="from one metadata node"):
        recovered(cluster(5, ReplicationParams(5, 3, 3, 3)), 1, (2,))


@pytest.mark.parametrize(
    ("nodes", "up", "expected"),
    [(3, {1}, False), (3, {1, 3}, True), (5, {1, 2, 3}, False), (5, {1, 2, 3, 4}, True)],
)
def test_a_quorum_is_one_of_the_voters_and_of_every_partition(nodes, up, expected):
    assert has_quorum(cluster(nodes), up) == expected


def test_voters_refuse_narrower_rows_without_a_recovery():
    old = cluster(3)
    with pytest.raises(InvalidArgument, match="cannot shrink"):
        check_step(
            old, replace(old, epoch=2, prev_hash=old.digest, tables=recovered(old, 1).tables)
        )
