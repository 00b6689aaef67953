"""Fake nodes that report their capacity."""

import trio

from dfs.base.clock import SystemClock
from dfs.client.connect import Cluster
from dfs.errors import UnknownMethod, Unreachable

MIB = 1 << 20


def cluster_of(nodes, current):
    """A cluster that answers like `nodes`; its map is in the list `current`."""
    return Cluster(
        nodes,
        lambda: current[0],
        None,
        SystemClock(),
        None,
        seeds=("m1",),
        set_map=lambda newest: current.__setitem__(0, newest),
    )


class Node:
    def __init__(self, number):
        self.number, self.name = number, f"node{number}"
        self.metadata_addr, self.chunk_addr = f"m{number}", f"c{number}"


class Map:
    def __init__(self, epoch):
        self.epoch, self.n, self.w = epoch, 3, 2
        self.nodes = [Node(1), Node(2), Node(3)]

    def node(self, number):
        return self.nodes[number - 1]

    def volume_replicas(self, volume):
        return (1, 2, 3)

    def address(self, role, number):
        return f"{role[0]}{number}"


class Nodes:
    """Node 2 knows a newer map; node 3 is dead. They are of release 0.3."""

    def __init__(self):
        disk = {"disk_total": 3000 * MIB, "disk_free": 400 * MIB, "disk_path": "/data"}
        self.status = {f"{r}{n}": {**disk, "disk_room": 300 * MIB} for r in "mc" for n in (1, 2)}
        self.wanted = []

    async def call(self, to, method, args=(), data=b"", *, timeout, **_):
        await trio.sleep(0.001)
        if to.endswith("3"):
            raise Unreachable(to)
        epoch = 2 if to.endswith("2") else 1
        if method == "ping":
            return ("", 0, b"", epoch), b""
        if method == "map.get":
            return (bytes([epoch]),), b""
        if method == "gc.wanted":
            self.wanted.append(to)
            return (), b""
        if method == "node.survey":
            raise UnknownMethod(method)
        assert method == "node.space"
        return (self.status[to],), b""
