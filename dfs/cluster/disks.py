"""The disks of a node, as members of the cluster.

Each disk has a chunkserver process of its own. In the map it is an ordinary member without a
metadata role, which is called NODE-diskN and has the failure domains of NODE. Placement, failure
detection and repair therefore need no concept of a disk, and older releases can read the map.

A cluster is designed for `MAX_DISKS`. The rest of this note extrapolates docs/sizing.md to a
billion files and 1,000 disks. Nothing was measured at that size, and none of the changes is built.

The example has 100 machines with ten disks of 20 TiB each, and 15 metadata nodes. At 80 % usage and
three replicas, it holds 5.2 PiB in about two billion chunks. One state of the metadata takes 260
GiB. With three copies, and doubled for history, that is 104 GiB on each metadata node. Its index
takes 190 MiB, so `index-memory` must be raised. A chunkserver's index takes 460 MiB. The tree of a
volume has one level more than for ten million files, and the caches of clients keep their fixed
size.

A growing cluster would meet these limits in this order.

1. The audit reads everything after each restart. At 28 CPU seconds for each million files, an audit
   takes eight hours, and any restart of a chunkserver invalidates it. If each machine restarts once
   a month, that happens every seven hours. An audit should read only the restarted disk's
   partitions from the garbage collector's table, and the changes since the last GC cycle.
2. One node collects all garbage. Its table would have 110 GiB. At 15 seconds for each million
   chunks, a first count takes at least eight hours. The count recurs whenever another node takes
   over, and no space is freed meanwhile. Only clones share chunks, so each family of clones could
   be counted on a different node, and a standby would avoid the recount.
3. There are too few partitions. Each disk has 12 or 13 of the 4,096 partitions, so its share is
   accurate only to 8 %. At most 13 other disks re-create a dead disk's replicas, which takes three
   hours. 65,536 partitions would cut that to about a quarter of an hour. They would need a new
   format of the map, and more combinations of three failed disks would lose data.
4. Every chunkserver talks to every other. Each catch-up pass asks all 999 peers, which makes 5,500
   requests a second in the cluster. A pass should ask only the servers that share its partitions,
   at most 26 under replication. The survey of free space could barely keep its interval of one
   second, so gossip should carry each disk's level.
5. One process reads a whole volume. `dfs fsck` would take seven CPU hours, and one `dfs send` at
   200 MiB/s most of a year. Both could be split by ranges of inodes over several machines. Until
   then, such a cluster needs at least a hundred volumes.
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
