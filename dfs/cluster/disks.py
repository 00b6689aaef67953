"""The disks of a node, as members of the cluster.

Each disk has a chunkserver process of its own. In the map it is an ordinary member without a
metadata role, which is called NODE-diskN and has the failure domains of NODE. Placement, failure
detection and repair therefore need no concept of a disk, and older releases can read the map.
"""

import re
from collections.abc import Iterable

from dfs.cluster.node import ClusterNode

_NAME = re.compile(r"(.+)-disk[1-9][0-9]*")


def disk_name(node: str, position: int) -> str:
    """The member name of a node's disk. Positions start at 1."""
    return f"{node}-disk{position}"


def owner_of(member: ClusterNode) -> str:
    """The name of the node to which a disk belongs, or the member's own name if it is no disk."""
    match = None if member.metadata_addr else _NAME.fullmatch(member.name)
    return match[1] if match else member.name


def disks_of(members: Iterable[ClusterNode], node: str) -> list[ClusterNode]:
    """The members that are disks of the node."""
    return [member for member in members if member.name != node == owner_of(member)]
