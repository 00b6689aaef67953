"""The value types in a cluster map: nodes, replication parameters, tables and transitions."""

from dataclasses import dataclass
from typing import Final

from dfs.base.ids import Scheme

METADATA: Final = "metadata"
CHUNK: Final = "chunk"
ROLES: Final = (METADATA, CHUNK)

Row = tuple[int, ...]  # numbers of the nodes that hold one partition
Table = tuple[Row, ...]  # one row per partition


@dataclass(frozen=True, slots=True)
class ClusterNode:
    """One member of the cluster, which runs a metadata node, a chunkserver or both.

    An address is `tcp://host:port` or `unix:///path`, or "" if the node lacks the role. Weights are
    capacities in any unit. A node of weight 0 stays readable but receives no new data.
    """

    number: int  # 0..8191, never reused
    node_id: bytes  # 16 bytes, made with the data directory
    name: str
    zone: str
    rack: str
    host: str
    metadata_addr: str
    chunk_addr: str
    metadata_weight: float = 1.0
    chunk_weight: float = 1.0

    def address(self, role: str) -> str:
        """Where the node serves `role`; "" if it does not."""
        return self.metadata_addr if role == METADATA else self.chunk_addr

    def weight(self, role: str) -> float:
        """Capacity for `role`; 0.0 if it does not have the role."""
        if not self.address(role):
            return 0.0
        return self.metadata_weight if role == METADATA else self.chunk_weight


@dataclass(frozen=True, slots=True)
class ReplicationParams:
    """The replication factor, the write and read quorums, and how many of W must not be hints."""

    n: int = 3
    w: int = 2
    r: int = 2
    pw: int = 2

    @classmethod
    def for_nodes(cls, nodes: int) -> ReplicationParams:
        """The defaults for a cluster of `nodes`: three copies or as many as there are nodes."""
        n = min(3, nodes)
        return cls(n, n // 2 + 1, n // 2 + 1, n // 2 + 1)


@dataclass(frozen=True, slots=True)
class Transition:
    """A replica move in progress, from the old tables stored here (A) to the map's tables (B).

    Metadata passes through two phases, so that no write is lost and no read is stale while nodes
    have different epochs (`dfs.cluster.changes.joint_quorum`):

    1. writes need W copies in A *and* in B, reads R answers in A;
    2. writes need W copies in A *and* in B, reads R answers in B.

    Chunks are immutable and verified by readers, so they are written to B and read from B, then A.
    """

    phase: int  # of the metadata side, 1 or 2; 2 once that side is done
    metadata: Table | None  # A; None when the metadata side is done
    chunk: Table | None  # A; None when the chunk side is done; B if only fragments move
    leaving: tuple[int, ...]  # nodes that are dropped and banned when both sides are done

    def old(self, role: str) -> Table | None:
        """Table A of the role; None when its side is done."""
        return self.metadata if role == METADATA else self.chunk


@dataclass(frozen=True, slots=True)
class StripeTable:
    """The servers of one erasure coding scheme: position i of a row is the home of fragment i."""

    scheme: Scheme
    rows: Table  # B during a transition
    old: Table | None = None  # A; None unless fragments are moving
    # (partition, position, number): the positions that return to a server which is now out
    earmarks: tuple[tuple[int, int, int], ...] = ()

    def changed(self) -> Row:
        """The partitions in which a fragment is moving."""
        return tuple(p for p, row in enumerate(self.old or ()) if row != self.rows[p])


def same_replicas(a: Row, b: Row) -> bool:
    """Whether two rows name the same nodes, in any order."""
    return a == b or frozenset(a) == frozenset(b)
