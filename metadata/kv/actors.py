"""The actor and the timestamp that make up the *dot* of a KV write.

A node may write as an actor only while it knows all of that actor's dots. Otherwise a new dot would
cover a forgotten one, and a merge would drop an acknowledged value. A partition's actor is

    BLAKE3(node id | actor epoch u64 | since u32)[:8]

`since` is the map epoch since which the node has been in the partition's read set without a gap, so
a node that lost the partition and regained it is a new actor. The *actor epoch* grows when the node
detects a loss: damage in the store, or a dot of its own that it does not know.

A node that takes a write alone, without being a replica that serves, uses a *guest* actor. That
actor is not stored, and ends as soon as the node removes a row of the partition.

Timestamps are hybrid logical clocks in microseconds (Kulkarni et al. 2014). A timestamp is at least
the wall clock, above all that this node used before, and above those in the register, unless they
are more than `MAX_AHEAD` in the future. Clock errors therefore affect only the order of concurrent
writes. A merge accepts any timestamp. A *ceiling* is stored before any time below it is used, so a
restart with an earlier clock continues above it.

Rows of the store: `nactors` -> (version, actor epoch, map epoch, packed since of every partition),
`nhlc` -> u64 ceiling.
"""

from struct import pack, unpack

from blake3 import blake3

from dfs.base import codec
from dfs.base.hashing import PARTITIONS
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import Corrupt, InvalidArgument
from dfs.metadata.digests import Op, OrderedRows
from dfs.metadata.kv.versions import ACTOR_SIZE, MAX_HLC, Vector

ACTORS_ROW = b"nactors"
CEILING_ROW = b"nhlc"
VERSION = 1
MAX_AHEAD = 25 * 3600 * 1_000_000  # us that a register's times may be ahead and are still followed
RESERVE = 10_000_000  # us by which the ceiling is raised at once


class Actors:
    """The actors of one node. A change counts only once the operations of `take_ops` are durable.

    A crash before that is harmless, because nothing that depends on the change was sent.
    """

    def __init__(self, table: OrderedRows, number: int, cluster_map: ClusterMap) -> None:
        """Load or initialise the state. `take_ops` then returns what must be written."""
        self._node_id = cluster_map.node(number).node_id
        self._number = number
        self._known: dict[int, bytes] = {}  # partition -> actor
        self._guests: dict[int, bytes] = {}  # the same for guest actors
        self.forgotten = 0  # own dots met that this node did not know
        ceiling = table.get(CEILING_ROW)
        self.ceiling = self.last = unpack(">Q", ceiling)[0] if ceiling else 0
        self._ops: list[Op] = []
        state = table.get(ACTORS_ROW)
        if state is None:
            self.epoch = 1
            self._map_epoch = 0
            self._since = [0] * PARTITIONS
        else:
            version, self.epoch, self._map_epoch, since = codec.unpack(state)
            if version != VERSION or len(since) != 4 * PARTITIONS:
                raise Corrupt(f"the row {ACTORS_ROW!r} has format version {version}")
            self._since = list(unpack(f">{PARTITIONS}I", since))
        self.follow(cluster_map)

    def take_ops(self) -> list[Op]:
        """Return the store operations that the next batch must include."""
        ops = self._ops
        self._ops = []
        return ops

    def unsaved(self) -> None:
        """Queue the last operations again, because their batch may have failed."""
        self._save()
        self._ops.append((CEILING_ROW, pack(">Q", self.ceiling)))

    def follow(self, cluster_map: ClusterMap) -> None:
        """Update `since` from a newer map.

        If maps were skipped, a partition that changed meanwhile counts as lost and regained.
        """
        epoch = cluster_map.epoch
        seen = self._map_epoch
        number = self._number
        if epoch <= seen:
            return
        since = self._since
        changed = False
        for partition in range(PARTITIONS):
            if number not in cluster_map.read_replicas(METADATA, partition):
                now = 0
            elif not since[partition] or self._gap(cluster_map, partition, seen):
                now = epoch
            else:
                continue
            if since[partition] != now:
                since[partition] = now
                self._known.pop(partition, None)
                changed = True
        self._map_epoch = epoch
        if changed or not seen:
            self._save()

    def _gap(self, cluster_map: ClusterMap, partition: int, seen: int) -> bool:
        return cluster_map.epoch > seen + 1 and cluster_map.last_change(METADATA, partition) > seen

    def renew(self) -> None:
        """Switch to new actors, because this node may have forgotten its own dots."""
        self.epoch += 1
        self._known.clear()
        self._guests.clear()
        self._save()

    def _save(self) -> None:
        state = (VERSION, self.epoch, self._map_epoch, pack(f">{PARTITIONS}I", *self._since))
        self._ops.append((ACTORS_ROW, codec.pack(state)))

    def actor(self, partition: int) -> bytes | None:
        """The actor for writes in the partition, or None if this node must not write there."""
        found = self._known.get(partition)
        if found is None:
            since = self._since[partition]
            if not since:
                return None
            name = self._node_id + pack(">QI", self.epoch, since)
            found = self._known[partition] = blake3(name).digest(ACTOR_SIZE)
        return found

    def guest(self, partition: int, now_us: int) -> bytes:
        """The guest actor for the partition. A new one differs from all that have written."""
        if partition not in self._guests:
            name = self._node_id + pack(">QQQ", self.epoch, self.last, now_us)
            self._guests[partition] = blake3(name).digest(ACTOR_SIZE)
        return self._guests[partition]

    def end_guest(self, partition: int) -> None:
        """Give up the guest actor, because the node is about to forget some of its dots."""
        self._guests.pop(partition, None)

    def recognise(self, partition: int, theirs: Vector, own: Vector) -> None:
        """Look for dots of this node that it does not know; a new actor epoch if there are any.

        `own` is what this node's copy has seen, () when it has none: then only a dot later than
        any this node minted is a proof, since a copy that was purged is forgotten on purpose.
        """
        actor = self.actor(partition)
        for known, hlc in theirs:
            if known == actor and (hlc > self.last or (own and hlc > dict(own).get(actor, 0))):
                self.forgotten += 1
                self.renew()
                return

    def tick(self, now_us: int, actor: bytes, seen: Vector) -> int:
        """Return a new timestamp for a write by `actor` with the context `seen`.

        Raises `InvalidArgument` if the actor's timestamps are exhausted, which takes a forged
        context.
        """
        limit = now_us + MAX_AHEAD
        hlc = max(self.last + 1, now_us)
        for known, used in seen:
            if used >= hlc and (used <= limit or known == actor):
                hlc = used + 1
        if hlc > MAX_HLC:
            raise InvalidArgument(
                "the context has a timestamp beyond the supported range; get the key again"
            )
        self.last = hlc
        if hlc > self.ceiling:
            self.ceiling = min(hlc + RESERVE, MAX_HLC)
            self._ops.append((CEILING_ROW, pack(">Q", self.ceiling)))
        return hlc
