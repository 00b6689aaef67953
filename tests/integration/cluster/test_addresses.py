"""Nodes of a real cluster get other addresses, running or down, while it is in use."""

import json
import re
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


def give_address(cluster, name, port):
    addresses = [f"tcp://127.0.0.1:{port + offset}" for offset in range(2)]
    options = "--metadata", addresses[0], "--chunk", addresses[1]
    assert "the cluster is down" in cluster.dfs("cluster", "node", "address", name, *options).stdout
    return addresses


def addresses_in(cluster):
    return {node.name: [node.metadata_addr, node.chunk_addr] for node in cluster.map().nodes}


def addresses_in_gossip(cluster):
    """The addresses at which the metadata daemons have seen others alive."""
    logs = "".join(cluster.log(node, "metadata") for node in cluster.nodes)
    return set(re.findall(r" at (\S+): \w+ -> alive", logs))


def test_all_nodes_get_new_addresses_while_the_cluster_is_down(tmp_path):
    c = LocalCluster(tmp_path, 3)
    data = "x" * 100_000
    try:
        c.init().up()
        c.dfs("volume", "create", "v")
        c.dfs("put", "-", "v:/f", input=data)
        old = addresses_in(c)
        c.dfs("cluster", "down")
        taken = "cluster", "node", "address", "node1", "--chunk", old["node2"][1]
        assert "given twice" in c.refused(*taken)
        base = free_ports(8)
        give_address(c, "node1", base + 6)  # The next command corrects this mistake.
        new = {name: give_address(c, name, base + 2 * i) for i, name in enumerate(old)}

        c.up("node1", "node2")
        assert addresses_in(c) == {**new, "node3": old["node3"]}
        assert c.dfs("cat", "v:/f").stdout == data
        c.up("node3")  # It has the old map, and finds the others by its own list.
        assert addresses_in(c) == new
        c.dfs("kv", "put", "a", "1", "--level", "all")
        wait_until(lambda: not [*c.dir.glob("*/*/new-addresses")], what="the lists are deleted")
        daemons = {address for addresses in new.values() for address in addresses}
        wait_until(lambda: addresses_in_gossip(c) >= daemons, what="gossip has the addresses")
    finally:
        c.destroy()


def test_the_survivor_of_a_recovery_starts_at_a_new_address(tmp_path):
    c = LocalCluster(tmp_path, 3)
    try:
        c.init().up()
        c.dfs("kv", "put", "a", "1", "--level", "all")
        c.dfs("cluster", "down")
        c.dfs("cluster", "recover", "--yes", "node1")
        new = give_address(c, "node1", free_ports(2))
        c.up("node1")
        assert addresses_in(c) == {"node1": new}
        # A recovered node refuses reads of keys until it has checked its partitions.
        wait_until(lambda: c.dfs("kv", "get", "a", check=False).stdout == "1", what="the key")
    finally:
        c.destroy()
