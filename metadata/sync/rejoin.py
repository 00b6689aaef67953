"""Tracks the partitions that a node must pull from its peers before it serves them.

A node may have been restored from a backup, lost data, or been down while it lost and regained a
partition. It then lacks acknowledged writes, and may hold entries whose tombstones are purged. Such
a partition is *waiting* until `pull.py` has compared it with the other replicas.

For a waiting partition, the node answers no reads and coordinates nothing. It sends only values
that are younger than the tombstone grace period, which cannot have been purged. Its pushes are
therefore incomplete, and do not count in a transition (`AntiEntropy.push_partitions`). It accepts
merges, except into older entries; `pull.py` explains how those entries are validated.

A partition that waits only because of a new map is *intact*: the node still has every write that it
has acknowledged as a replica. Its copy therefore counts towards a quorum in the comparison.
"""

from collections.abc import Callable, Iterable

from dfs.base.hashing import PARTITIONS
from dfs.cluster.eras import era_of
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import Corrupt
from dfs.metadata.digests import Op, OrderedRows
from dfs.metadata.kv.regained import replica_since, stored_current

ROW = b"npullfirst"  # format:u8, epoch of the last map that was followed:u32, bit map of partitions
INTACT_ROW = b"npullintact"  # bit map of the waiting partitions that are intact
SINCE_ROW = b"npullsince"  # the last epoch that was followed before any of those began to wait:u32
_FORMAT = 1
_BITS_AT = 5  # the offset of the bit map in `ROW`
# COMPAT(0.5): `INTACT_ROW` counts only if this byte follows the bit map in `ROW`. That release
# ignores the byte, and drops it when it writes `ROW`, as it does to record a loss of data.
_HAS_INTACT = b"\x00"


class PullFirst:
    """The durable set of waiting partitions."""

    def __init__(self, view: OrderedRows) -> None:
        raw = view.get(ROW) or bytes((_FORMAT, 0, 0, 0, 0))
        if raw[0] != _FORMAT:
            raise Corrupt(f"the list of waiting partitions has format {raw[0]}: upgrade dfs")
        self._epoch = int.from_bytes(raw[1:_BITS_AT], "big")
        self._bits = int.from_bytes(raw[_BITS_AT:], "little")
        intact = view.get(INTACT_ROW) if raw[_BITS_AT:].endswith(_HAS_INTACT) else None
        self._intact = int.from_bytes(intact or b"", "little")
        self._intact_since = int.from_bytes(view.get(SINCE_ROW) or b"")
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
        # A forced recovery gives up quorums, and its survivors may run on restored directories.
        is_same_era = known > 0 and era_of(known) == era_of(new.epoch)
        if not is_same_era:
            self._intact = 0
        if not self._intact:
            self._intact_since = known
        for partition in range(PARTITIONS):
            if new.last_change(METADATA, partition) <= known:
                continue
            stayed = known > 0 and partition in held and replica_since(new, partition) <= known + 1
            if not stayed and _is_replica(new, me, partition) and holds(partition):
                if has_seen_old and partition not in held and not self.waiting(partition):
                    self._only_clearing.add(partition)
                else:
                    self._only_clearing.discard(partition)
                if is_same_era and not self.waiting(partition):
                    self._intact |= 1 << partition
                self._bits |= 1 << partition
                self.begins += 1
        return self.ops()

    def waiting(self, partition: int) -> bool:
        """Whether the partition has not been compared with its other replicas yet."""
        return bool(self._bits >> partition & 1)

    def is_intact(self, partition: int) -> bool:
        """Whether the partition is waiting, but has lost no write that this node acknowledged."""
        return bool(self._intact >> partition & 1)

    def intact_since(self, partition: int) -> int | None:
        """An epoch up to which an intact partition has missed no purge, or None for any other."""
        return self._intact_since if self.is_intact(partition) else None

    def needs_pull(self, partition: int) -> bool:
        """Whether a waiting partition needs more than the clearing of its old rows.

        A node that has followed a map without itself clears them (`kv/regained.py`). It is then
        like any new replica, which the transition fills. It needs no answer from another replica.
        """
        return partition not in self._only_clearing

    def partitions(self) -> list[int]:
        """Return the waiting partitions in ascending order."""
        return [p for p in range(PARTITIONS) if self._bits >> p & 1] if self._bits else []

    def begin(self, partitions: Iterable[int] = range(PARTITIONS)) -> list[Op]:
        """Mark partitions (default: all) that have lost data. Store the result before serving."""
        self.begins += 1
        for partition in partitions:
            self._bits |= 1 << partition
            self._intact &= ~(1 << partition)
            self._only_clearing.discard(partition)
        return self.ops()

    def finish(self, partitions: Iterable[int]) -> list[Op]:
        """Return the operations that end the waiting of these partitions."""
        for partition in partitions:
            self._bits &= ~(1 << partition)
            self._intact &= ~(1 << partition)
            self._only_clearing.discard(partition)
        return self.ops()

    def ops(self) -> list[Op]:
        """Operations that store which partitions wait now."""
        waiting = bytes([_FORMAT]) + self._epoch.to_bytes(4, "big") + _packed(self._bits)
        if not self._intact:
            return [(ROW, waiting)]
        return [
            (ROW, waiting + _HAS_INTACT),
            (INTACT_ROW, _packed(self._intact)),
            (SINCE_ROW, self._intact_since.to_bytes(4)),
        ]


def _packed(bits: int) -> bytes:
    """A bit map whose last byte is not zero."""
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def _is_replica(cluster: ClusterMap, node: int, partition: int) -> bool:
    return any(node in row for row in cluster.write_sets(METADATA, partition))
