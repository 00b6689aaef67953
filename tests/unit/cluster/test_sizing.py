"""Weights that follow the sizes of the disks."""

from dataclasses import replace

import pytest

from dfs.admin.membership.spec import local_nodes
from dfs.cluster.changes.edits import (
    Add,
    NewNode,
    SetWeight,
    UnmeasuredNode,
    edit_fields,
    edit_from_fields,
)
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.cluster.sizing import even_weights, weight_by_size

FIRST_PORT = 7400


def cluster(weights):
    """A map whose nodes, numbered from 1, have these chunk weights."""
    nodes = local_nodes(len(weights), len(weights), FIRST_PORT)
    weighed = [replace(x, chunk_weight=float(w)) for x, w in zip(nodes, weights, strict=True)]
    return ClusterMap.create(bytes(16), weighed)


@pytest.mark.full
@pytest.mark.parametrize(
    ("weights", "sizes", "expected"),
    [
        ((1, 1, 1, 1, 1), (4, 4, 4, 4, 1), {5: 0.25}),
        ((1, 1, 1, 1, 0.25), (4, 4, 4, 4, 1), {}),
        ((1, 1, 1), (4, 4, 1), {}),  # Each disk holds everything.
        ((1, 1, 1, 1, 2), (4, 4, 4, 4, 4), {}),  # The operator wants that.
        ((1, 1, 1, 1, 0), (4, 4, 4, 4, 1), {}),
        ((1, 1, 1, 1, 1), (4, 4, 4, 0, 1), {}),  # One chunkserver does not answer.
    ],
)
def test_other_weights_are_proposed_only_if_the_cluster_would_hold_more(weights, sizes, expected):
    assert even_weights(cluster(weights), dict(enumerate(sizes, 1))) == expected


def test_a_new_disk_gets_the_usual_weight_per_byte():
    nodes = [replace(x, chunk_weight=8.0) for x in local_nodes(3, 3, FIRST_PORT)]
    assert weight_by_size(nodes, {1: 100, 2: 100, 3: 7}, 250) == 20
    assert weight_by_size(nodes, {}, 250) is None


@pytest.mark.parametrize("by_size", [False, True])
def test_only_a_provisional_weight_changes_the_form_of_a_staged_edit(by_size):
    node_class = UnmeasuredNode if by_size else NewNode
    node = node_class(bytes(16), "n", "z", "", "h", "", "tcp://h:1")
    add, weigh = Add(node), SetWeight("n", CHUNK, 2.0, by_size)
    assert [edit_from_fields(edit_fields(edit)) for edit in (add, weigh)] == [add, weigh]
    extra_fields = 1 if by_size else 0
    node_fields = edit_fields(add)[1]
    assert len(node_fields) == 9 + extra_fields
    assert len(edit_fields(weigh)) == 4 + extra_fields


def test_a_tiny_disk_gets_a_weight_that_keeps_it_in():
    m = cluster((1, 1, 1, 1, 1))
    sizes = dict.fromkeys(range(1, 5), 1 << 43) | {5: 1 << 24}
    weight = even_weights(m, sizes)[5]
    assert weight == pytest.approx(weight_by_size(m.nodes[:4], sizes, sizes[5]))
    assert 0 < weight < 0.01
    assert cluster((1, 1, 1, 1, weight)).out(CHUNK) == ()
