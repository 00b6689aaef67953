"""Which partitions wait after a node has missed some maps."""

from dataclasses import replace
from functools import cache
from itertools import combinations

import pytest

from dfs.admin.membership.spec import local_nodes
from dfs.cluster.map import METADATA, ClusterMap
from dfs.metadata.kv.regained import RegainedPartitions
from dfs.metadata.sync.rejoin import PullFirst

ME = 2
NODES = local_nodes(4, 4, 7400)

pytestmark = pytest.mark.parametrize("restart", [False, True])


@cache
def growth():
    first = ClusterMap.create(bytes(16), NODES[:1], grow=True).begin(NODES[:3])
    chunks = first.finish_chunks()
    return first, chunks, chunks.advance(), chunks.advance().advance()


@cache
def drain_and_undrain():
    """The shortest history in which the node loses its partitions and regains them."""
    maps = [ClusterMap.create(bytes(16), NODES)]
    drained = [replace(n, metadata_weight=0.0) if n.number == ME else n for n in NODES]
    for nodes in (drained, NODES):
        maps.append(maps[-1].begin(nodes))
        while maps[-1].transition:
            maps.append(maps[-1].advance())
    return maps


def waiting(old, new, restart):
    rows = dict(RegainedPartitions({}, ME, old).take_ops())
    marks = PullFirst({})
    rows.update(marks.follow(None, old, ME, lambda _: False))
    if restart:
        marks, old = PullFirst(rows), None
    marks.follow(old, new, ME, lambda _: True)
    return marks.partitions()


def test_a_replica_that_misses_steps_of_one_transition_does_not_wait(restart):
    for old, new in combinations(growth(), 2):
        assert waiting(old, new, restart) == [], (old.epoch, new.epoch)


@pytest.mark.full
def test_a_replica_that_regains_partitions_waits(restart):
    maps = drain_and_undrain()
    assert [bool(m.written_to(METADATA, ME)) for m in maps] == [1, 1, 1, 0, 1, 1, 1]
    for old in maps[:4]:
        for new in maps[4:]:
            assert waiting(old, new, restart) == new.written_to(METADATA, ME)


def test_only_a_node_that_has_seen_its_loss_and_has_no_damage_needs_no_pull(restart):
    first, _, _, drained, regaining, *_ = drain_and_undrain()
    partition = first.written_to(METADATA, ME)[0]
    for old, is_damaged in ((first, False), (drained, False), (drained, True)):
        marks = PullFirst({})
        marks.follow(None, old, ME, lambda _: False)
        marks.begin([partition] if is_damaged else [])
        marks.follow(None if restart else old, regaining, ME, lambda _: True)
        assert marks.needs_pull(partition) == (restart or is_damaged or old is first)
        marks.begin([partition])
        assert marks.needs_pull(partition)
