"""Maps with stripe tables: their format, changes, transitions, mark-out and recovery.

A stripe table belongs to one erasure coding scheme. It has a row per partition, and position i is
the *home* server of fragment i. `old` has the previous rows while fragments move. An *earmark*
(partition, position, server) keeps a position for a server that is marked out. The name "h1d2"
means disk 2 of host 1, both counted from 0. Byte 7 of an encoded map is its format.
"""

from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from dfs.base.hashing import PARTITIONS
from dfs.base.ids import Scheme, stored_ids, with_scheme
from dfs.cluster.changes.change_plan import plan
from dfs.cluster.changes.edits import (
    Add,
    Drain,
    Remove,
    Replace,
    SetAddress,
    SetDomains,
    admit_node,
    apply_edits,
)
from dfs.cluster.changes.joint_quorum import ChunkProgress, TransitionRules, bitmap, blockers_of
from dfs.cluster.changes.mark_out import obstacles, with_out
from dfs.cluster.changes.recovery import recovered
from dfs.cluster.chunk_replicas import old_replicas_of, preference, replicas_of
from dfs.cluster.erasure.stripe_domains import spread_of
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.errors import ConfigError, InvalidArgument
from dfs.metadata.maps.steps import check_step
from dfs.testing.maps.layouts import after_transition, map_of_hosts, new_disk

GOLDEN = Path(__file__).parents[3] / "data" / "cluster-map-4.bin"
SCHEME, SMALL = Scheme(4, 2), Scheme(2, 1)
ALL = bitmap(range(PARTITIONS))


@pytest.fixture(scope="module")
def coded():
    """The hosts have the servers 1 to 3, 4 to 6 and 7 to 9."""
    return map_of_hosts([3, 3, 3]).with_scheme(SCHEME)


@pytest.fixture(scope="module")
def moving(coded):
    return apply_edits(coded, [Replace("h0d1", new_disk(0, 3)), Remove("h1d1")])


def test_the_golden_map_stays_readable():
    """It has 2+1 on hosts of 2, 1 and 1 disks, and server 2 is being marked out."""
    m = ClusterMap.decode(GOLDEN.read_bytes())
    (table,) = m.stripes
    assert (m.encode()[7], table.scheme, len(table.earmarks)) == (4, SMALL, PARTITIONS // 2)
    assert {(table.old[p][i], table.rows[p][i], x) for p, i, x in table.earmarks} == {(2, 1, 2)}


@pytest.mark.full
def test_only_a_map_with_a_scheme_has_the_new_format(coded):
    plain = coded.without_scheme(SCHEME)
    check_step(coded, plain)
    assert plain.encode()[7] < coded.encode()[7] == 4
    assert plain.fragment_homes(SCHEME, 0) == ()


@pytest.mark.parametrize(
    ("damage", "text"),
    [
        ({"scheme": Scheme(6, 0)}, "invalid scheme"),
        ({"scheme": SMALL}, "wrong size"),
        ({"rows": ((1, 2, 3, 4, 5, 99),) * PARTITIONS}, "must not"),
        ({"old": ((1, 2, 3, 4, 5, 6),) * PARTITIONS}, "no fragments are moving"),
        ({"earmarks": ((0, 6, 1),)}, "earmarks"),
    ],
)
def test_malformed_tables_are_refused(coded, damage, text):
    with pytest.raises(ConfigError, match=text):
        coded.with_stripes([replace(coded.stripes[0], **damage)])


def test_a_scheme_that_the_hosts_cannot_support_is_refused(coded):
    with pytest.raises(ConfigError, match=r"6\+2 needs 8 chunkservers on at least 4 hosts"):
        coded.with_scheme(Scheme(6, 2))
    with pytest.raises(ConfigError, match="7 chunkservers on 3 hosts can hold only 5"):
        apply_edits(coded, [Drain("h0d1"), Remove("h0d2")])


def test_a_transition_fences_and_locates_moving_fragments(coded, moving):
    check_step(coded, moving)
    p = min(set(moving.changed_stripes(SCHEME)).difference(moving.changed(CHUNK)))
    # The first 12 bits of an ID are its partition.
    stripe = with_scheme((p << 4).to_bytes(2) + bytes(30), SCHEME, 16)
    assert old_replicas_of(moving, stripe) == replicas_of(coded, stripe)
    for fragment in stored_ids(stripe):
        replicas, others = preference(moving, fragment)
        assert replicas_of(coded, fragment) in (replicas, others[:1])
    done = moving.finish_chunks()
    assert [m.last_change(CHUNK, p) for m in (moving, done)] == [moving.epoch, done.epoch]
    assert old_replicas_of(done, stripe) == ()


@pytest.mark.full
def test_voters_refuse_fragments_that_move_without_a_transition(coded, moving):
    (table,) = coded.stripes
    shifted = replace(table, rows=table.rows[::-1])
    with pytest.raises(InvalidArgument, match="without a transition"):
        check_step(coded, coded.with_stripes([shifted]))
    with pytest.raises(InvalidArgument, match="nothing else"):
        check_step(coded, coded.with_stripes([shifted, coded.with_scheme(SMALL).stripes[0]]))
    with pytest.raises(InvalidArgument, match="nothing else"):
        check_step(moving, moving.with_stripes([]))
    check_step(moving, moving.with_scheme(SMALL))
    assert after_transition(moving.with_scheme(SMALL)).schemes == (SMALL, SCHEME)


@pytest.mark.full
def test_fragments_can_move_while_no_replica_does(coded):
    m = apply_edits(coded, [SetDomains("h0d2", None, None, "another")])
    m = after_transition(m).with_scheme(Scheme(3, 1))
    new = apply_edits(m, [SetDomains("h0d1", None, None, "another")])
    check_step(m, new)
    assert not new.changed(CHUNK)
    assert blockers_of(new, CHUNK, {}).partitions == new.moving(CHUNK) != ()


@pytest.mark.full
def test_an_outage_leaves_no_trace_and_other_changes_move_nothing(coded):
    m = coded
    for out in ((2,), (2, 5)):
        m = after_transition(ClusterMap.decode(with_out(m.encode(), (), out)))
        assert all(map(set(out).isdisjoint, m.stripes[0].rows))
    assert admit_node(m, new_disk(3, 0)).stripes == m.stripes
    assert apply_edits(m, [SetAddress("h2d1", "", "unix:///new")]).stripes == m.stripes
    removed = after_transition(apply_edits(m, [Remove("h0d1")]))
    assert {x for _, _, x in removed.stripes[0].earmarks} == {5}
    assert after_transition(m.begin(m.nodes, out=((), ()), bend=False)).stripes == coded.stripes


@pytest.mark.full
@pytest.mark.parametrize(
    ("disks", "zones", "down", "text"),
    [
        ([3, 3, 3], 0, [1], ""),
        ([2, 2, 2, 2], 0, [1, 2], ""),
        ([3, 3, 3], 0, [1, 2], "can hold only 5"),
        ([1] * 7, 3, [2], "would not survive the loss of a zone"),
        ([4, 4, 4], 0, [1, 5, 9], "cannot be rebuilt"),
    ],
)
def test_marking_out_never_weakens_a_scheme(disks, zones, down, text):
    m = map_of_hosts(disks, zones=zones).with_scheme(SCHEME)
    reasons = obstacles(m, {(x, CHUNK): 1e6 for x in down})
    assert text in reasons[0] if text else not reasons


@pytest.mark.full
def test_a_recovered_cluster_keeps_its_fragments_and_can_grow_again(coded):
    m = recovered(coded, 1, chunks_of=(2, 4, 5))
    for before, after in zip(coded.stripes[0].rows, m.stripes[0].rows, strict=True):
        assert all(a == b for a, b in zip(before, after, strict=True) if a in (1, 2, 4, 5))
    m = after_transition(m)
    with pytest.raises(ConfigError, match="too few chunkservers"):
        apply_edits(m, [Drain("h1d1")])
    for disk in (1, 2):
        m = after_transition(apply_edits(m, [Add(new_disk(5, disk))]))
    assert spread_of(m.stripes[0].rows, m.nodes) == (2, 2, 2, 1)  # per zone, rack, host, server


@pytest.mark.full
def test_recovery_during_a_transition_remembers_the_old_servers(coded, moving):
    m = recovered(moving, 1, chunks_of=range(2, 11))
    assert m.stripes[0].old == coded.stripes[0].rows


@pytest.mark.full
def test_a_plan_shows_movement_and_risks(coded):
    found = plan(coded, [Remove(f"h{host}d1") for host in range(3)], {})
    assert found.stripes[0].moved == pytest.approx(1 / 3, abs=0.001)
    assert "cannot be rebuilt without h0d1, h1d1, h2d1" in found.warnings[-1]
    assert "33% more 4+2 fragments" in plan(coded, [Drain("h0d1")], {}).warnings[-1]
    merged = plan(coded, [SetDomains(f"h1d{d}", "z0", None, None) for d in range(3)], {})
    assert "no longer survive the loss of a zone" in merged.warnings[-1]


def test_progress_without_fragments_has_the_released_form():
    assert ChunkProgress(1, ALL).fields() == (1, ALL)
    assert ChunkProgress.from_fields(ChunkProgress(1, ALL, ALL).fields()).fragments == ALL


def end_with_random_progress(m, rules):
    """Wherever the rules let the transition end, no acknowledged stripe may be at risk."""
    random, numbers = Random(1), [node.number for node in m.nodes]
    for _ in range(20):
        away = random.sample(numbers, random.randrange(4))
        done = {x for x in numbers if x not in away and random.random() < 0.8}
        unfinished = [ChunkProgress(m.epoch, ALL), ChunkProgress(m.epoch - 1, ALL, ALL)]
        reports = {x: random.choice(unfinished) for x in numbers if x not in away}
        reports |= dict.fromkeys(done, ChunkProgress(m.epoch, ALL, ALL))
        waiting = blockers_of(m, CHUNK, reports, rules, away).partitions
        for p in set(m.changed_stripes(SCHEME)).difference(waiting):
            old, new = m.old_fragment_homes(SCHEME, p), m.fragment_homes(SCHEME, p)
            behind = {a: b for a, b in zip(old, new, strict=True) if a != b and b not in done}
            assert set(behind.values()) <= set(away), "left behind"
            if lost := {m.host_of(a) for a in behind if a in m.transition.leaving}:
                assert len(lost) == 1, "given up"
                assert len(set(new).difference(away)) >= SCHEME.k, "given up"
                assert set(new).difference(away) <= done, "left behind"


@pytest.mark.full
def test_a_transition_ends_safely_and_despite_a_dead_new_server(moving):
    end_with_random_progress(moving, TransitionRules())
    reports = dict.fromkeys(range(1, 10), ChunkProgress(moving.epoch, ALL, ALL))
    assert blockers_of(moving, CHUNK, reports)
    assert not blockers_of(moving, CHUNK, reports, away=[10])


@pytest.mark.full
@pytest.mark.parametrize(
    ("rule", "violation"),
    [("rebuilt", "left behind"), ("since", "left behind"), ("spared", "given up")],
)
def test_mutants_of_the_end_rule_are_caught(moving, rule, violation):
    mutant = type("Mutant", (TransitionRules,), {rule: lambda *_: 1})
    with pytest.raises(AssertionError, match=violation):
        end_with_random_progress(moving, mutant())
