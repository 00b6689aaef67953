"""Predicts the effect of membership edits: data movement, balance and warnings.

Where a function has two maps, `m` is the map before the change, and `after` is the map that
begins the change. A *role* is metadata or chunk. Each role has a table, whose *rows* list the node
numbers of each partition's replicas. An erasure coding scheme survives the loss of `scheme.m`
fragments of a chunk.
"""

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from dfs.base.disk_limits import DiskLevel, DiskLimits
from dfs.base.hashing import PARTITIONS
from dfs.base.ids import Scheme
from dfs.cluster.changes.edits import Add, Edit, NewNode, Remove, Replace, SetDomains, apply_edits
from dfs.cluster.erasure.stripe_domains import StripeSpread, spread_of
from dfs.cluster.erasure.stripe_safety import incoming_shares, unreadable
from dfs.cluster.label_spelling import spelling_warnings
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap, ClusterNode
from dfs.cluster.node import StripeTable
from dfs.cluster.placement import TOLERANCE, achievable, balance
from dfs.cluster.tables import candidates


@dataclass(frozen=True, slots=True)
class NodeShare:
    """One node's load in one role, before and after a change."""

    number: int
    name: str
    role: str
    weight: float  # capacity after the change, in the operator's unit
    before: int  # partitions
    after: int
    receive: int  # replicas that it gets and had not
    move_bytes: int  # estimated size of those; with erasure coding, the most for any mix of data
    deviation: float  # of `after` from the share by weight: 0.1 = 10 % too much; 0.0 if weight 0


@dataclass(frozen=True, slots=True)
class ReplicaSpread:
    """How well a role's new table separates replicas, and how much data moves."""

    role: str
    shared_zone: int  # partitions with two replicas in one zone
    shared_rack: int
    shared_host: int
    moved: float  # replicas that move, as a share of all
    ideal: float  # the minimum share that must move to reach the new balance


@dataclass(frozen=True, slots=True)
class StripeMove:
    """What a change does to the fragments of one erasure coding scheme."""

    scheme: Scheme
    moved: float  # fragments that move, as a share of all
    spread: StripeSpread  # after the change


@dataclass(frozen=True, slots=True)
class ChangePlan:
    """The predicted outcome of a change that has not begun."""

    map: ClusterMap  # in which it begins
    shares: tuple[NodeShare, ...]
    spreads: tuple[ReplicaSpread, ...]  # one per role
    warnings: tuple[str, ...]  # in words
    stripes: tuple[StripeMove, ...] = ()


def plan(
    m: ClusterMap,
    edits: Sequence[Edit],
    used: Mapping[tuple[str, int], int],
    disks: Mapping[tuple[str, int], tuple[int, int]] | None = None,
) -> ChangePlan:
    """Predict the effect of the edits; raises `ConfigError` if they cannot be applied.

    `used` has the known bytes in use, and `disks` the total and free bytes, by (role, node number).
    """
    after = apply_edits(m, edits)
    shares: list[NodeShare] = []
    spreads: list[ReplicaSpread] = []
    warnings: list[str] = []
    for role, old, new in zip(ROLES, m.tables, after.tables, strict=True):
        out = after.out(role)
        members = [x for x in after.nodes if x.weight(role) > 0 and x.number not in out]
        index = {node.number: i for i, node in enumerate(members)}
        had = Counter(x for row in old for x in row)  # partitions by node, before the change
        gets = Counter(x for row in new for x in row)  # the same after the change
        # The mean bytes per partition of each node whose usage is known.
        sizes = {x: used.get((role, x), 0) / had[x] for x in had if (role, x) in used}
        new_replicas: Counter[int] = Counter()
        incoming_bytes: Counter[int] = Counter()
        for before, row in zip(old, new, strict=True):
            if before == row:
                continue
            known = [sizes[x] for x in before if x in sizes]
            size = sum(known) / len(known) if known else 0.0
            for x in row:
                if x not in before:
                    new_replicas[x] += 1
                    incoming_bytes[x] += round(size)
        if role == CHUNK:
            # On counters, `|` keeps the larger estimate of each node.
            incoming_bytes |= fragment_bytes(m, after, sum(sizes.values()) / max(1, len(sizes)))
        seen = candidates(members, role)
        found = balance(seen, [[index[x] for x in row] for row in new])
        all_nodes = {node.number: node for node in (*m.nodes, *after.nodes)}
        for number in sorted(all_nodes):
            node = all_nodes[number]
            if node.address(role):
                shares.append(
                    NodeShare(
                        number,
                        node.name,
                        role,
                        node.weight(role),
                        had[number],
                        gets[number],
                        new_replicas[number],
                        incoming_bytes[number],
                        found.deviation[index[number]] if number in index else 0.0,
                    )
                )
        targets = achievable(seen, after.copies(role))
        fewest_moves = sum(
            max(0.0, targets[i] * PARTITIONS - had[node.number]) for i, node in enumerate(members)
        )
        all_replicas = PARTITIONS * after.copies(role)
        spreads.append(
            ReplicaSpread(
                role,
                found.shared_zone,
                found.shared_rack,
                found.shared_host,
                new_replicas.total() / all_replicas,
                fewest_moves / all_replicas,
            )
        )
        warnings += _uneven(role, members, [found.deviation[i] for i in range(len(members))])
        warnings += _few_zones(role, members, after.copies(role))
        warnings += _without_quorum(m, after, role)
    warnings += _widening(m, after)
    warnings += _without_room(shares, disks or {})
    if disks:
        warnings += _leaving_while_down(m, edits, disks)
    warnings += _conflicting_labels(after.nodes)
    warnings += spelling_after(m, edits)
    moves = []
    for former, table in zip(m.stripes, after.stripes, strict=True):
        spread = spread_of(table.rows, after.nodes)
        moves.append(StripeMove(table.scheme, sum(incoming_shares(table).values()), spread))
        warnings += _weaker_stripes(m, after, former, spread)
        warnings += _uneven_stripes(after, table)
    return ChangePlan(after, tuple(shares), tuple(spreads), tuple(warnings), tuple(moves))


def spelling_after(m: ClusterMap, edits: Sequence[Edit]) -> list[str]:
    """The `spelling_warnings` for the members after the edits, without the cost of placement."""
    nodes: dict[str, ClusterNode | NewNode] = {node.name: node for node in m.nodes}
    for edit in edits:
        match edit:
            case Add(node):
                nodes[node.name] = node
            case Replace(old, node):
                nodes.pop(old, None)
                nodes[node.name] = node
            case Remove(name):
                nodes.pop(name, None)
            case SetDomains(name) if name in nodes:
                nodes[name] = replace(nodes[name], **edit.labels())  # type: ignore[arg-type]  # only text fields
    return spelling_warnings(nodes.values())


def fragment_bytes(before: ClusterMap, after: ClusterMap, replica_size: float) -> Counter[int]:
    """The bytes that each server receives if all data uses the scheme that is worst for it.

    `replica_size` is the mean of the servers' stored bytes per partition of the chunk table.
    """
    stored = replica_size * PARTITIONS * before.copies(CHUNK)
    found: Counter[int] = Counter()
    for table in after.stripes:
        found |= Counter({x: round(share * stored) for x, share in incoming_shares(table).items()})
    return found


def _weaker_stripes(
    m: ClusterMap, after: ClusterMap, table: StripeTable, new: StripeSpread
) -> Iterable[str]:
    """Warn about failures that the scheme of `table`, which is from `m`, would not survive."""
    scheme = table.scheme
    old = spread_of(table.rows, m.nodes)
    # The most fragments of a chunk in one such domain, now and after the change.
    for what, now, then in (("zone", old.zone, new.zone), ("rack", old.rack, new.rack)):
        if now <= scheme.m < then:
            yield (
                f"erasure coding {scheme} would have {then} fragments of a chunk in one {what}, and"
                f" would no longer survive the loss of a {what}"
            )
            break
    leaving = after.transition.leaving if after.transition else ()
    if weak := unreadable(table, {node.number for node in m.nodes}.difference(leaving)):
        yield (
            f"the {scheme} fragments of {weak} partitions cannot be rebuilt without"
            f" {', '.join(map(m.name_of, leaving))}: keep these nodes running until the change is"
            " complete, or remove fewer at a time"
        )


def _uneven_stripes(m: ClusterMap, table: StripeTable) -> Iterable[str]:
    """Warn about the server that fills first, if failure domains give it more than its weight."""
    held = Counter(x for row in table.rows for x in row)
    servers = m.chunkservers()
    per_weight = held.total() / sum(node.chunk_weight for node in servers)
    excess, name = max((held[x.number] / x.chunk_weight / per_weight - 1, x.name) for x in servers)
    if excess > 2 * TOLERANCE:
        yield (
            f"{name} gets {excess:.0%} more {table.scheme} fragments than its weight, because they"
            " must be spread over failure domains: give the zones and hosts equal total weights"
        )


def _uneven(
    role: str, members: Sequence[ClusterNode], deviations: Sequence[float]
) -> Iterable[str]:
    """Zones that get more than their weight, because others are too small to take turns."""
    zones: dict[str, list[float]] = {}
    for node, deviation in zip(members, deviations, strict=True):
        zones.setdefault(node.zone, []).append(deviation)
    for zone, found in sorted(zones.items()):
        worst = max(found, key=abs)
        if abs(worst) > 2 * TOLERANCE:
            much = "more" if worst > 0 else "less"
            yield (
                f"zone {zone}: its {role} nodes get up to {abs(worst):.0%} {much} than their"
                " weight, because replicas must be in different zones: give the zones equal total"
                " weights"
            )


def _few_zones(role: str, members: Sequence[ClusterNode], copies: int) -> Iterable[str]:
    zones = sorted({node.zone for node in members})
    if len(zones) < copies:
        yield (
            f"{copies} {role} replicas but {len(zones)} zone{'s' * (len(zones) != 1)}"
            f" ({', '.join(zones)}): some replicas share a zone and become unavailable together if"
            " it fails"
        )


def _without_quorum(m: ClusterMap, after: ClusterMap, role: str) -> Iterable[str]:
    """Partitions that depend on the nodes that leave."""
    staying = {node.number for node in after.nodes}
    if after.transition is not None:
        staying -= set(after.transition.leaving)
    gone = [node.name for node in m.nodes if node.number not in staying]
    needed = min(max(m.params.w, m.params.r, m.n // 2 + 1), m.copies(role))
    rows = m.tables[ROLES.index(role)]
    weak = sum(sum(x in staying for x in row) < needed for row in rows)
    none = sum(not any(x in staying for x in row) for row in rows)
    if weak:
        yield (
            f"{weak} {role} partitions have fewer than {needed} replicas without"
            f" {', '.join(gone)}{f', {none} of them none at all' if none else ''}: keep these"
            " nodes running until the change is complete, or remove fewer at a time"
        )


def _widening(m: ClusterMap, after: ClusterMap) -> Iterable[str]:
    """Warn about the side effects of more replicas."""
    if after.n > m.n:
        yield (
            f"this change raises the replication factor from {m.n} to {after.n}, and it cannot be"
            f" lowered again: to keep it, stage `dfs cluster copies {m.n}`"
        )
    if m.copies(METADATA) < after.copies(METADATA) == 2:
        yield "with two replicas, a write needs both: only three replicas tolerate a failed node"


def _leaving_while_down(
    m: ClusterMap, edits: Sequence[Edit], answering: Container[tuple[str, int]]
) -> Iterable[str]:
    """Warn about chunkservers that would be banned before their data can be read."""
    leaving = {edit.name for edit in edits if isinstance(edit, Remove)}
    leaving |= {edit.old for edit in edits if isinstance(edit, Replace)}
    down = [x.name for x in m.nodes if x.chunk_addr and (CHUNK, x.number) not in answering]
    if names := ", ".join(name for name in down if name in leaving):
        yield (
            f"no chunkserver answers on {names}, so file data that has no other replica, as with"
            " `--copies 1`, would be lost permanently: first start those whose disk still works"
        )


def _without_room(
    shares: Iterable[NodeShare], disks: Mapping[tuple[str, int], tuple[int, int]]
) -> Iterable[str]:
    """Warn about nodes that would reach the backfill limit before the move completes."""
    for share in shares:
        total, free = disks.get((share.role, share.number), (0, 0))
        left = max(0, free - share.move_bytes)
        if share.move_bytes and DiskLimits().level(total, left) >= DiskLevel.BACKFILL:
            yield (
                f"{share.name} lacks free space for the {share.role} data that would move there,"
                " so the change could not finish: delete data, or add a node first"
            )


def _conflicting_labels(nodes: Sequence[ClusterNode]) -> Iterable[str]:
    """Warn about nodes on one machine that are labelled with different zones or racks."""
    machines: dict[str, list[ClusterNode]] = {}
    for node in nodes:
        for machine in sorted({node.host, *filter(None, map(_machine, _addresses(node)))}):
            machines.setdefault(machine, []).append(node)
    reported = set()
    for machine, found in sorted(machines.items()):
        names = tuple(node.name for node in found)
        if len({(node.zone, node.rack) for node in found}) > 1 and names not in reported:
            reported.add(names)
            yield (
                f"nodes {', '.join(names)} are on the same host {machine} but have different zones"
                " or racks: their replicas are lost together if that host fails"
            )


def _addresses(node: ClusterNode) -> list[str]:
    return [a for role in ROLES if (a := node.address(role))]


def _machine(address: str) -> str:
    """The host part of a TCP address; "" for a local socket, which says nothing."""
    return address.removeprefix("tcp://").rpartition(":")[0] if "tcp://" in address else ""
