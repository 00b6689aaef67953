"""Clears a partition's old rows when the node becomes one of its replicas again.

While the node was not a replica, its entries may have been deleted elsewhere and the tombstones
purged. A node that *saw* a map without itself therefore clears its old rows before it accepts new
ones. Deleted data then cannot return, however many replicas come back. The rows become hints,
because they may hold writes that no other node has (`sync/handover.py`).

The row `nheld` is format:u8 and a bitmap of the partitions whose rows are current. It changes in
the batch that drops the last old row, so a crash leaves old rows marked for clearing, or none.
A node that was down for the whole period cannot detect it this way; see `sync/rejoin.py`.
"""

from collections.abc import Iterable

from dfs.base.hashing import PARTITIONS
from dfs.cluster.changes.joint_quorum import bitmap
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import Corrupt
from dfs.metadata.digests import Op, OrderedRows

ROW = b"nheld"
FORMAT = 1
_TRANSITION_MAPS = 3  # phase 1, phase 2 and the end
BATCH_PARTITIONS = 64  # partitions that are cleared in one batch besides those it touches


def stored_current(table: OrderedRows) -> set[int] | None:
    """The partitions whose stored rows are current, or None if the store does not say."""
    raw = table.get(ROW)
    if raw is None:
        return None
    if raw[:1] != bytes([FORMAT]):
        raise Corrupt(f"the row {ROW!r} has format {raw[0]}: upgrade dfs")
    bits = int.from_bytes(raw[1:], "little")
    return {p for p in range(PARTITIONS) if bits >> p & 1}


def replica_since(cluster: ClusterMap, partition: int) -> int:
    """An epoch since which all current replicas of a partition have accepted its writes.

    They have done so since its last transition began, and each step of that took an epoch.
    """
    moving = cluster.old_replicas(METADATA, partition)
    steps = cluster.phase(METADATA) if moving else _TRANSITION_MAPS
    return cluster.last_change(METADATA, partition) - steps + 1


class RegainedPartitions:
    """The partitions whose rows are current, and those that must be cleared first."""

    def __init__(self, table: OrderedRows, number: int, cluster_map: ClusterMap) -> None:
        """Load the row. Without one (a new node or an older store), all local rows are current."""
        self._number = number
        held = stored_current(table)
        self._changed = held is None
        self._held = set(cluster_map.written_to(METADATA, number)) if held is None else held
        self.pending: dict[int, None] = {}  # to be cleared, in order
        self.follow(cluster_map)

    def follow(self, cluster_map: ClusterMap) -> None:
        """Apply a newer map. Call it before any request is checked against that map."""
        now = set(cluster_map.written_to(METADATA, self._number))
        if self._held - now:
            self._held &= now
            self._changed = True
        self.pending = dict.fromkeys(sorted(now - self._held))

    def holds(self, partition: int) -> bool:
        """Whether this node is a replica of the partition, and its rows are current."""
        return partition in self._held

    def take(self, touched: Iterable[int]) -> list[int]:
        """Partitions to clear in the next batch: those that it touches, and some more."""
        if not self.pending:
            return []
        chosen = [p for p in dict.fromkeys(touched) if p in self.pending]
        for p in self.pending:
            if len(chosen) >= BATCH_PARTITIONS:
                break
            if p not in chosen:
                chosen.append(p)
        return chosen

    def cleared(self, partitions: Iterable[int]) -> None:
        """Record that the current batch clears these partitions."""
        for p in partitions:
            self.pending.pop(p, None)
            self._held.add(p)
            self._changed = True

    def take_ops(self) -> list[Op]:
        """Return the store operations that the next batch must include."""
        if not self._changed:
            return []
        self._changed = False
        return [(ROW, bytes([FORMAT]) + bitmap(self._held))]

    def abandon(self, partitions: Iterable[int]) -> None:
        """Mark the partitions for clearing again, because their batch may have failed."""
        for p in partitions:
            self._held.discard(p)
            self.pending[p] = None
        self._changed = True
