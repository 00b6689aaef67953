"""Nodes that share a host do not hold two copies of a partition; older maps are repaired."""

import json
from collections import Counter
from dataclasses import replace

import pytest

from dfs.admin.local import ClusterDir
from dfs.admin.membership.members import new_node, place_by_host
from dfs.admin.membership.spec import local_nodes, read_spec
from dfs.cluster.changes.change_plan import plan
from dfs.cluster.changes.edits import Add, SetDomains, apply_edits, edit_fields, edit_from_fields
from dfs.cluster.domains import avoidable_sharing, sharing_warning
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.errors import ConfigError
from dfs.metadata.maps.steps import check_step
from dfs.testing.clusters.chunk_cluster import cluster_map


def domains_of(tmp_path, *nodes):
    listed = [
        {"name": f"n{i}", "chunk_addr": f"{host}:{i + 1}", **more}
        for i, (host, more) in enumerate(nodes)
    ]
    (spec := tmp_path / "nodes.json").write_text(json.dumps({"nodes": listed}))
    return [(node.zone, node.rack) for node in read_spec(spec)[0]]


def test_a_spec_without_zones_keeps_the_nodes_of_a_host_together(tmp_path):
    found = domains_of(tmp_path, ("a", {}), ("a", {}), ("b", {}))
    assert found == [("a", ""), ("a", ""), ("n2", "")]


def test_labels_of_one_node_hold_for_its_whole_host(tmp_path):
    found = domains_of(
        tmp_path,
        ("a", {}),
        ("a", {"zone": "z"}),
        ("a", {"zone": "z", "rack": "r"}),
        ("a", {"zone": "y"}),
    )
    assert found == [("z", "r")] * 3 + [("y", "")]


def test_an_added_node_joins_the_zone_of_its_host(tmp_path):
    m = cluster_map(3)

    def add(name, host, *staged):
        return new_node(
            tmp_path, m, staged, name, metadata=None, chunk=f"tcp://{host}:1", zone=None, rack="",
            host=None, weights=(1.0, 1.0),
        )  # fmt: skip

    assert (add("x", "h2").zone, add("x", "h2").rack) == ("z2", "r")
    assert add("y", "new", Add(add("x", "new"))).zone == "x"


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.9"])
def test_a_node_of_a_local_cluster_listens_where_clients_reach_the_others(tmp_path, host):
    m = ClusterMap.create(bytes(16), local_nodes(3, 3, 24000, host))
    directory = ClusterDir(tmp_path / "local")
    directory.create(m, m.nodes)
    new = new_node(
        directory.path / "cluster.json", m, [], "new", metadata=None, chunk=None, zone=None,
        rack="", host=None, weights=(1.0, 1.0),
    )  # fmt: skip
    assert {a.rpartition(":")[0] for a in (new.metadata_addr, new.chunk_addr)} == {f"tcp://{host}"}


def test_no_host_has_a_majority_of_the_voters():
    m = cluster_map(12, per_host=4)
    assert sorted(Counter(m.node(voter).host for voter in m.voters).values()) == [2, 2, 3]


@pytest.mark.full
def test_a_map_with_a_zone_for_each_disk_is_reported_and_repaired_by_a_planned_move():
    nodes = (replace(node, zone=node.name) for node in cluster_map(6, per_host=2).nodes)
    old = ClusterMap.create(bytes(16), nodes)
    sharing = avoidable_sharing(old)
    assert sharing[CHUNK] > 2000
    assert "dfs cluster node place --by-host" in sharing_warning(sharing)
    unrelated = plan(old, [SetDomains("n1", None, "other", None)], {})
    assert unrelated.spreads[1].shared_host == sharing[CHUNK]

    edits = [edit_from_fields(edit_fields(edit)) for edit in place_by_host(old)]
    planned = plan(old, edits, {})
    check_step(old, planned.map)
    assert [spread.shared_host for spread in planned.spreads] == [0, 0]
    assert sharing_warning(avoidable_sharing(planned.map)) == ""
    with pytest.raises(ConfigError, match="nothing to change"):
        place_by_host(planned.map)


def test_a_zone_cannot_be_taken_away():
    with pytest.raises(ConfigError, match="cannot be empty"):
        apply_edits(cluster_map(3), [SetDomains("n1", "", None, None)])
