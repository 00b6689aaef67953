"""Raising the replication factor, and clusters that are created to grow."""

from dataclasses import replace
from functools import cache

import pytest

from dfs.base.hashing import PARTITIONS
from dfs.cluster.changes.change_plan import plan
from dfs.cluster.changes.edits import (
    Add,
    NewNode,
    SetCopies,
    SetDomains,
    apply_edits,
    edit_fields,
    edit_from_fields,
)
from dfs.cluster.changes.joint_quorum import ChunkProgress, bitmap, blockers_of
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap, ClusterNode, ReplicationParams
from dfs.errors import ConfigError, InvalidArgument
from dfs.metadata.maps.steps import check_step


def fields(n):
    return bytes([n]) * 16, f"n{n}", f"z{n}", "", f"h{n}", f"tcp://h{n}:1", f"tcp://h{n}:2"


def add(*numbers):
    return [Add(NewNode(*fields(n))) for n in numbers]


@cache
def cluster(count, grow=False):
    nodes = [ClusterNode(n, *fields(n)) for n in range(1, count + 1)]
    return ClusterMap.create(bytes(16), nodes, grow=grow)


@cache
def raising():
    return apply_edits(cluster(1), [*add(2, 3), edit_from_fields(edit_fields(SetCopies(3)))])


def test_a_raise_fences_every_partition_and_ends_with_three_voters():
    m = raising()
    check_step(cluster(1), m)
    assert ClusterMap.decode(m.encode()).old_replicas(METADATA, 0) == (1,)
    assert {epoch for changes in m.changes for epoch in changes} == {2}
    assert m.advance().voters == (1, 2, 3)
    end = m.advance().advance().finish_chunks()
    assert (end.params, end.transition, end.encode()[7]) == (ReplicationParams(), None, 1)


@pytest.mark.parametrize(
    ("nodes", "edits", "reason"),
    [
        (1, [SetCopies(1)], "is 1 already"),
        (2, [SetCopies(1)], "cannot be lowered"),
        (2, [*add(3, 4), SetCopies(4)], "above 3"),
        (2, [SetCopies(3)], "on 2 hosts"),
        (2, [*add(3), SetCopies(3), SetDomains("n3", "z1", None, "h1")], "on 2 hosts"),
    ],
)
def test_an_impossible_factor_is_refused(nodes, edits, reason):
    with pytest.raises(ConfigError, match=reason):
        apply_edits(cluster(nodes), edits)


def test_voters_refuse_other_changes_of_the_parameters():
    old = cluster(1)
    unfenced = old.begin(old.nodes, params=ReplicationParams())
    for new in (unfenced, replace(raising(), params=ReplicationParams(3, 1, 3, 1))):
        with pytest.raises(InvalidArgument, match="parameters cannot change"):
            check_step(old, new)


@pytest.mark.parametrize("down", [1, 3])
def test_a_single_copy_of_chunks_is_duplicated_even_while_a_server_is_down(down):
    assert blockers_of(raising(), CHUNK, {}, away={down})
    filled = {2: ChunkProgress(2, bitmap(range(PARTITIONS)))}
    assert not blockers_of(raising(), CHUNK, filled, away={down})


@pytest.mark.parametrize(("grow", "copies"), [(False, 1), (True, 2)])
def test_only_a_cluster_that_was_created_to_grow_gains_copies_with_a_node(grow, copies):
    found = plan(ClusterMap.decode(cluster(1, grow).encode()), add(2), {})
    assert list(map(found.map.copies, ROLES)) == [copies, copies]
    assert any("a write needs both" in warning for warning in found.warnings) == grow
