"""The rules of sloppy quorums for blobs: which nodes may stand in, and when they are enough.

A blob is durable once W of its replicas have it, or once W nodes *hold* it, which means that they
store it with a hint. A holder is a replica or a stand-in. `metadata/sync/README.md` has the
protocol.

A *blob* is immutable metadata, such as a tree node. A *stand-in* stores it in place of a replica,
and the *hint* is its reminder to hand the blob over. N is the replication factor, and W the write
quorum.
"""

from collections.abc import Collection, Iterable
from functools import lru_cache
from itertools import chain, combinations, count

from dfs.base.hashing import digest, partition_of
from dfs.cluster.map import METADATA, ClusterMap
from dfs.cluster.node import Row

REACH = 3  # Holders are among the first REACH * N nodes, where readers of every release look.
VETO = b"hinted blobs"  # how the volume ID in a `handoff_veto` begins
KEYS_VETO = VETO + b" or keys"  # the same for a leaving node with KV entries to hand over


def replicas_suffice(m: ClusterMap, partition: int, nodes: Collection[int]) -> bool:
    """Whether the nodes include W replicas of each set to which the partition is written."""
    return all(
        sum(node in nodes for node in row) >= min(m.w, len(row))
        for row in m.write_sets(METADATA, partition)
    )


def candidates(m: ClusterMap, partition: int) -> Row:
    """The nodes that may hold a partition's blobs, replicas first; () if none could stand in.

    A node that is joining, drained or out is no candidate, because it can be removed at any time.
    """
    before, after = _active(m)
    nearest = m.preference(METADATA, partition)[: REACH * m.n]
    found = tuple(node for node in nearest if node in before and node in after)
    return found if any(set(found) - set(row) for row in m.write_sets(METADATA, partition)) else ()


def holders_suffice(m: ClusterMap, partition: int, nodes: Collection[int]) -> bool:
    """Whether the candidates among the nodes are as durable as some write quorum of replicas."""
    return _as_durable(m, partition, [x for x in candidates(m, partition) if x in nodes])


def choose_holders(m: ClusterMap, partition: int, usable: Collection[int]) -> list[int]:
    """Up to N of the usable candidates, in as many failure domains as possible."""
    left = [node for node in candidates(m, partition) if node in usable]
    chosen: list[int] = []
    while left and len(chosen) < m.n:
        chosen.append(max(left, key=lambda node: _spread(m, (*chosen, node))))
        left.remove(chosen[-1])
    return chosen


def may_hide(m: ClusterMap, partition: int, silent: Collection[int]) -> bool:
    """Whether all holders of an acknowledged blob could be among these unresponsive nodes."""
    before, after = _active(m)
    return _as_durable(m, partition, [x for x in silent if x in before or x in after])


def handoff_veto(m: ClusterMap, kind: bytes = VETO) -> tuple[tuple[bytes, Row, int, bool], ...]:
    """The journal report with which a holder delays a transition that empties any node.

    Only phase 1 waits, because later holders are in both tables. A cancelled move therefore ends
    without its abandoned replicas. A `KEYS_VETO` delays phase 1 of any transition.

    COMPAT(0.3): its drivers refuse a report with more fields, and go on without that node. They do
    wait for a journal that has not moved, so the veto has the form of a journal without members.
    """
    before, after = _active(m)
    if m.phase(METADATA) != 1 or (kind == VETO and before <= after):
        return ()
    # Only journals of moving partitions are awaited, so find an ID that hashes to such a partition.
    names = (kind + number.to_bytes(4, "big") for number in count())
    name = next(x for x in names if m.old_replicas(METADATA, partition_of(digest(x))))
    return ((name, (), 0, False),)  # a `JournalReport`: volume, members, config version, held


def _as_durable(m: ClusterMap, partition: int, nodes: Collection[int]) -> bool:
    """Whether the nodes span as many failure domains as some write quorum of each write set."""
    spread = _spread(m, nodes)
    return all(
        any(
            all(have >= need for have, need in zip(spread, _spread(m, quorum), strict=True))
            for quorum in combinations(row, min(m.w, len(row)))
        )
        for row in m.write_sets(METADATA, partition)
    )


def _spread(m: ClusterMap, numbers: Iterable[int]) -> tuple[int, int, int, int]:
    """The numbers of distinct zones, racks, hosts and nodes."""
    nodes = [m.node(number) for number in numbers]
    zones = {x.zone for x in nodes}
    racks = {(x.zone, x.rack) for x in nodes}
    return len(zones), len(racks), len({x.host for x in nodes}), len(nodes)


@lru_cache(maxsize=4)
def _active(m: ClusterMap) -> tuple[frozenset[int], frozenset[int]]:
    """The nodes that have metadata partitions before and after the transition, if there is one."""
    old = None if m.transition is None else m.transition.metadata
    after = frozenset(chain.from_iterable(m.tables[0]))
    return after if old is None else frozenset(chain.from_iterable(old)), after
