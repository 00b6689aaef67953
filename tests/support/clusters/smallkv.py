"""Small parts for key-value tests: a table, hints, and maps of a few nodes."""

from dfs.cluster.map import ClusterMap
from dfs.cluster.node import ClusterNode, ReplicationParams
from dfs.testing.kv.store import cut_page


class Dict(dict):
    """A table that is a dict."""

    def scan(self, prefix, after=b"", limit=1000, **bounds):
        rows = sorted((k, v) for k, v in self.items() if k.startswith(prefix) and k > after)
        return cut_page(rows[:limit], **bounds)


class KeepsHints:
    def __init__(self):
        self.kept = []

    def add(self, row, register, target, written):
        self.kept.append((row, register, target))
        return [(b"h%d" % len(self.kept), register)]

    def retain(self, row, register):
        return self.add(row, register, None, 0)

    def find(self, row):
        return [register for kept, register, _ in self.kept if kept == row]


def member(number, zone=None, weight=1.0):
    return ClusterNode(
        number, bytes([number]) * 16, f"n{number}", zone or f"z{number}", "", f"h{number}",
        f"tcp://n{number}:1", f"tcp://n{number}:2", weight, 1.0,
    )  # fmt: skip


def make_map(count, n=3, zones=None, params=None):
    nodes = [member(i, zones[i] if zones else None) for i in range(count)]
    return ClusterMap.create(
        bytes(16), nodes, params=params or ReplicationParams(n, n // 2 + 1, n // 2 + 1, n // 2 + 1)
    )
