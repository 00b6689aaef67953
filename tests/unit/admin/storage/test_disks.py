"""Disks in the node list, their directories and their units."""

import json
import subprocess
from pathlib import Path

import pytest

from dfs.admin import machine
from dfs.admin.membership.spec import local_nodes, read_layout
from dfs.admin.storage.disk_hosts import drop_in
from dfs.admin.storage.disk_paths import link_disk, linked_paths
from dfs.cli.runner import run
from dfs.cluster.disks import machine_of, size_warning
from dfs.errors import ConfigError


def spec(tmp_path, disks, at="127.0.0.1", **fields):
    node = {"name": "a", "metadata_addr": f"{at}:7401", "chunk_addr": f"{at}:7402", "disks": disks}
    (tmp_path / "spec.json").write_text(json.dumps({"nodes": [node | fields]}))
    return tmp_path / "spec.json"


def init(tmp_path, file):
    return run(["cluster", "init", "--dir", str(tmp_path / "c"), "--spec", str(file)])


def test_each_disk_is_a_member_in_the_domains_of_its_node(tmp_path):
    file = spec(tmp_path, ["/x/", {"path": "/y", "weight": 8}], chunk_weight=4, rack="r")
    members, _, paths = read_layout(file)
    assert [(x.name, x.chunk_addr[-4:], x.weight("chunk")) for x in members] == [
        ("a", "", 0), ("a-disk1", "7402", 4), ("a-disk2", "7403", 8),
    ]  # fmt: skip
    assert {(x.zone, x.rack, x.host) for x in members} == {("a", "r", "127.0.0.1")}
    assert paths == {"a-disk1": Path("/x"), "a-disk2": Path("/y")}


@pytest.mark.parametrize(
    ("disks", "fields", "reason"),
    [
        (4, {}, "must be a list"),
        (["x"], {}, "absolute path"),
        ([{"weight": 1}], {}, "absolute path"),
        ([{"path": "/x", "size": 1}], {}, "unknown size"),
        (["/x", "/y/../x"], {}, "given twice"),
        (["/x", "/x-1", "/x/y"], {}, "is inside /x"),
        (["/x"], {"chunk_addr": None}, "consecutive ports"),
        (["/x", "/y"], {"chunk_addr": "127.0.0.1:65535"}, "consecutive ports"),
        (["/x", "/y"], {"chunk_addr": "127.0.0.1:7400"}, "7401"),
    ],
)
def test_bad_disks_are_refused(tmp_path, disks, fields, reason):
    with pytest.raises(ConfigError, match=reason):
        read_layout(spec(tmp_path, disks, **fields))


def test_init_formats_local_disks_only_if_all_are_empty(tmp_path, capsys):
    one, two = tmp_path / "one", tmp_path / "two"
    (two / "photos").mkdir(parents=True)
    file = spec(tmp_path, [str(one), str(two)])
    assert init(tmp_path, file) == 1
    assert "is not empty" in capsys.readouterr().err
    (two / "photos").rename(two / "lost+found")
    assert init(tmp_path, file) == 0
    assert linked_paths(tmp_path / "c") == {"a-disk1": one, "a-disk2": two}
    assert (two / "credential.pem").exists()


def test_linking_a_new_disk_keeps_the_old_directory(tmp_path):
    (tmp_path / "a/chunks/segments").mkdir(parents=True)
    for name in ("new", "newer"):
        link_disk(tmp_path / "a", tmp_path / name)
    assert linked_paths(tmp_path) == {"a": tmp_path / "newer"}
    assert (tmp_path / "a/chunks.old1/segments").exists()


def test_a_machine_is_named_by_its_node_a_disk_or_its_host():
    members = local_nodes(2, 2, 7400, disks=100)
    for name in ("node2", "node2-disk7", "host2"):
        assert [x.host for x in machine_of(members, name)] == ["host2"] * 101
    with pytest.raises(ConfigError, match="its hosts are host1, host2"):
        machine_of(members, "node3")
    assert not size_warning(members)
    assert "201 chunkservers" in size_warning(local_nodes(3, 3, 7400, disks=67))


@pytest.mark.needs("systemd-analyze")
def test_systemd_reads_the_path_in_a_drop_in(tmp_path):
    unit, path = tmp_path / "dfs-chunkserver@a-disk2.service", Path("/srv/100% a's disk")
    unit.write_text(machine.template("dfs-chunkserver@.service") + drop_in("a-disk2", path))
    command = ["env", "SYSTEMD_LOG_LEVEL=debug", "systemd-analyze", "verify", unit]
    dump = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    assert f"RequiresMountsFor: {path} " in dump
    assert f"ReadWritePaths: /var/lib/dfs/a-disk2 {path}\n" in dump
