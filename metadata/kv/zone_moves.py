"""The partitions in which a zone's replicas have changed, and may lack the zone's writes.

A transition carries the writes of a majority to the new replicas. A write at `local-quorum` is on
no majority, and a node that is cut off goes on taking such writes under its old map. A partition is
therefore *unsettled* for a zone from the map that changes the zone's quorum, until
`sync/zones.py` has brought the zone's writes to the new quorum. A coordinator refuses the level
meanwhile. It refuses writes too, because a former replica with an old map would not see them, and
it refuses `each-zone`, which needs a quorum of that zone as well.

One rule says who is waited for: a former replica may take or hold the zone's writes until it has
answered under the current map, or until it is down and the operator removes it.

The row `nzones` is format:u8 and the `dfs.base.codec` tuple (map epoch, ((node, zone), ...), moves)
with the knowledge in that epoch. A move is (zone, former replicas or None, bitmap of partitions).
In memory, a set of partitions is an integer with one bit for each.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from dfs.base import codec
from dfs.base.hashing import PARTITIONS
from dfs.cluster.changes.joint_quorum import BITMAP_SIZE
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import Corrupt
from dfs.metadata.kv.quorum import majority
from dfs.metadata.kv.regained import replica_since
from dfs.wire.methods.sync_rpc import ZoneMoveFields

ROW = b"nzones"
FORMAT = 1
_ALL = (1 << PARTITIONS) - 1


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


def encode_mask(mask: int) -> bytes:
    """The bitmap of a set."""
    return mask.to_bytes(BITMAP_SIZE, "little")


def decode_mask(data: bytes) -> int:
    """The set of a bitmap."""
    return int.from_bytes(data[:BITMAP_SIZE], "little")


def moves_from(fields: Iterable[ZoneMoveFields]) -> dict[ZoneMove, int]:
    """The opposite of `UnsettledZones.fields`."""
    return {
        ZoneMove(zone, None if former is None else frozenset(former)): decode_mask(bitmap)
        for zone, former, bitmap in fields
    }


def zones_of(cluster: ClusterMap) -> dict[int, str]:
    """The zone of each metadata node."""
    return {node.number: node.zone for node in cluster.nodes if node.metadata_addr}


def local_replicas(cluster: ClusterMap, zone: str, partition: int) -> frozenset[int]:
    """The replicas that make up a zone's quorum, or none if that is an ordinary majority."""
    row = cluster.read_replicas(METADATA, partition)
    local = frozenset(node for node in row if cluster.node(node).zone == zone)
    return local if len(local) < len(row) else frozenset()


class UnsettledZones:
    """One node's knowledge of the unsettled partitions. `moves` has the set of each move."""

    def __init__(self, stored: bytes | None, cluster: ClusterMap) -> None:
        """`stored` is the value of `ROW`. Raises `Corrupt`.

        None means that the row does not exist. Any earlier map may then have moved any partition.
        """
        self.map = cluster
        self._zones = zones_of(cluster)
        self.moves: dict[ZoneMove, int] = {}
        if stored is None:
            self._add_unknown(_ALL if cluster.epoch > 1 else 0, {})
            return
        if stored[0] != FORMAT:
            raise Corrupt(f"the row {ROW!r} has format {stored[0]}: upgrade dfs")
        epoch, labels, moves = codec.unpack(stored[1:])
        self.moves = moves_from(moves)
        old_zones = dict(labels)
        moved = (p for p in range(PARTITIONS) if cluster.last_change(METADATA, p) > epoch)
        self._add_unknown(_ALL if self._is_relabelled(old_zones) else mask_of(moved), old_zones)

    def encode(self) -> bytes:
        """The value of `ROW`."""
        labels = tuple(self._zones.items())
        return bytes((FORMAT,)) + codec.pack((self.map.epoch, labels, self.fields()))

    def fields(self) -> tuple[ZoneMoveFields, ...]:
        """The moves as a `dfs.base.codec` value."""
        return tuple(
            (zone, None if former is None else tuple(sorted(former)), encode_mask(mask))
            for (zone, former), mask in self.moves.items()
        )

    def follow(self, new: ClusterMap) -> None:
        """Apply a newer map."""
        old = self.map
        if new.epoch <= old.epoch:
            return
        old_zones = self._zones
        new_zones = zones_of(new)
        self.map = new
        self._zones = new_zones
        is_relabelled = self._is_relabelled(old_zones)
        has_gap = new.epoch > old.epoch + 1
        zones = sorted({*old_zones.values(), *new_zones.values()})
        # Partitions with the same (old replicas, new replicas) have the same moves.
        by_rows: dict[tuple[tuple[int, ...], ...], list[int]] = {}
        missed = []  # partitions that may have had other replicas in a map that this node skipped
        for p in range(PARTITIONS):
            is_changed = new.last_change(METADATA, p) > old.epoch
            if is_changed and has_gap and (is_relabelled or replica_since(new, p) > old.epoch + 1):
                missed.append(p)
            if is_changed or is_relabelled:
                rows = old.read_replicas(METADATA, p), new.read_replicas(METADATA, p)
                by_rows.setdefault(rows, []).append(p)
        for partitions in by_rows.values():
            for zone in zones:
                former = local_replicas(old, zone, partitions[0])
                if former != local_replicas(new, zone, partitions[0]):
                    self._add(ZoneMove(zone, former), mask_of(partitions))
        self._add_unknown(mask_of(missed), old_zones)

    def _is_relabelled(self, before: Mapping[int, str]) -> bool:
        """Whether a node is now in another zone than in `before`."""
        return any(before.get(node, zone) != zone for node, zone in self._zones.items())

    def _add(self, move: ZoneMove, mask: int) -> None:
        if mask:
            self.moves[move] = self.moves.get(move, 0) | mask

    def _add_unknown(self, mask: int, before: Mapping[int, str]) -> None:
        """Unsettle partitions for all zones, with unknown former replicas.

        A cluster with one zone needs no move, because that zone's quorum is an ordinary majority.
        """
        zones = sorted({*before.values(), *self._zones.values()})
        for zone in zones if len(zones) > 1 else ():
            self._add(ZoneMove(zone, None), mask)

    def by_zone(self) -> dict[str, int]:
        """The unsettled partitions of each zone that has any."""
        return _by_zone(self.moves)

    def learn(self, theirs: Mapping[ZoneMove, int]) -> None:
        """Take over what a node with the same map has found settled, and the moves that it saw."""
        unsettled = _by_zone(theirs)
        mine = self.moves
        self.moves = {}
        for move, mask in mine.items():
            if move.former is not None:
                self._add(move, mask & unsettled.get(move.zone, 0))
                continue
            for their_move, their_mask in theirs.items():
                if their_move.zone == move.zone:
                    self._add(their_move, mask & their_mask)

    def settle(self, zone: str, mask: int) -> None:
        """Record that these partitions are settled for a zone in the current map."""
        left = ((m, old & ~mask if m.zone == zone else old) for m, old in self.moves.items())
        self.moves = {move: rest for move, rest in left if rest}

    def holders(self, move: ZoneMove) -> frozenset[int]:
        """The members that may have writes of the zone from before the move."""
        zones = self._zones
        if move.former is None:
            return frozenset(node for node, zone in zones.items() if zone == move.zone)
        return move.former.intersection(zones)

    def missing(
        self, move: ZoneMove, answered: Iterable[int], up: Collection[int]
    ) -> frozenset[int]:
        """The `holders` that must still answer, because a write can be on them alone.

        `up` are the nodes that gossip considers alive. A removal gives up the copies of any other
        node, although that node stays in the map until its chunks are copied.
        """
        unheard = (self.holders(move) if move.former is None else move.former).difference(answered)
        # An acknowledged write is on a quorum of the former replicas. If fewer than that are
        # unheard, a node that has answered has the write. An unknown quorum may be a single node.
        quorum = 1 if move.former is None else majority(len(move.former))
        if len(unheard) < quorum:
            return frozenset()
        given_up = [node for node in self.map.leaving if node not in up]
        return unheard.intersection(self._zones).difference(given_up)

    def holders_of(self, zone: str, partition: int) -> frozenset[int]:
        """The `holders` of all moves of a partition in a zone."""
        moves = (m for m, mask in self.moves.items() if m.zone == zone and mask >> partition & 1)
        return frozenset[int]().union(*map(self.holders, moves))

    def unsettled_in(self, partition: int) -> set[str]:
        """The zones in which `local-quorum` could miss a write."""
        return {move.zone for move, mask in self.moves.items() if mask >> partition & 1}


def _by_zone(moves: Mapping[ZoneMove, int]) -> dict[str, int]:
    found: dict[str, int] = {}
    for move, mask in moves.items():
        found[move.zone] = found.get(move.zone, 0) | mask
    return found
