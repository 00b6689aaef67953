"""Where a chunk belongs: at the homes of its partition, or at as many servers as its id asks for.

Fewer copies are at the first of the homes.  More take the homes of the next partitions along: so
the further ones follow weights as all homes do, and a node that comes or goes moves few of them.
A host gets a second copy only when every other host has one.
"""

from collections import Counter
from itertools import chain

from dfs.base.hashing import PARTITIONS, partition_of
from dfs.base.ids import copies_of
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.cluster.node import Row


def replicas_of(m: ClusterMap, chunk_id: bytes) -> Row:
    """Numbers of the servers that are to hold a chunk."""
    return partition_replicas(m, partition_of(chunk_id), copies_of(chunk_id))


def partition_replicas(m: ClusterMap, partition: int, copies: int = 0) -> Row:
    """The same for chunks of a partition that ask for `copies`, 0: for what the cluster keeps.

    There are fewer if the cluster has fewer servers.
    """
    row = m.replicas(CHUNK, partition)
    if not copies:
        return row
    if copies > len(row):
        return _extended(m, partition, min(copies, usable_servers(m)))
    return row[:copies]


def _extended(m: ClusterMap, partition: int, copies: int) -> Row:
    """The homes of a partition, then homes of the next ones on the hosts with the fewest copies."""
    found = list(m.replicas(CHUNK, partition))
    out = m.out(CHUNK)
    free = {x.number: x.host for x in m.nodes if x.weight(CHUNK) > 0 and x.number not in out}
    used = Counter(m.node(number).host for number in found)
    for number in found:
        free.pop(number, None)
    while len(found) < copies:
        least = min(used[host] for host in free.values())
        following = chain(range(partition + 1, PARTITIONS), range(partition))
        stream = chain.from_iterable(m.replicas(CHUNK, p) for p in following)
        number = next(x for x in stream if x in free and used[free[x]] == least)
        found.append(number)
        used[free.pop(number)] += 1
    return tuple(found)


def usable_servers(m: ClusterMap) -> int:
    """How many servers take chunks: so many copies there can be."""
    return sum(node.weight(CHUNK) > 0 for node in m.nodes) - len(m.out(CHUNK))


def quorum(m: ClusterMap, chunk_id: bytes) -> int:
    """How many servers must have a chunk before it counts as written: W, or most of its homes."""
    if copies_of(chunk_id):
        return len(replicas_of(m, chunk_id)) // 2 + 1
    return min(m.w, m.copies(CHUNK))


def host_quorum(m: ClusterMap, homes: Row, servers: int) -> int:
    """On how many hosts the `servers` must be that have a chunk before it counts as written.

    As many as the servers, unless the homes are on fewer or writes would then need every host.
    """
    return max(1, min(servers, len({m.node(x).host for x in homes}), m.count_hosts(CHUNK) - 1))


def preference(m: ClusterMap, chunk_id: bytes) -> tuple[Row, Row]:
    """The homes of a chunk, and who stands in for them or may have it otherwise, best first."""
    first = replicas_of(m, chunk_id)
    others = m.preference(CHUNK, partition_of(chunk_id))
    return first, tuple(number for number in others if number not in first)
