"""Computes and compares the placement tables of a cluster map.

A table has one row of node numbers for each partition. Every pair here has the metadata role first,
and the chunk role second. *Calibrated*, or *bent*, weights are those that `placement.calibrate` has
adjusted so that the nodes' shares match their capacities. They are () if a role uses the nodes' own
weights.
"""

from collections.abc import Container, Iterable, Sequence
from functools import lru_cache
from itertools import chain

from dfs.cluster.node import ROLES, ClusterNode, ReplicationParams, Row, Table, same_replicas
from dfs.cluster.placement import Calibrated, Candidate, Placer, calibrate
from dfs.errors import ConfigError


def candidates(
    nodes: Iterable[ClusterNode], role: str, calibrated: Calibrated = ()
) -> list[Candidate]:
    """Nodes as placement sees them, in the same order; with their calibrated weights if any."""
    weights = dict(calibrated)
    return [
        Candidate(x.node_id, x.zone, x.rack, x.host, weights.get(x.number, x.weight(role)))
        for x in nodes
    ]


def in_order(nodes: Iterable[ClusterNode]) -> tuple[ClusterNode, ...]:
    """Nodes by number, as a map lists them."""
    return tuple(sorted(nodes, key=lambda node: node.number))


def named_in(rows: Table, nodes: Iterable[ClusterNode]) -> tuple[ClusterNode, ...]:
    """The nodes that have a partition in the table."""
    used = set(chain.from_iterable(rows))
    return tuple(node for node in nodes if node.number in used)


def place(
    members: Sequence[ClusterNode],
    params: ReplicationParams,
    calibrated: tuple[Calibrated, Calibrated],
    out: tuple[Container[int], Container[int]] = ((), ()),
    *,
    bend: bool = True,
    narrowest: tuple[int, int] | None = None,
) -> tuple[tuple[Table, Table], tuple[Calibrated, Calibrated]]:
    """Compute the tables of both roles, and the calibrated weights that produced them.

    Nodes that are `out` get no partitions but keep their weights. Without `bend`, weights are not
    recalibrated, so a returning node gets its old partitions. Rows have N nodes, or at least
    `narrowest` per role if there are fewer nodes. Raises `ConfigError` if a role has too few nodes.
    """
    tables: list[Table] = []
    new_calibrated: list[Calibrated] = []
    least = narrowest or (params.n, params.n)
    for role, start_weights, away, needed in zip(ROLES, calibrated, out, least, strict=True):
        able = [node for node in members if node.weight(role) > 0]
        usable = [node for node in able if node.number not in away]
        width = min(params.n, len(usable))
        if width < needed:
            names = ", ".join(node.name for node in able if node.number in away)
            raise ConfigError(
                f"{needed} replicas need {needed} {role} nodes of weight > 0, but there are"
                f" {len(usable)}{names and f' besides {names}, which is down'}: add nodes first"
            )
        weights = {node.number: node.weight(role) for node in able} | dict(start_weights)
        seen = candidates(usable, role, tuple(weights.items()))
        if bend:
            given = tuple(candidate.weight for candidate in seen)
            rows, used = _calibrated(tuple(candidates(usable, role)), width, given)
            weights.update((x.number, w) for x, w in zip(usable, used, strict=True))
        else:
            rows = Placer(seen).table(width)
        tables.append(tuple(tuple(usable[i].number for i in row) for row in rows))
        new_calibrated.append(
            ()
            if all(weights[node.number] == node.weight(role) for node in able)
            else tuple((node.number, weights[node.number]) for node in able)
        )
    return (tables[0], tables[1]), (new_calibrated[0], new_calibrated[1])


@lru_cache(maxsize=8)
def _calibrated(
    usable: tuple[Candidate, ...], count: int, weights: tuple[float, ...]
) -> tuple[Sequence[Row], Sequence[float]]:
    """`calibrate`, computed once for both roles if they have the same nodes and weights."""
    return calibrate(usable, count, weights)


def kept_weights(
    before: Sequence[ClusterNode],
    calibrated: tuple[Calibrated, Calibrated],
    members: Sequence[ClusterNode],
) -> tuple[Calibrated, Calibrated]:
    """The calibrated weights of the nodes `before`, in proportion to the weights of `members`."""
    known = {node.number: node for node in before}
    kept: list[Calibrated] = []
    for role, weights in zip(ROLES, calibrated, strict=True):
        bent = dict(weights)

        def weight(node: ClusterNode, role: str = role, bent: dict[int, float] = bent) -> float:
            now = node.weight(role)
            if node.number not in bent:
                return now
            old = known[node.number].weight(role)
            return bent[node.number] * (1.0 if now == old else now / old)

        usable = [node for node in members if node.weight(role) > 0]
        kept.append(tuple((node.number, weight(node)) for node in usable) if bent else ())
    return kept[0], kept[1]


def differing(old: Table, new: Table) -> Row:
    """The partitions whose replica sets differ between two tables."""
    return tuple(
        p for p, (a, b) in enumerate(zip(old, new, strict=True)) if not same_replicas(a, b)
    )


def touch(changes: tuple[int, ...], partitions: Iterable[int], epoch: int) -> tuple[int, ...]:
    """`changes` with the epoch of these partitions moved to `epoch`."""
    after = list(changes)
    for p in partitions:
        after[p] = epoch
    return tuple(after)
