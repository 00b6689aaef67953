"""Marking nodes out: the resulting map, and the rules for when it happens.

A node that has been down for `OUT_AFTER` (900 s) is marked *out*: it stays a member, but its
replicas move to other nodes. A *view* is one voter's knowledge of each daemon's status and of the
seconds since it changed. A decision's `out` is the pair (metadata nodes, chunkservers), and its
`waits` are the reasons why further nodes are not marked out.
"""

from dataclasses import replace

import pytest

from dfs.cluster.changes.change_plan import plan
from dfs.cluster.changes.edits import (
    Drain,
    NewNode,
    Remove,
    SetWeight,
    Undrain,
    admit_node,
    apply_edits,
)
from dfs.cluster.changes.mark_out import OUT_AFTER, Observation, OutageHistory, decide, with_out
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap
from dfs.errors import ConfigError
from dfs.metadata.maps.steps import check_step
from dfs.testing.clusters.chunk_cluster import cluster_map

FIVE = cluster_map(5)
NOBODY = (frozenset(), frozenset())


def ended(m):
    while m.transition is not None:
        after = m.step(METADATA if m.phase(METADATA) else CHUNK)
        check_step(m, after)
        m = after
    return m


def without(m, *numbers, chunk=None):
    """The map once these nodes are out."""
    made = ClusterMap.decode(with_out(m.encode(), numbers, numbers if chunk is None else chunk))
    check_step(m, made)
    return ended(made)


@pytest.mark.full
def test_a_marked_out_node_holds_nothing_keeps_its_weight_and_regains_its_partitions():
    out = without(FIVE, 2)
    assert [out.out(role) for role in ROLES] == [(2,), (2,)]
    assert out.node(2) == FIVE.node(2)
    assert 2 not in out.voters
    for role, before, after in zip(ROLES, FIVE.tables, out.tables, strict=True):
        for p, (a, b) in enumerate(zip(before, after, strict=True)):
            assert set(a) - {2} <= set(b), (role, p)  # nothing else moves
    back = without(out)
    assert back.tables == FIVE.tables
    assert back.calibrated == FIVE.calibrated
    assert [back.out(role) for role in ROLES] == [(), ()]
    assert back.voters == (1, 2, 3, 4, 5)


@pytest.mark.full
def test_calibrated_weights_are_not_recalibrated():
    nodes = [replace(n, metadata_weight=w, chunk_weight=w) for n, w in
             zip(cluster_map(6).nodes, (1.0, 1.0, 2.0, 3.0, 4.0, 5.0), strict=True)]  # fmt: skip
    first = ClusterMap.create(bytes(16), nodes)
    assert any(first.calibrated)
    out = without(first, 3)
    assert out.calibrated == first.calibrated
    assert without(out).tables == first.tables


def test_one_role_alone_may_be_out():
    out = without(FIVE, chunk=(4,))
    assert (out.out(METADATA), out.out(CHUNK)) == ((), (4,))
    assert out.tables[0] == FIVE.tables[0]


def test_no_change_produces_no_new_map():
    assert with_out(FIVE.encode(), (), ()) == b""


@pytest.mark.full
def test_a_membership_change_keeps_marked_out_nodes_out():
    out = without(FIVE, 2)
    changed = ended(apply_edits(out, [SetWeight("n3", CHUNK, 2.0)]))
    assert changed.out(CHUNK) == (2,)
    assert changed.out(METADATA) == (2,)
    drained = ended(apply_edits(out, [Drain("n2")]))
    assert drained.out(CHUNK) == ()
    assert drained.node(2).chunk_weight == 0
    removed = ended(apply_edits(out, [Remove("n2")]))
    assert 2 in dict(removed.banned)
    with pytest.raises(ConfigError, match="besides n2, which is down"):
        apply_edits(out, [Drain("n1"), Drain("n3")])


@pytest.mark.full
def test_an_operator_marks_a_node_in_again():
    out = without(FIVE, 2)
    assert ended(apply_edits(out, [Undrain("n2")])).tables == FIVE.tables
    heavy = ended(apply_edits(out, [Undrain("n2", 2.0)]))
    assert heavy.node(2).chunk_weight == 2
    assert heavy.out(CHUNK) == ()
    with pytest.raises(ConfigError, match="not drained"):
        apply_edits(out, [Undrain("n1")])


def test_an_admitted_node_is_out_until_it_has_been_up_for_a_while():
    new = NewNode(b"x" * 16, "new", "z9", "", "h9", "", "tcp://10.0.0.9:1")
    joined = admit_node(FIVE, new)
    check_step(FIVE, joined)
    assert joined.transition is None
    assert (joined.tables, joined.voters) == (FIVE.tables, FIVE.voters)
    assert [joined.out(role) for role in ROLES] == [(), (6,)]
    up = [{(6, CHUNK): Observation("alive", 60.0)}] * 5
    assert decide(joined, up, OUT_AFTER, OutageHistory(), 0.0).out == NOBODY
    share = [sum(6 in row for row in table) for table in without(joined).tables]
    assert share[0] == 0
    assert share[1] == pytest.approx(3 / 6 * 4096, rel=0.1)
    with pytest.raises(ConfigError, match="there is a node new already"):
        admit_node(joined, new)


@pytest.mark.full
def test_a_plan_does_not_warn_about_the_share_of_a_marked_out_node():
    found = plan(without(FIVE, 2), [SetWeight("n3", CHUNK, 1.1)], {})
    assert not any("less than their" in text for text in found.warnings)


# ------------------------------------------------------------------------------------------- rules


def seen(m, away, *, voters=None, up=OUT_AFTER):
    """Views of all voters that are up, where `away` is number -> seconds."""
    view = {
        (node.number, role): Observation("dead", away[node.number])
        if node.number in away
        else Observation("alive", up)
        for node in m.nodes
        for role in ROLES
    }
    return [view] * (sum(v not in away for v in m.voters) if voters is None else voters)


def judged(m, views, after=OUT_AFTER, past=None):
    return decide(m, views, after, past or OutageHistory(), 1000.0)


def test_a_dead_machine_with_many_disks_is_not_taken_for_a_lost_zone():
    m = cluster_map(16, per_host=4)
    one, two = range(1, 5), range(1, 9)
    assert judged(m, seen(m, dict.fromkeys(one, OUT_AFTER))).out == (frozenset(one),) * 2
    assert judged(m, seen(m, dict.fromkeys(two, OUT_AFTER), voters=7)).out == NOBODY


def test_a_node_is_marked_out_after_the_timeout_if_most_voters_agree():
    assert judged(FIVE, seen(FIVE, {2: OUT_AFTER})).out == (frozenset({2}),) * 2
    assert judged(FIVE, seen(FIVE, {2: OUT_AFTER - 1})).out == NOBODY
    assert judged(FIVE, seen(FIVE, {2: OUT_AFTER}, voters=3)).out == (frozenset({2}),) * 2
    assert judged(FIVE, seen(FIVE, {2: OUT_AFTER}, voters=2)).out == NOBODY
    assert judged(FIVE, seen(FIVE, {2: 1e9}), 0.0).out == NOBODY


def test_both_roles_of_a_machine_are_marked_out_although_one_failed_later():
    views = [
        {**view, (2, CHUNK): Observation("left", 800.0)} for view in seen(FIVE, {2: OUT_AFTER})
    ]
    assert judged(FIVE, views).out == (frozenset({2}),) * 2


def test_a_node_is_marked_in_after_it_has_been_up_long_enough():
    out = without(FIVE, 2)
    assert judged(out, seen(out, {}, up=59.0)).out == (frozenset({2}),) * 2
    assert judged(out, seen(out, {}, up=60.0)).out == NOBODY
    assert judged(out, seen(out, {}, up=60.0), 0.0).out == NOBODY


def apart(count, zones):
    nodes = [replace(n, zone=f"z{n.number % zones}") for n in cluster_map(count).nodes]
    return ClusterMap.create(bytes(16), nodes)


@pytest.mark.parametrize(
    ("m", "away", "words"),
    [
        (cluster_map(3), {2: 1e4}, "3 replicas need 3 nodes, but without n2 there are 2"),
        (FIVE, {2: 1e4, 3: 1e4}, "2 of 5 nodes are down at once"),
        (apart(12, 4), {1: 1e4, 5: 1e4, 9: 1e4}, "all nodes of zone z1 are down at once"),
        (apart(4, 3), {2: 1e4}, "without n2 there are nodes in only 2 zones"),
        (cluster_map(8), {2: 1e4, 3: 9.0}, "n3 may only be restarting"),
        (cluster_map(8), {2: 1e4, 3: 1e4}, "have no quorum without n2, n3, and cannot move"),
    ],
)
def test_a_decision_not_to_mark_out_gives_its_reason(m, away, words):
    found = judged(m, seen(m, away))
    assert any(words in text for text in found.waits), found.waits
    assert found.out[0] == frozenset()


def test_chunks_with_one_live_copy_move_though_their_metadata_cannot():
    m = cluster_map(8)
    assert judged(m, seen(m, {2: 1e4, 3: 1e4})).out == (frozenset(), frozenset({2, 3}))


def test_an_already_shared_zone_does_not_prevent_marking_out():
    m = apart(6, 2)
    assert judged(m, seen(m, {2: 1e4})).out == (frozenset({2}),) * 2


def test_when_a_larger_failure_ends_the_last_ones_are_waited_for():
    past = OutageHistory()
    # `judged` decides at the time 1000. That is less than `OUT_AFTER` after 200, but not after 100.
    past.see(FIVE, seen(FIVE, {2: 1e4, 3: 1e4})[0], 200.0)
    found = judged(FIVE, seen(FIVE, {2: 1e4}), past=past)
    assert found.out == NOBODY
    assert "many nodes were down until recently" in found.waits[0]
    past = OutageHistory()
    past.see(FIVE, seen(FIVE, {2: 1e4, 3: 1e4})[0], 100.0)
    assert judged(FIVE, seen(FIVE, {2: 1e4}), past=past).out == (frozenset({2}),) * 2


def test_a_flapping_node_waits_longer_each_time_until_a_day_has_passed():
    past, out = OutageHistory(), without(FIVE, 2)
    waits = []
    for hour in range(5):
        past.follow(FIVE, out, hour * 3600.0)
        past.follow(out, FIVE, hour * 3600.0 + 600)
        waits.append(past.steady((2, CHUNK), OUT_AFTER, hour * 3600.0 + 600))
    assert waits == [60, 480, 3840, 30720, 86400]
    assert past.steady((3, CHUNK), OUT_AFTER, 5 * 3600.0) == 60
    assert past.steady((2, CHUNK), OUT_AFTER, 30 * 3600.0) == 60
