"""Which partitions a map closes to `local-quorum`, and for which nodes they wait."""

from dataclasses import replace
from pathlib import Path

import pytest

from dfs.base.hashing import PARTITIONS
from dfs.cluster.changes.edits import Drain, Remove, SetDomains, apply_edits
from dfs.cluster.map import METADATA, ClusterMap
from dfs.metadata.kv.zone_moves import UnsettledZones, ZoneMove, mask_of
from tests.support.clusters.smallkv import member

DATA = Path(__file__).parents[3] / "data"
OTHERS = range(1, 6)


def marking_out(zones):
    """The maps before, in and after the transition that marks node 0 out."""
    nodes = [replace(member(number), zone=zone) for number, zone in enumerate(zones)]
    maps = [ClusterMap.create(bytes(16), nodes)]
    maps.append(maps[0].begin(nodes, out=({0}, ()), bend=False))
    while maps[-1].phase(METADATA):
        maps.append(maps[-1].advance())
    return maps


def test_only_the_moved_partitions_of_a_zone_wait_and_a_restart_remembers_them():
    first, *later = marking_out("aabbcc")
    zones = UnsettledZones(None, first)
    for cluster in later:
        zones.follow(cluster)
        assert bool(zones.moves) == (cluster.phase(METADATA) != 1)
    moved, move = mask_of(first.written_to(METADATA, 0)), ZoneMove("a", frozenset({0}))
    assert zones.moves == {move: moved}
    assert zones.missing(move, OTHERS, OTHERS) == {0}
    assert UnsettledZones(zones.encode(), zones.map).moves == zones.moves
    zones.settle("a", moved)
    assert not UnsettledZones(zones.encode(), zones.map).moves


def changed(cluster, *edits):
    """The maps of a change, until only chunks are left to move."""
    maps = [apply_edits(cluster, edits)]
    while maps[-1].phase(METADATA):
        maps.append(maps[-1].advance())
    return maps


@pytest.mark.parametrize("has_row", [False, True])
def test_a_node_that_has_missed_maps_waits_for_a_drained_node_until_another_knows_better(has_row):
    first = marking_out("aabbcc")[0]
    witness = UnsettledZones(None, first)
    row = witness.encode() if has_row else None
    for cluster in changed(first, Drain(first.name_of(0))):
        witness.follow(cluster)
    late, ignorant = UnsettledZones(row, witness.map), UnsettledZones(row, witness.map)
    late.learn(ignorant.moves)
    assert late.by_zone().keys() == set("abc")
    assert late.missing(ZoneMove("a", None), OTHERS, OTHERS) == {0}
    known = dict(witness.moves)
    witness.learn(late.moves)
    late.learn(witness.moves)
    assert late.moves == witness.moves == known


def test_a_node_that_was_down_while_a_zone_was_renamed_settles_nothing_for_the_others():
    first = marking_out("aabbcc")[0]
    witness = UnsettledZones(None, first)
    row = witness.encode()
    for cluster in changed(first, *(SetDomains(first.name_of(n), "d", None, None) for n in (0, 1))):
        witness.follow(cluster)
    known = dict(witness.moves)
    witness.learn(UnsettledZones(row, witness.map).moves)
    assert witness.moves == known
    assert witness.unsettled_in(0) >= {"a", "d"}


@pytest.mark.parametrize("former", [frozenset({0}), None])
def test_a_removal_ends_the_wait_for_a_node_only_if_that_is_down(former):
    first = marking_out("aabbcc")[0]
    zones = UnsettledZones(None, changed(first, Remove(first.name_of(0)))[0])
    assert zones.missing(ZoneMove("a", former), OTHERS, up=range(6)) == {0}
    assert not zones.missing(ZoneMove("a", former), OTHERS, up=OTHERS)
    assert zones.missing(ZoneMove("a", frozenset({0, 1, 2})), [2], up=[2]) == {1}


def test_one_zone_never_waits_and_the_row_has_a_fixed_format():
    first, *_, last = marking_out("aaaa")
    zones = UnsettledZones(None, first)
    zones.follow(last)
    assert not zones.moves
    golden = (DATA / "zone-moves-1.bin").read_bytes()
    loaded = UnsettledZones(golden, marking_out("abab")[0])
    assert loaded.moves == {
        ZoneMove("a", frozenset({0, 2})): mask_of([0, 9]),
        ZoneMove("b", None): mask_of([PARTITIONS - 1]),
    }
    assert loaded.encode() == golden
