"""The map of a forced recovery: the cluster goes on with its surviving nodes, without a quorum.

The map keeps the cluster's replication parameters, but its rows name survivors only, so they can
be narrower than N.  Every quorum is capped at the width of its row.  Rows widen again through
ordinary transitions as nodes are added.  docs/disaster-recovery.md describes the procedure.

A *row* lists the replicas of one partition, and N is the replication factor. Each forced recovery
begins a new *era* of map epochs (`../eras.py`).
"""

from collections.abc import Collection
from dataclasses import replace

from dfs.base.hashing import PARTITIONS, digest, partition_of
from dfs.base.ids import SYSTEM_VOLUME
from dfs.cluster.changes.amendments import AmendmentMarks
from dfs.cluster.eras import ERA, era_of
from dfs.cluster.erasure.stripes import recovered_table
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap, ClusterNode, Row, Transition
from dfs.cluster.node import same_replicas
from dfs.cluster.tables import named_in, place
from dfs.errors import ConfigError


def recovered(
    m: ClusterMap, leader: int, others: Collection[int] = (), chunks_of: Collection[int] = ()
) -> ClusterMap:
    """The first map of the next era, in which all nodes but the survivors are banned.

    The arguments are node numbers.  `leader` is a metadata node, and the only voter at first.
    `others` survive with all their roles; of `chunks_of` only the chunkserver survives.  Raises
    `ConfigError` if these nodes cannot carry the cluster on.
    """
    nodes = _survivors(m, {leader, *others}, chunks_of)
    serving = {role: {x.number for x in nodes if x.address(role)} for role in ROLES}
    _check(m, leader, serving)
    tables, calibrated = place(nodes, m.params, ((), ()), narrowest=(1, 1))
    old = []  # for each role, the table from which its data moves, or None if nothing moves
    for role, new in zip(ROLES, tables, strict=True):
        # A partition that no survivor holds has nothing to move, so it starts on its new replicas.
        rows = tuple(holders(m, role, p, serving[role]) or new[p] for p in range(PARTITIONS))
        old.append(None if all(map(same_replicas, rows, new, strict=True)) else rows)
    old_metadata, old_chunks = old
    _, new_chunks = tables
    servers = named_in(new_chunks, nodes)
    stripes = tuple(recovered_table(table, servers, serving[CHUNK]) for table in m.stripes)
    if not old_chunks and any(table.old for table in stripes):
        old_chunks = new_chunks  # Only erasure-coded fragments move.
    transition = None
    if old_metadata or old_chunks:
        phase = 1 if old_metadata else 2  # See `Transition`.
        transition = Transition(phase, metadata=old_metadata, chunk=old_chunks, leaving=())
    epoch = (era_of(m.epoch) + 1) * ERA
    kept = {x.number for x in nodes}
    gone = tuple((x.number, x.node_id) for x in m.nodes if x.number not in kept)
    return replace(
        m,
        epoch=epoch,
        prev_hash=m.digest,
        nodes=nodes,
        voters=(leader,),
        # Empty marks clear those of an interrupted transition.
        banned=AmendmentMarks().written_to(m.banned + gone),
        tables=tables,
        changes=((epoch,) * PARTITIONS, (epoch,) * PARTITIONS),
        transition=transition,
        calibrated=calibrated,
        stripes=stripes,
    )


def holders(m: ClusterMap, role: str, partition: int, among: Collection[int]) -> Row:
    """The nodes in `among` that hold a partition, excluding new replicas that are incomplete."""
    replicas = (*m.old_replicas(role, partition), *m.read_replicas(role, partition))
    if role == METADATA and m.is_redirected(partition):  # a cancelled move never filled its target
        replicas = m.read_replicas(role, partition)
    return tuple(number for number in dict.fromkeys(replicas) if number in among)[: m.n]


def has_quorum(m: ClusterMap, up: Collection[int]) -> bool:
    """Whether these metadata nodes can change the map and write every partition by themselves."""
    needed = max(m.w, m.params.r, m.n // 2 + 1)
    rows = {row for p in range(PARTITIONS) for row in m.write_sets(METADATA, p)}
    return 2 * sum(voter in up for voter in m.voters) > len(m.voters) and all(
        sum(number in up for number in row) >= min(needed, len(row)) for row in rows
    )


def _survivors(
    m: ClusterMap, whole: set[int], chunks_of: Collection[int]
) -> tuple[ClusterNode, ...]:
    """The members after the recovery. Those in `whole` keep all their roles."""
    nodes = [
        x if x.number in whole else replace(x, metadata_addr="")
        for x in m.nodes
        if x.number in whole or (x.number in chunks_of and x.chunk_addr)
    ]
    # Survivors that were being drained are all there is now.
    if not any(x.weight(METADATA) for x in nodes):
        nodes = [replace(x, metadata_weight=1.0) for x in nodes]
    if not any(x.weight(CHUNK) for x in nodes):
        nodes = [replace(x, chunk_weight=1.0) for x in nodes]
    return tuple(nodes)


def _check(m: ClusterMap, leader: int, serving: dict[str, set[int]]) -> None:
    if leader not in serving[METADATA]:
        raise ConfigError(f"{m.name_of(leader)} is not a metadata node: name one first")
    if not serving[CHUNK]:
        raise ConfigError("none of the survivors has a chunkserver: name the chunkservers as well")
    system = partition_of(digest(SYSTEM_VOLUME))
    if not holders(m, METADATA, system, serving[METADATA]):
        names = ", ".join(map(m.name_of, m.read_replicas(METADATA, system)))
        raise ConfigError(
            f"none of the survivors holds the list of volumes: one of {names} is needed, or a"
            " copy of its data directory. Without that, restore the volumes from their backups"
        )
    if m.n > 3 and len(serving[METADATA]) > 1:
        # Two survivors of one journal would be no majority, and each could have the longer log.
        raise ConfigError(
            f"a cluster with replication factor {m.n} is recovered from one metadata node: name"
            " the other survivors with --chunks-of"
        )
