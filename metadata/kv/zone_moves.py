"""The partitions in which a zone's replicas have changed, and may lack the zone's writes.

A transition carries the writes of a majority to the new replicas. A write at `local-quorum` is on
no majority, and a node that is cut off goes on taking such writes under its old map. A partition is
therefore *unsettled* for a zone from the map that changes the zone's quorum, until
`sync/zones.py` has brought the zone's writes to the new quorum. A coordinator refuses the level
meanwhile. It refuses writes too, because a former replica with an old map would not see them.

The row `nzones` is format:u8, a map epoch:u32, and the bitmap of the partitions that were unsettled
for any zone in that epoch. A set of partitions is an integer with one bit for each.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from dfs.base.hashing import PARTITIONS
from dfs.cluster.joint_quorum import BITMAP_SIZE
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import Corrupt
from dfs.metadata.kv.quorum import majority
from dfs.metadata.kv.regained import replica_since

ROW = b"nzones"
FORMAT = 1
_NEVER_MOVED = bytes((FORMAT, 0, 0, 0, 1))  # what a node knows without the row


class ZoneMove(NamedTuple):
    """A zone, and its former replicas. `former` is None if this node has missed their maps."""

    zone: str
    former: frozenset[int] | None


def mask_of(partitions: Iterable[int]) -> int:
    """The set of these partitions."""
    return sum(1 << partition for partition in set(partitions))


def partitions_in(mask: int) -> list[int]:
    """The members of a set, in order."""
    return [p for p, bit in enumerate(reversed(f"{mask:b}")) if bit == "1"]


def zones_of(cluster: ClusterMap) -> dict[int, str]:
    """The zone of each metadata node."""
    return {node.number: node.zone for node in cluster.nodes if node.metadata_addr}


def local_replicas(cluster: ClusterMap, zone: str, partition: int) -> frozenset[int]:
    """The replicas that make up a zone's quorum, or none if that is an ordinary majority."""
    row = cluster.read_replicas(METADATA, partition)
    local = frozenset(node for node in row if cluster.node(node).zone == zone)
    return local if len(local) < len(row) else frozenset()


class UnsettledZones:
    """One node's knowledge."""

    def __init__(self, stored: bytes | None, cluster: ClusterMap) -> None:
        """`stored` is the value of `ROW`. Raises `Corrupt`."""
        data = stored or _NEVER_MOVED
        if data[0] != FORMAT:
            raise Corrupt(f"the row {ROW!r} has format {data[0]}: upgrade dfs")
        epoch = int.from_bytes(data[1:5])
        moved = (p for p in range(PARTITIONS) if cluster.last_change(METADATA, p) > epoch)
        unknown = int.from_bytes(data[5:], "little") | mask_of(moved)
        self.map = cluster
        self._zones = zones_of(cluster)
        self.moves: dict[ZoneMove, int] = {}
        self._add_unknown(unknown)

    def encode(self) -> bytes:
        """The value of `ROW`."""
        unsettled = 0
        for mask in self.moves.values():
            unsettled |= mask
        head = bytes((FORMAT,)) + self.map.epoch.to_bytes(4)
        return head + unsettled.to_bytes(BITMAP_SIZE, "little")

    def follow(self, new: ClusterMap) -> None:
        """Apply a newer map."""
        old = self.map
        if new.epoch <= old.epoch:
            return
        before, after = self._zones, zones_of(new)
        self.map, self._zones = new, after
        is_relabelled = any(before.get(node, zone) != zone for node, zone in after.items())
        zones = sorted({*before.values(), *after.values()})
        by_rows: dict[tuple[tuple[int, ...], ...], list[int]] = {}
        missed = []
        for p in range(PARTITIONS):
            is_changed = new.last_change(METADATA, p) > old.epoch
            if is_changed and new.epoch > old.epoch + 1 and replica_since(new, p) > old.epoch + 1:
                missed.append(p)
            if is_changed or is_relabelled:
                rows = old.read_replicas(METADATA, p), new.read_replicas(METADATA, p)
                by_rows.setdefault(rows, []).append(p)
        for partitions in by_rows.values():
            for zone in zones:
                former = local_replicas(old, zone, partitions[0])
                if former != local_replicas(new, zone, partitions[0]):
                    self._add(ZoneMove(zone, former), mask_of(partitions))
        self._add_unknown(mask_of(missed))

    def _add(self, move: ZoneMove, mask: int) -> None:
        if mask:
            self.moves[move] = self.moves.get(move, 0) | mask

    def _add_unknown(self, mask: int) -> None:
        zones = sorted(set(self._zones.values()))
        for zone in zones if len(zones) > 1 else ():
            self._add(ZoneMove(zone, None), mask)

    def by_zone(self) -> dict[str, int]:
        """The unsettled partitions of each zone that has any."""
        found: dict[str, int] = {}
        for move, mask in self.moves.items():
            found[move.zone] = found.get(move.zone, 0) | mask
        return found

    def keep_only(self, unsettled: Mapping[str, int]) -> None:
        """Record that all other partitions are settled in the current map."""
        kept = ((move, mask & unsettled.get(move.zone, 0)) for move, mask in self.moves.items())
        self.moves = {move: mask for move, mask in kept if mask}

    def settle(self, zone: str, mask: int) -> None:
        """Record that these partitions are settled for a zone in the current map."""
        unsettled = self.by_zone()
        self.keep_only({**unsettled, zone: unsettled.get(zone, 0) & ~mask})

    def holders(self, move: ZoneMove) -> frozenset[int]:
        """The members that may have writes of the zone from before the move."""
        zones = self._zones
        if move.former is None:
            return frozenset(node for node, zone in zones.items() if zone == move.zone)
        return move.former.intersection(zones)

    def missing(self, move: ZoneMove, answered: Iterable[int]) -> frozenset[int]:
        """The `holders` that have not answered, if a write can be on them alone.

        Placement spreads replicas evenly, which bounds the size of an unknown former quorum. A
        drained node is usually switched off, and counts only if it is a known former replica.
        """
        cluster, holders = self.map, self.holders(move)
        silent = holders.difference(answered)
        if move.former is not None:
            gone = len(move.former) - len(holders)
            return silent if len(silent) + gone >= majority(len(move.former)) else frozenset()
        silent = frozenset(node for node in silent if cluster.node(node).weight(METADATA))
        least = min(len(holders), cluster.copies(METADATA) // len({*self._zones.values()}))
        return silent if len(silent) >= majority(least) else frozenset()

    def holders_of(self, zone: str, partition: int) -> frozenset[int]:
        """The `holders` of all moves of a partition in a zone."""
        moves = (m for m, mask in self.moves.items() if m.zone == zone and mask >> partition & 1)
        return frozenset[int]().union(*map(self.holders, moves))

    def is_unsettled(self, zone: str, partition: int) -> bool:
        """Whether `local-quorum` could miss a write of the zone."""
        return any(m.zone == zone and mask >> partition & 1 for m, mask in self.moves.items())
