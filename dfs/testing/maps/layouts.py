"""Cluster maps of machines with several disks, for tests and benchmarks of placement."""

from collections.abc import Sequence
from dataclasses import astuple

from dfs.cluster.changes.edits import NewNode
from dfs.cluster.map import CHUNK, METADATA, ClusterMap, ClusterNode
from dfs.cluster.node import Table


def new_disk(host: int, disk: int, *, zones: int = 0, weight: float = 1.0) -> NewNode:
    """The member `h<host>d<disk>`. The first disks of the first three hosts also have metadata."""
    name = f"h{host}d{disk}"
    return NewNode(
        node_id=name.encode().ljust(16),
        name=name,
        zone=f"z{host % zones if zones else host}",
        rack="",
        host=f"h{host}",
        metadata_addr=f"unix:///{name}/metadata" if host < 3 and not disk else "",
        chunk_addr=f"unix:///{name}/chunk",
        chunk_weight=weight,
    )


def map_of_hosts(disks: Sequence[int], *, zones: int = 0) -> ClusterMap:
    """A first map with so many disks on each host, numbered from 1; by default a zone per host."""
    new = [new_disk(h, d, zones=zones) for h, count in enumerate(disks) for d in range(count)]
    return ClusterMap.create(bytes(16), [ClusterNode(i, *astuple(x)) for i, x in enumerate(new, 1)])


def after_transition(m: ClusterMap) -> ClusterMap:
    """The map in which the transition has ended."""
    while m.transition is not None:
        m = m.step(METADATA if m.phase(METADATA) else CHUNK)
    return m


def moved_positions(old: Table, new: Table) -> int:
    """The number of positions whose server differs between two stripe tables."""
    return sum(a != b for x, y in zip(old, new, strict=True) for a, b in zip(x, y, strict=True))
