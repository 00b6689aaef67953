"""Erasure coding schemes in real clusters: older programs, and changes of the members."""

import json
from random import Random

import pytest

from dfs.cluster.map import CHUNK
from tests.support.clusters.localcluster import LocalCluster
from tests.support.clusters.mixedversions import ROOT, Versions
from tests.support.waiting import wait_until

WAIT = 300  # seconds


@pytest.mark.full
@pytest.mark.mount
def test_older_programs_are_locked_out_only_while_a_scheme_is_enabled(
    tmp_path, released_with_survive
):
    c, enable = Versions(tmp_path, nodes=3), ("cluster", "erasure", "--enable", "2+1")
    try:
        c.upgraded_from(released_with_survive)
        c.dfs("volume", "create", "v")
        c.tree = released_with_survive
        mount = c.mount("v", tmp_path / "mnt")
        c.tree = ROOT
        assert "before 0.3 are connected" in c.refused(*enable)
        c.umount(mount)
        wait_until(lambda: "2+1: " in c.dfs(*enable, check=False).stdout, WAIT)
        wait_until(lambda: {x["map_epoch"] for x in c.node_status().values()} == {2}, WAIT)
        c.tree = released_with_survive
        assert "upgrade" in c.refused("ls", "v:/")
        c.tree = ROOT
        disabled = c.dfs("cluster", "erasure", "--disable", "2+1", "--json")
        assert json.loads(disabled.stdout) == {"erasure": []}
        c.tree = released_with_survive
        wait_until(lambda: c.dfs("ls", "v:/", check=False).returncode == 0, WAIT)
    finally:
        c.destroy()


@pytest.mark.slow
def test_stripes_follow_growth_an_outage_and_a_removal(tmp_path):
    c, data = LocalCluster(tmp_path, 3, disks=2), Random(1).randbytes(40 << 20)

    def wait_until_out(count):
        wait_until(lambda: len((m := c.map()).out(CHUNK)) == count and not m.transition, WAIT)

    try:
        c.init().up()
        c.dfs("volume", "create", "--erasure", "4+2", "v")
        (tmp_path / "f").write_bytes(data)
        c.dfs("put", tmp_path / "f", "v:/f")
        assert "too few chunkservers" in c.refused("cluster", "node", "remove", "node1-disk1")
        assert "volumes use it (v)" in c.refused("cluster", "erasure", "--disable", "4+2")
        c.dfs("cluster", "node", "add", "--zone", "zone4", "node4")
        assert "4+2: moves 14.3% of the fragments" in c.dfs("cluster", "plan").stdout
        c.apply(wait=WAIT)
        grown = c.map().stripes

        c.kill("node2-disk1")
        assert "1 more chunkserver may fail" in c.dfs("health", check=False).stdout
        c.dfs("cluster", "set", "--out-after", "5s")
        wait_until_out(1)
        assert "any 2 chunkservers" in c.dfs("cluster", "status").stdout
        c.up("node2-disk1")
        wait_until_out(0)
        assert c.map().stripes == grown

        c.kill("node1-disk1")
        wait_until_out(1)
        c.apply("remove", "node1-disk1", wait=WAIT)
        c.kill("node3")
        assert c.dfs("cat", "v:/f", text=False).stdout == data
        c.kill("node2-disk2")
        assert "too few fragments" in c.dfs("health", check=False).stdout
    finally:
        c.destroy()
