"""What a daemon reports about its data directory."""

from dataclasses import replace

import pytest

from dfs.admin.membership.spec import local_nodes
from dfs.cluster.map import CHUNK, METADATA, ClusterMap
from dfs.daemon.datadir import RECOVERED_MAP, DirectoryMarker, read_marker
from dfs.daemon.lifecycle import load_map
from dfs.disk.real import RealDisk
from dfs.errors import ConfigError


@pytest.mark.parametrize(
    ("role", "advice"), [(METADATA, "must not start with an empty"), (CHUNK, "can start empty")]
)
def test_the_advice_for_an_empty_directory_depends_on_the_role(tmp_path, role, advice):
    with pytest.raises(ConfigError, match=f"is its disk mounted.*{advice}"):
        read_marker(tmp_path, role)


@pytest.mark.parametrize(
    "names", [("map", "seed"), ("map", RECOVERED_MAP), ("seed", RECOVERED_MAP)], ids="+".join
)
def test_conflicting_maps_are_named(tmp_path, names):
    old = ClusterMap.create(bytes(range(16)), local_nodes(1, 1, 7400))
    (node,) = old.nodes
    (tmp_path / "map").write_bytes(old.encode())
    first, second = (tmp_path / name for name in names)
    for path, address in ((first, "tcp://127.0.0.1:1"), (second, "tcp://127.0.0.1:2")):
        path.write_bytes(old.successor([replace(node, metadata_addr=address)]).encode())
    seed = tmp_path / "seed" if "seed" in names else None
    with pytest.raises(ConfigError) as raised:
        load_map(RealDisk(tmp_path), seed, DirectoryMarker.of(old.cluster_id, node, METADATA))
    assert str(raised.value).startswith(f"{first} and {second} are different maps of epoch 2")
