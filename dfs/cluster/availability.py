"""What a cluster can write while only some of its daemons work.

Health checks, `dfs cluster status`, `dfs node ok-to-stop` and readiness all use this model. What
can be read depends on where the data really is, which `dfs.monitor.census` finds out.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from dfs.base.hashing import PARTITIONS, digest, partition_of
from dfs.base.ids import Redundancy, replicas_in
from dfs.cluster.chunk_replicas import host_quorum, partition_replicas
from dfs.cluster.map import CHUNK, METADATA, ClusterMap, Row

DaemonKey = tuple[int, str]  # a node's number and a role


@dataclass(frozen=True, slots=True)
class Availability:
    """A cluster map, and the daemons that serve requests from a working disk."""

    map: ClusterMap
    working: frozenset[DaemonKey]
    # The volumes of which each node has a journal. A node that is absent here has all it should.
    journals: Mapping[int, Collection[bytes]] = field(default_factory=dict)
    _unwritable: dict[int, int] = field(default_factory=dict, init=False, compare=False)

    def without(self, gone: Iterable[DaemonKey]) -> Availability:
        """The same cluster after these daemons have stopped."""
        return replace(self, working=self.working.difference(gone))

    def nodes(self, role: str) -> set[int]:
        """The nodes whose daemon of this role works."""
        return {number for number, its_role in self.working if its_role == role}

    def unwritable_chunks(self, setting: Redundancy = 0) -> int:
        """Count the partitions in which a volume with this redundancy cannot store a chunk.

        Any server can stand in for a replica, and a stripe that lacks homes is replicated instead.
        """
        m = self.map
        copies = replicas_in(setting)
        if copies not in self._unwritable:
            servers = self.nodes(CHUNK)
            hosts = len(set(map(m.host_of, servers)))
            width = len(partition_replicas(m, 0, copies))
            needed = width // 2 + 1 if copies else min(m.w, width)
            lost = PARTITIONS if len(servers) < needed else 0
            if not lost and hosts < min(needed, m.count_hosts(CHUNK) - 1):
                rows = (partition_replicas(m, p, copies) for p in range(PARTITIONS))
                lost = sum(hosts < host_quorum(m, row, needed) for row in rows)
            self._unwritable[copies] = lost
        return self._unwritable[copies]

    def partitions_without_majority(self) -> list[int]:
        """The metadata partitions that can accept neither a strict write of a key nor a volume."""
        m = self.map
        up = self.nodes(METADATA)
        if all(node.number in up for node in m.nodes if node.metadata_addr):
            return []
        return [
            p
            for p in range(PARTITIONS)
            if not all(_is_majority(up, row) for row in m.write_sets(METADATA, p))
        ]

    def can_change_map(self) -> bool:
        """Whether a majority of the voters works."""
        return _is_majority(self.nodes(METADATA), self.map.voters)

    def can_commit(self, volume: bytes) -> bool:
        """Whether the volume's journal has a majority. Its tree nodes can use stand-ins."""
        return any(2 * len(absent) < len(row) for row, absent in self._journal_sets(volume))

    def absent_journals(self, volume: bytes) -> list[int]:
        """The nodes that should serve the volume's journal, but do not."""
        return min((absent for _, absent in self._journal_sets(volume)), key=len)

    def _journal_sets(self, volume: bytes) -> list[tuple[Row, list[int]]]:
        """Each set of replicas that the journal may have now, with the absent ones among them."""
        rows = self.map.write_sets(METADATA, partition_of(digest(volume)))
        up = self.nodes(METADATA)
        if len(rows) > 1:  # The journal moves at some time during the transition.
            up = {number for number in up if volume in self.journals.get(number, (volume,))}
        return [(row, sorted(set(row) - up)) for row in rows]


def _is_majority(up: set[int], row: Row) -> bool:
    return 2 * len(up.intersection(row)) > len(row)
