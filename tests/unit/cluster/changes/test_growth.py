"""Raising the replication factor, and clusters that are created to grow."""

from dataclasses import replace
from functools import cache

import pytest

from dfs.admin.membership.spec import local_nodes
from dfs.base.hashing import PARTITIONS
from dfs.cluster.changes.change_plan import plan
from dfs.cluster.changes.edits import (
    Add,
    NewNode,
    Replace,
    SetCopies,
    SetDomains,
    apply_edits,
    edit_fields,
    edit_from_fields,
)
from dfs.cluster.changes.joint_quorum import ChunkProgress, bitmap, blockers_of
from dfs.cluster.founding import first_map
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
        (3, [SetCopies(3)], "is 3 already"),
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


def settled(m):
    return m.advance().advance().finish_chunks()


def widths(m):
    return list(map(m.copies, ROLES))


@pytest.mark.parametrize("grow", [False, True])
def test_a_cluster_gains_a_copy_with_its_second_node(grow):
    found = plan(ClusterMap.decode(cluster(1, grow).encode()), add(2), {})
    assert widths(found.map) == [2, 2]
    assert any("a write needs both" in warning for warning in found.warnings)
    assert any("from 1 to 2" in warning for warning in found.warnings) != grow


@pytest.mark.parametrize("steps", [[(2, 3)], [(2,), (3,)], [(2, 3, 4, 5)]], ids=str)
def test_a_cluster_that_grows_to_three_hosts_has_three_copies(steps):
    m = cluster(1)
    for numbers in steps:
        new = apply_edits(m, add(*numbers))
        check_step(m, new)
        m = settled(new)
    assert (m.params, widths(m)) == (ReplicationParams(), [3, 3])


def test_a_factor_that_was_kept_with_two_hosts_rises_with_the_third_but_not_later():
    two = settled(apply_edits(cluster(1), [*add(2), SetCopies(1)]))
    assert (two.n, apply_edits(two, add(3)).n) == (1, 3)
    three = settled(apply_edits(two, [SetCopies(1), *add(3)]))
    assert (three.n, apply_edits(three, add(4)).n) == (1, 1)


@pytest.mark.parametrize(
    "edits",
    [
        [Replace("n1", NewNode(*fields(2)))],
        [Add(replace(NewNode(*fields(2)), host="h1", zone="z1"))],
        [Add(replace(NewNode(*fields(2)), metadata_addr=""))],
        [Add(NewNode(*fields(2), 0.0, 0.0))],
    ],
    ids=["replacement", "same host", "one role", "no weight"],
)
def test_a_change_that_gives_a_role_no_further_host_keeps_the_factor(edits):
    assert apply_edits(cluster(1), edits).n == 1


def test_a_factor_that_the_founder_chose_stays_until_an_operator_raises_it():
    first = first_map(bytes(16), cluster(1).nodes, ReplicationParams.for_nodes(1))
    m = apply_edits(ClusterMap.decode(first.encode()), add(2, 3))
    check_step(first, m)
    assert (m.n, settled(m).has_chosen_factor, m.removed) == (1, True, ())
    assert apply_edits(settled(m), [SetCopies(3)]).n == 3


def test_a_third_host_waits_for_the_change_that_adds_the_second():
    moving = apply_edits(cluster(1), add(2))
    with pytest.raises(ConfigError, match="raises the replication factor to 3, which must wait"):
        apply_edits(moving, add(3))
    assert apply_edits(moving, [SetCopies(2), *add(3)]).n == 2


def test_separate_roles_grow_separately_but_the_disks_of_one_node_hold_one_copy():
    nodes = [replace(x, metadata_addr="") for x in cluster(3).nodes]
    nodes.append(replace(ClusterNode(4, *fields(4)), chunk_addr=""))
    m = first_map(bytes(16), nodes)
    assert (m.n, widths(m)) == (3, [1, 3])
    assert first_map(bytes(16), local_nodes(1, 1, 7400, disks=3)).n == 1
