"""Volumes whose replication factor differs from the cluster's, on real processes."""

import json
import os

import pytest

from tests.support.clusters.localcluster import LocalCluster
from tests.support.clusters.replicas import run_chunk_worker
from tests.support.hosts.kernelcaches import sync_mount
from tests.support.plugins.tiers import tiered
from tests.support.waiting import GC_TIMEOUT, wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    c = LocalCluster(tmp_path_factory.mktemp("copies"), 4)
    try:
        yield c.init().up()
    finally:
        c.destroy()


def chunks(cluster):
    """The number of chunk replicas on all servers."""
    nodes = cluster.status()["nodes"]
    return sum(n["roles"]["chunkserver"]["chunks"] for n in nodes)


def fill(cluster, path, volume, files=30):
    path.mkdir()
    for i in range(files):
        (path / f"f{i}").write_bytes(os.urandom(30_000))
    cluster.dfs("put", "-r", path, f"{volume}:/files")


def whole(cluster, volume):
    return cluster.dfs("fsck", "--all-copies", volume, check=False).returncode == 0


@pytest.mark.parametrize("copies", tiered([2, 1, 4]))
def test_a_volume_has_the_replication_factor_it_was_created_with(cluster, tmp_path, copies):
    words = "1 copy" if copies == 1 else f"{copies} copies"
    before, name = chunks(cluster), f"v{copies}"
    output = cluster.dfs("volume", "create", name, "--copies", copies).stdout
    assert output == f"created volume {name}, {words}\n"
    fill(cluster, tmp_path / "in", name)
    wait_until(lambda: whole(cluster, name), what="every chunk has its copies")
    # A put that meets a slow server leaves a further copy on a stand-in, until its hand-over.
    wanted = before + 30 * copies
    written = chunks(cluster)
    assert wanted <= written < wanted + 30
    if written > wanted:
        run_chunk_worker(cluster, "hand-over")
        wait_until(lambda: chunks(cluster) == wanted, 60, "the stand-ins drop their copies")
    assert json.loads(cluster.dfs("volume", "info", name, "--json").stdout)["copies"] == copies
    cluster.dfs("get", "-r", f"{name}:/files", tmp_path / "out")
    for path in (tmp_path / "in").iterdir():
        assert (tmp_path / "out" / path.name).read_bytes() == path.read_bytes()


@pytest.mark.full
def test_the_replication_factor_changes_while_the_volume_is_mounted(cluster, tmp_path):
    cluster.dfs("volume", "create", "v", "--history", "none")
    fill(cluster, tmp_path / "in", "v")
    mount = cluster.mount("v", tmp_path / "m")
    before = chunks(cluster)
    output = cluster.dfs("volume", "set", "v", "--copies", "2").stdout
    assert output == "volume v: quota none, 2 copies\n"
    (mount / "new").write_bytes(os.urandom(30_000))
    sync_mount(mount)
    wait_until(lambda: whole(cluster, "v"), what="every chunk has its copies")
    for _ in range(2):
        cluster.dfs("gc", "run")
    wait_until(
        lambda: chunks(cluster) == before - 30 + 2, GC_TIMEOUT, "the old copies are collected"
    )
    sizes = sum(v["bytes"] for v in json.loads(cluster.dfs("volume", "list", "--json").stdout))
    assert json.loads(cluster.dfs("gc", "status", "--json").stdout)["live_bytes"] == sizes > 900_000
    for path in (tmp_path / "in").iterdir():
        assert (mount / "files" / path.name).read_bytes() == path.read_bytes()
    cluster.dfs("volume", "set", "v", "--copies", "3")
    assert whole(cluster, "v")
    cluster.umount(mount)


def test_an_impossible_replication_factor_is_refused(cluster):
    bad = cluster.dfs("volume", "create", "much", "--copies", "5", check=False)
    assert bad.returncode == 1
    assert "5 replicas need 5 chunkservers, but the cluster has 4" in bad.stderr
    assert cluster.dfs("volume", "create", "much", "--copies", "0", check=False).returncode == 2
    assert "much" not in cluster.dfs("volume", "list").stdout


@pytest.mark.full
def test_a_limit_on_deletions_applies_from_the_next_gc_cycle(cluster):
    def rate():
        return json.loads(cluster.dfs("gc", "status", "--json").stdout)["round"].get("rate")

    assert cluster.dfs("gc", "rate").stdout == "unlimited\n"
    assert cluster.dfs("gc", "rate", "0.5").stdout == "at most 0.5 deletions per second\n"
    cluster.dfs("gc", "run")
    wait_until(lambda: rate() == 0.5, GC_TIMEOUT, "a round knows the limit")
    assert "rate      at most 0.5 deletions per second" in cluster.dfs("gc", "status").stdout
    assert json.loads(cluster.dfs("gc", "rate", "--json").stdout) == {"rate": 0.5}
    assert cluster.dfs("gc", "rate", "unlimited").stdout == "unlimited\n"
    for bad in ("0", "fast", "nan"):
        refused = cluster.dfs("gc", "rate", bad, check=False)
        assert refused.returncode == 2
        assert "is not a number of deletions per second, such as 500" in refused.stderr
