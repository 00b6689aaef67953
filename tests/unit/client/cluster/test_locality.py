"""Finding the nodes and the zone of this machine."""

import os

from dfs.client.cluster.locality import FAR, MACHINE, ZONE, is_here, nearness
from dfs.cluster.map import ClusterMap, ClusterNode


def node(number, *, zone="z", host="elsewhere", metadata=None, chunk=None):
    """A node at unused addresses."""
    metadata = f"tcp://192.0.2.{number}:7400" if metadata is None else metadata
    chunk = f"tcp://192.0.2.{number}:7401" if chunk is None else chunk
    return ClusterNode(number, bytes([number]) * 16, f"n{number}", zone, "", host, metadata, chunk)


def test_a_node_is_local_by_its_machine_or_its_address(monkeypatch):
    assert not is_here(node(1))
    assert is_here(node(1, host=os.uname().nodename))
    assert is_here(node(1, metadata="tcp://127.0.0.1:7400"))
    assert is_here(node(1, metadata="tcp://localhost:7400"))
    assert is_here(node(1, metadata="unix:///run/dfs.sock"))
    assert is_here(node(1, metadata="", chunk="tcp://127.0.0.1:7401"))
    assert not is_here(node(1, metadata="tcp://no.such.name.example:7400"))
    assert not is_here(node(1, metadata="tcp://[2001:db8::1]:7400"))
    monkeypatch.setenv("NODE_NAME", "worker-7")
    assert is_here(node(1, host="worker-7"))
    assert not is_here(node(1, host=os.uname().nodename))


def test_the_zone_is_that_of_the_local_nodes():
    nodes = [node(i, zone=f"z{(i + 1) // 2}") for i in range(1, 7)]
    near = nearness(ClusterMap.create(b"c" * 16, nodes), lambda found: found.number == 3)
    assert [near(i) for i in range(1, 7)] == [FAR, FAR, MACHINE, ZONE, FAR, FAR]


def test_nothing_is_near_a_machine_without_a_node():
    current = ClusterMap.create(b"c" * 16, [node(i) for i in range(1, 4)])
    near = nearness(current, lambda found: False)
    assert [near(i) for i in range(1, 4)] == [FAR] * 3
