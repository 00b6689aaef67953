"""Which partitions a map closes to `local-quorum`, and for which nodes they wait."""

from dataclasses import replace
from pathlib import Path

from dfs.base.hashing import PARTITIONS
from dfs.cluster.map import METADATA, ClusterMap
from dfs.metadata.kv.zone_moves import UnsettledZones, ZoneMove, mask_of, partitions_in
from tests.support.clusters.smallkv import member

DATA = Path(__file__).parents[3] / "data"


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
    assert zones.missing(move, range(1, 6)) == {0}
    restarted = UnsettledZones(zones.encode(), zones.map)
    assert restarted.by_zone() == dict.fromkeys("abc", moved)
    restarted.keep_only(zones.by_zone())
    assert restarted.by_zone() == {"a": moved}
    assert restarted.missing(ZoneMove("a", None), range(1, 6)) == {0}
    zones.settle("a", moved)
    assert not UnsettledZones(zones.encode(), zones.map).moves


def test_one_zone_never_waits_and_the_row_has_a_fixed_format():
    first, *_, last = marking_out("aaaa")
    zones = UnsettledZones(None, first)
    zones.follow(last)
    assert not zones.moves
    golden = (DATA / "zone-moves-1.bin").read_bytes()
    nodes = [replace(node, zone=node.name) for node in first.nodes]
    loaded = UnsettledZones(golden, ClusterMap.create(bytes(16), nodes))
    assert [*map(partitions_in, loaded.by_zone().values())] == [[0, 9, PARTITIONS - 1]] * 4
    assert loaded.encode() == golden
