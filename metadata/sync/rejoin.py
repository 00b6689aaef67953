"""Tracks the partitions that a node must pull from its peers before it serves them.

A node may have been restored from a backup, lost data, or been down while it lost and regained a
partition. It then lacks acknowledged writes, and may hold entries whose tombstones are purged. Such
a partition is *waiting* until `pull.py` has compared it with the other replicas.

For a waiting partition, the node answers no reads and coordinates nothing. It sends only values
that are younger than the tombstone grace period, which cannot have been purged. Its pushes are
therefore incomplete, and do not count in a transition (`AntiEntropy.push_partitions`). It accepts
merges, except into older entries; `pull.py` explains how those entries are validated.
"""

from collections.abc import Callable, Iterable

from dfs.base.hashing import PARTITIONS
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import Corrupt
from dfs.metadata.digests import Op, OrderedRows
from dfs.metadata.kv.regained import replica_since, stored_current

ROW = b"npullfirst"  # format:u8, epoch of the last map that was followed:u32, bit map of partitions
_FORMAT = 1


class PullFirst:
    """The durable set of waiting partitions."""

    def __init__(self, view: OrderedRows) -> None:
        raw = view.get(ROW) or bytes((_FORMAT, 0, 0, 0, 0))
        if raw[0] != _FORMAT:
            raise Corrupt(f"the list of waiting partitions has format {raw[0]}: upgrade dfs")
        self._epoch = int.from_bytes(raw[1:5], "big")
        self._bits = int.from_bytes(raw[5:], "little")
        self._held = stored_current(view) or set()  # a restarted node no longer has that map
        self._only_clearing: set[int] = set()  # After a restart, they are pulled like the others.
        self.begins = 0  # times that partitions began to wait since the start

    def follow(
        self, old: ClusterMap | None, new: ClusterMap, me: int, holds: Callable[[int], bool]
    ) -> list[Op]:
        """Mark the partitions that `me` has gained, or may have lost and regained, as waiting.

        `holds(partition)` says whether old entries exist. Without any, nothing can be outdated, and
        the partition need not wait.
        """
        known = self._epoch
        if new.epoch <= known:
            return []
        held = self._held
        self._held = set()
        has_seen_old = False
        if old is not None and old.epoch == known:
            held = set(old.written_to(METADATA, me))
            has_seen_old = True
        self._epoch = new.epoch
        for partition in range(PARTITIONS):
            if new.last_change(METADATA, partition) <= known:
                continue
            stayed = known > 0 and partition in held and replica_since(new, partition) <= known + 1
            if not stayed and _is_replica(new, me, partition) and holds(partition):
                if has_seen_old and partition not in held and not self.waiting(partition):
                    self._only_clearing.add(partition)
                else:
                    self._only_clearing.discard(partition)
                self._bits |= 1 << partition
                self.begins += 1
        return self.ops()

    def waiting(self, partition: int) -> bool:
        """Whether the partition has not been compared with its other replicas yet."""
        return bool(self._bits >> partition & 1)

    def needs_pull(self, partition: int) -> bool:
        """Whether a waiting partition needs more than the clearing of its old rows.

        A node that has followed a map without itself clears them (`kv/regained.py`). It is then
        like any new replica, which the transition fills. A pull would need both other replicas, so
        the node's return would cost the partition its quorum while one of them is down.
        """
        return partition not in self._only_clearing

    def partitions(self) -> list[int]:
        """Return the waiting partitions in ascending order."""
        return [p for p in range(PARTITIONS) if self._bits >> p & 1] if self._bits else []

    def begin(self, partitions: Iterable[int] = range(PARTITIONS)) -> list[Op]:
        """Mark partitions (default: all) as waiting. Store the result before serving."""
        self.begins += 1
        for partition in partitions:
            self._bits |= 1 << partition
            self._only_clearing.discard(partition)
        return self.ops()

    def finish(self, partitions: Iterable[int]) -> list[Op]:
        """Return the operations that end the waiting of these partitions."""
        for partition in partitions:
            self._bits &= ~(1 << partition)
            self._only_clearing.discard(partition)
        return self.ops()

    def ops(self) -> list[Op]:
        """Operations that store which partitions wait now."""
        size = (self._bits.bit_length() + 7) // 8
        head = bytes([_FORMAT]) + self._epoch.to_bytes(4, "big")
        return [(ROW, head + self._bits.to_bytes(size, "little"))]


def _is_replica(cluster: ClusterMap, node: int, partition: int) -> bool:
    return any(node in row for row in cluster.write_sets(METADATA, partition))
