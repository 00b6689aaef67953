"""The replicas and the write quorum of a chunk, for the redundancy class in its ID.

A factor below the cluster's uses the first replicas of the partition. A larger factor adds replicas
of the following partitions, so that those also follow the weights and rarely move. A host gets a
second replica only when every other host has one.

The only replica of a fragment is its home, and the replicas of a stripe are those of its fragments.
"""

from collections import Counter
from itertools import chain

from dfs.base.hashing import PARTITIONS, partition_of
from dfs.base.ids import WHOLE, Redundancy, index_in, redundancy_of, scheme_in, scheme_of
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.cluster.node import Row


def replicas_of(m: ClusterMap, chunk_id: bytes) -> Row:
    """The numbers of the chunkservers that should store a chunk."""
    return partition_replicas(m, partition_of(chunk_id), redundancy_of(chunk_id))


def old_replicas_of(m: ClusterMap, chunk_id: bytes) -> Row:
    """The chunkservers that a chunk is moving from in the current transition; otherwise ()."""
    partition = partition_of(chunk_id)
    redundancy = redundancy_of(chunk_id)
    if scheme := scheme_in(redundancy):
        old = _homes(m.old_fragment_homes(scheme, partition), redundancy)
        return () if old == replicas_of(m, chunk_id) else old
    return m.old_replicas(CHUNK, partition)


def partition_replicas(m: ClusterMap, partition: int, copies: Redundancy = 0) -> Row:
    """The replicas of a partition for a redundancy class; 0 means the cluster's default.

    The result is shorter if the cluster has too few chunkservers, and empty if it lacks the scheme.
    """
    row = m.replicas(CHUNK, partition)
    if not copies:
        return row
    if scheme := scheme_in(copies):
        return _homes(m.fragment_homes(scheme, partition), copies)
    if copies > len(row):
        return _extended(m, partition, min(copies, usable_servers(m)))
    return row[:copies]


def _homes(row: Row, redundancy: Redundancy) -> Row:
    index = index_in(redundancy)
    return row if index == WHOLE else row[index : index + 1]


def _extended(m: ClusterMap, partition: int, copies: int) -> Row:
    """A partition's replicas, extended from the next partitions on the least-used hosts."""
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
    """The number of chunkservers that accept chunks, which bounds the replication factor."""
    return sum(node.weight(CHUNK) > 0 for node in m.nodes) - len(m.out(CHUNK))


def quorum(m: ClusterMap, chunk_id: bytes) -> int:
    """The write quorum of a chunk: W, or a majority if the chunk has its own factor.

    It is 1 for a fragment. The quorum of a stripe is not a number of servers.
    """
    if redundancy_of(chunk_id):
        return len(replicas_of(m, chunk_id)) // 2 + 1
    return min(m.w, m.copies(CHUNK))


def host_quorum(m: ClusterMap, homes: Row, servers: int) -> int:
    """The number of hosts that a write quorum of `servers` chunkservers must span.

    This is `servers`, unless the replicas are on fewer hosts or a write would need every host.
    """
    return max(1, min(servers, len({m.node(x).host for x in homes}), m.count_hosts(CHUNK) - 1))


def preference(m: ClusterMap, chunk_id: bytes) -> tuple[Row, Row]:
    """The replicas of a chunk, and its fallback servers in order of preference."""
    first = replicas_of(m, chunk_id)
    others = m.preference(CHUNK, partition_of(chunk_id))
    if scheme_of(chunk_id):
        others = tuple(dict.fromkeys((*old_replicas_of(m, chunk_id), *others)))
    return first, tuple(number for number in others if number not in first)
