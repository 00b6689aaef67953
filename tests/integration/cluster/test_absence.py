"""After a node is killed, its data is re-replicated automatically until the node returns."""

import os
from urllib.request import urlopen

import pytest

from tests.support.clusters.localcluster import LocalCluster
from tests.support.waiting import wait_until

CHANGE_TIMEOUT = 60  # seconds allowed for a membership change


@pytest.mark.full
def test_other_nodes_take_over_from_a_dead_node_until_it_returns(tmp_path):
    files = tmp_path / "files"
    files.mkdir()
    for i in range(60):
        (files / f"f{i}").write_bytes(os.urandom(20_000))
    c = LocalCluster(tmp_path, 4)

    def whole():
        return c.dfs("fsck", "--all-copies", "v", check=False).returncode == 0

    def shown(words):
        return words in c.dfs("cluster", "status", check=False).stdout

    async def repair_rate(cluster):
        address = cluster.get_map().node(1).chunk_addr
        (status,), _ = await cluster.rpc.call(address, "node.status", timeout=CHANGE_TIMEOUT)
        return status["repair_rate"]

    try:
        c.init().up()
        c.dfs("volume", "create", "v")
        c.dfs("put", "-r", files, "v:/files")
        assert "after 15m" in c.dfs("cluster", "set", "--repair-rate", "20M").stdout
        assert "after 3s" in c.dfs("cluster", "set", "--out-after", "3s").stdout
        wait_until(whole, CHANGE_TIMEOUT, "every chunk has all its copies")
        before = c.map()

        c.kill("node4")
        assert not whole()
        wait_until(lambda: shown("node4: still down"), CHANGE_TIMEOUT, "others take over")
        wait_until(  # for both roles, because one failure may be detected later
            lambda: all(4 not in row for table in c.map().tables for row in table),
            CHANGE_TIMEOUT,
            "node4 holds no replicas",
        )
        wait_until(whole, CHANGE_TIMEOUT, "every chunk has all its copies again")
        wait_until(
            lambda: c.ask(repair_rate) == 20 << 20, CHANGE_TIMEOUT, "the chunkserver has the rate"
        )
        where = c.status()["nodes"][0]["roles"]["metadata"]["metrics"]
        with urlopen(f"http://{where}/metrics") as page:
            assert b'dfs_nodes_out{role="chunk"} 1' in page.read()

        c.up("node4")
        wait_until(lambda: c.map().tables == before.tables, CHANGE_TIMEOUT, "the node is in again")
        wait_until(lambda: c.map().transition is None, CHANGE_TIMEOUT, "the change ends")
        wait_until(whole, CHANGE_TIMEOUT, "every chunk has all its replicas on its old nodes")
        assert not shown("NODE_OUT")
    finally:
        c.destroy()
