"""Nodes of a real cluster get other addresses, running or down, while it is in use."""

import json
import socket

import pytest

from tests.support.clusters.localcluster import LocalCluster, free_ports
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.realtime, pytest.mark.full]


def test_nodes_move_to_other_addresses(tmp_path):
    c = LocalCluster(tmp_path, 3)
    try:
        c.init().up()
        c.dfs("kv", "put", "a", "1")
        base = free_ports(4)
        new = {
            name: [f"tcp://127.0.0.1:{base + 2 * i + j}" for j in range(2)]
            for i, name in enumerate(("node2", "node3"))
        }

        def move(name):
            metadata, chunk = new[name]
            c.dfs("cluster", "node", "address", name, "--metadata", metadata, "--chunk", chunk)
            epoch = json.loads(c.dfs("cluster", "plan", "--json").stdout)["epoch"]
            timeout = 60 if name == "node2" else 0.2
            return c.dfs("cluster", "apply", "--epoch", epoch, "--start-timeout", timeout)

        pid = c.pid("node2", "metadata")
        output = move("node2").stdout
        assert all(f"node2 answers at {address}\n" in output for address in new["node2"])
        assert c.pid("node2", "metadata") == pid, "the same process must have restarted itself"

        # A stopped node cannot use its old address any more, and learns the new one from its peers.
        old = next(n for n in c.map().nodes if n.name == "node3")
        c.kill("node3")
        with socket.socket() as other:
            other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            other.bind(("127.0.0.1", int(old.metadata_addr.rpartition(":")[2])))
            other.listen()
            assert f"node3 does not answer at {new['node3'][0]} yet" in move("node3").stderr
            c.up("node3")
        wait_until(lambda: c.status()["available"], what="everybody is there")
        found = {n["name"]: n["roles"] for n in c.status()["nodes"]}
        for name, addresses in new.items():
            assert [role["address"] for role in found[name].values()] == addresses
            assert all(role["up"] for role in found[name].values())
        assert c.dfs("kv", "get", "a", "--level", "all").stdout == "1"
    finally:
        c.destroy()
