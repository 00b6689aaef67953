"""The main path of each feature whose other tests on real processes are in the full tier."""

import json
import random

import pytest

from tests.support.clusters.replicas import complete_replicas
from tests.support.hosts.cachedisk import cache_disk

DATA = random.Random(1).randbytes(2 << 20)


@pytest.fixture(scope="module")
def cluster(shared_cluster, tmp_path_factory):
    """A cluster whose erasure-coded volume "coded" has `DATA` in /file."""
    source = tmp_path_factory.mktemp("source")
    (source / "file").write_bytes(DATA)
    shared_cluster.dfs("volume", "create", "coded", "--erasure=2+1")
    shared_cluster.dfs("sync", source, "coded:/")
    complete_replicas(shared_cluster, "coded")
    return shared_cluster


def report(cluster, *arguments):
    return json.loads(cluster.dfs(*arguments, "--json", check=False).stdout)


def test_an_erasure_coded_file_has_a_fragment_on_each_node(cluster):
    (file,) = report(cluster, "where", "coded:/file")
    first = file["ranges"][0]
    assert (first["scheme"], first["state"]) == ("2+1", "healthy")
    assert sorted(copy["node"] for copy in first["copies"]) == ["node1", "node2", "node3"]


def test_one_of_three_nodes_may_stop_but_not_two(cluster):
    assert report(cluster, "node", "ok-to-stop", "node1")["objections"] == []
    assert not report(cluster, "node", "ok-to-stop", "node1", "node2")["ok"]


@pytest.mark.mount
def test_a_hard_mount_reads_through_a_warm_disk_cache(cluster, tmp_path):
    with cache_disk(tmp_path / "cache") as cache:
        option = f"--cache-dir={cache}"
        assert report(cluster, "warmup", option, "coded:/")["fetched_bytes"] == len(DATA)
        where = cluster.mount("coded", tmp_path / "m", "--hard", option)
        assert (where / "file").read_bytes() == DATA
        cluster.umount(where)


def test_a_key_returns_its_last_value(cluster):
    for value in "red", "blue":
        cluster.dfs("kv", "put", "colour", value)
    assert cluster.dfs("kv", "get", "colour").stdout.split() == ["blue"]


def test_a_volume_is_restored_from_a_backup_of_the_cluster(cluster, tmp_path):
    cluster.dfs("backup", "add", "--all", "--to", tmp_path)
    cluster.dfs("backup", "run")
    cluster.dfs("backup", "restore", "cluster", "restored", "--volume", "coded")
    cluster.dfs("get", "restored:/file", tmp_path / "file")
    assert (tmp_path / "file").read_bytes() == DATA
