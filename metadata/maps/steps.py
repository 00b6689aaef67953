"""The rules for which cluster map may follow which. A voter checks them before it proposes.

Placement is not recomputed: the tables are already validated, machines may round a logarithm
differently, and partitions may be pinned. The checks cover what safety needs: the hash chain, one
transition with its steps and amendments in order, the epoch of each row's last change, one voter
change at a time, and a permanent ban of removed IDs.

A *row* of a placement table lists the replicas of one partition. A *transition* moves replicas over
several epochs, and an *amendment* redirects a transition that is in progress. A *scheme* is a form
of erasure coding, whose *stripe table* places the fragments. An *era* is the range of epochs
between two forced recoveries.
"""

from dfs.cluster.changes.growth import raised
from dfs.cluster.eras import ERA
from dfs.cluster.map import ClusterMap
from dfs.cluster.node import CHUNK, ROLES, same_replicas
from dfs.errors import ConfigError, InvalidArgument, WrongCluster

SPARE_EPOCHS = 1000  # at the end of an era, to finish a transition and to change operators


def check_step(old: ClusterMap, new: ClusterMap) -> None:
    """Raise `InvalidArgument`, or `WrongCluster`, if `new` may not follow `old`."""
    if new.cluster_id != old.cluster_id:
        raise WrongCluster(f"the map is of cluster {new.cluster_id.hex()}")
    _require(
        new.epoch == old.epoch + 1 and new.prev_hash == old.digest,
        f"the map of epoch {new.epoch} does not follow the newest one, of epoch {old.epoch}: "
        "make it from that one",
    )
    only_operators = new == old.with_operators(new.operators)
    spare = 0 if only_operators or old.transition is not None else SPARE_EPOCHS
    _require(  # Nodes would take the first epoch of the next era for a forced recovery.
        old.epoch % ERA + 1 < ERA - spare,
        f"the cluster map has changed {old.epoch % ERA:,} times, which is the limit: create a new"
        " cluster and copy the volumes to it",
    )
    if only_operators:
        return  # at any time, since it may be urgent
    if new.schemes != old.schemes:
        _check_schemes(old, new)
        return
    if old.transition is not None:
        if not _onward(old, new):
            _check_amendment(old, new)
        return
    _require(
        new.params == old.params or _is_raised(old, new),
        "the replication parameters cannot change, except to more replicas with majority quorums",
    )
    _check_members(old, new)
    _check_rows(old, new)


def _check_schemes(old: ClusterMap, new: ClusterMap) -> None:
    """A new scheme has no data to move, so it may be enabled during a transition.

    A scheme is disabled only between transitions.
    """
    added = [table for table in new.stripes if table.scheme not in old.schemes]
    kept = [table for table in old.stripes if table.scheme in new.schemes or old.transition]
    servers = {node.number for node in old.chunkservers()}
    _require(
        all(table.old is None and all(map(servers.issuperset, table.rows)) for table in added),
        "a new stripe table names nodes that accept no chunks",
    )
    _require(
        new == old.with_stripes((*kept, *added)),
        "a map that enables or disables an erasure coding scheme changes nothing else",
    )


def _is_raised(old: ClusterMap, new: ClusterMap) -> bool:
    """Whether N grows and every row with it, which fences all requests with the old quorums."""
    try:
        params = raised(old.params, new.n)
    except ConfigError:
        return False
    return new.params == params and all(new.copies(role) == new.n for role in ROLES)


def _onward(old: ClusterMap, new: ClusterMap) -> bool:
    """Whether `new` is a regular next step of the transition in `old`."""
    for step in (old.advance, old.finish_chunks, old.shift_voters):
        try:
            if step() == new:
                return True
        except ConfigError:  # not a step of this map
            continue
    return False


def _check_amendment(old: ClusterMap, new: ClusterMap) -> None:
    refusal = "a transition is in progress and the map is not its next step or an amendment"
    try:
        expected = old.moved_to(
            new.nodes, new.leaving, new.voters, new.tables, new.calibrated, new.stripes
        )
    except ConfigError as e:
        raise InvalidArgument(f"{refusal}: {e}") from e
    _require(new == expected, refusal)
    _check_members(old, new)


def _check_members(old: ClusterMap, new: ClusterMap) -> None:
    differ = set(new.voters) ^ set(old.voters)
    _require(len(differ) <= 1, f"voters change one per epoch, not {sorted(differ)} at once")
    for role in ROLES:
        _require(
            new.copies(role) >= old.copies(role), f"the number of {role} replicas cannot shrink"
        )
    there = {node.number: node for node in new.nodes}
    gone = tuple((x.number, x.node_id) for x in old.nodes if x.number not in there)
    _require(new.transition is None or not gone, "nodes are dropped when the transition ends")
    # The marks of an amendment are stored among the banned nodes. Only a transition changes them.
    marks = new.marks if old.transition else old.marks
    _require(
        new.banned == marks.written_to(old.banned + gone), "the banned nodes are not those removed"
    )
    banned_numbers = {number for number, _ in old.banned}
    for before in old.nodes:
        node = there.get(before.number)
        if node is None:
            continue
        _require(node.node_id == before.node_id, f"the id of node {before.name} changed")
        for role in ROLES:
            _require(
                not before.address(role) or bool(node.address(role)),
                f"node {before.name} lost its {role} role",
            )
    _require(not banned_numbers.intersection(there), "the number of a removed node is used again")


def _check_rows(old: ClusterMap, new: ClusterMap) -> None:
    transition = new.transition
    moving = []
    for role_index, role in enumerate(ROLES):
        before = old.tables[role_index]
        after = new.tables[role_index]
        differ = [not same_replicas(a, b) for a, b in zip(before, after, strict=True)]
        if role == CHUNK:
            for p in _moving_stripes(old, new):
                differ[p] = True
        moves = any(differ)
        moving.append(moves)
        recorded_old_table = None if transition is None else transition.old(role)
        _require(
            recorded_old_table == (before if moves else None),
            f"the {role} replicas move without a transition from their current nodes",
        )
        for p, (changed, old_epoch, new_epoch) in enumerate(
            zip(differ, old.changes[role_index], new.changes[role_index], strict=True)
        ):
            _require(
                new_epoch == (new.epoch if changed else old_epoch),
                f"the {role} partition {p} does not say when it changed",
            )
    if transition is not None:
        _require(any(moving), "a transition in which nothing moves")
        # `moving[0]` is for the metadata. A transition that moves only chunks has no phase 1.
        _require(transition.phase == (1 if moving[0] else 2), "a transition begins with phase 1")


def _moving_stripes(old: ClusterMap, new: ClusterMap) -> set[int]:
    for before, after in zip(old.stripes, new.stripes, strict=True):
        _require(
            (after.old or after.rows) == before.rows,
            f"the {after.scheme} fragments move without a transition from their current nodes",
        )
    return {p for scheme in new.schemes for p in new.changed_stripes(scheme)}


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise InvalidArgument(message)
