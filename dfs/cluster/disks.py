"""The disks of a node, as members of the cluster.

Each disk has a chunkserver process of its own. In the map it is an ordinary member without a
metadata role, which is called NODE-diskN and has the failure domains of NODE. Placement, failure
detection and repair therefore need no concept of a disk, and older releases can read the map.
"""

import re
from collections.abc import Iterable, Sequence

from dfs.cluster.node import ClusterNode
from dfs.errors import ConfigError

MAX_DISKS = 200  # in a cluster; more cause a warning
_NAME = re.compile(r"(.+)-disk([1-9][0-9]*)")


def disk_name(node: str, position: int) -> str:
    """The member name of a node's disk. Positions start at 1."""
    return f"{node}-disk{position}"


def position_of(name: str) -> int:
    """The position in the name of a disk, or 0 for any other name."""
    match = _NAME.fullmatch(name)
    return int(match[2]) if match else 0


def owner_of(member: ClusterNode) -> str:
    """The name of the node to which a disk belongs, or the member's own name if it is no disk."""
    match = None if member.metadata_addr else _NAME.fullmatch(member.name)
    return match[1] if match else member.name


def disks_of(members: Iterable[ClusterNode], node: str) -> list[ClusterNode]:
    """The members that are disks of the node."""
    return [member for member in members if member.name != node == owner_of(member)]


def machine_of(members: Sequence[ClusterNode], name: str) -> list[ClusterNode]:
    """All members on the host of a node or disk, or on the named host. Raises `ConfigError`."""
    host = next((x.host for x in members if name in (x.name, owner_of(x))), name)
    found = [member for member in members if member.host == host]
    if not found:
        hosts = ", ".join(sorted({member.host for member in members}))
        raise ConfigError(f"there is no node or host {name} in the cluster; its hosts are {hosts}")
    return found


def misplacement(found: str, place: str) -> str:
    """Describe the disk of member `found` in the directory called `place`; "" if it belongs there.

    Other members may have their data in a directory of any name.
    """
    if found == place or not (position_of(found) and position_of(place)):
        return ""
    return f"the disk of {found} is mounted at the path of {place}"


def size_warning(members: Iterable[ClusterNode]) -> str:
    """Describe a cluster that has more disks than dfs is designed for, or return ""."""
    disks = sum(bool(member.chunk_addr) for member in members)
    if disks <= MAX_DISKS:
        return ""
    return (
        f"the cluster has {disks} chunkservers, but dfs is designed for at most {MAX_DISKS}, "
        "because each connects to all others: combine disks with RAID or LVM"
    )
