"""The choice of voters: up to seven metadata nodes that agree on the next cluster map.

Each epoch adds or removes at most one voter, so that the majorities of consecutive epochs
intersect. A swap would break that ({1, 2} of {1, 2, 3} and {3, 4} of {2, 3, 4}), so a replacement
takes two epochs (Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 4.1).
"""

from collections import Counter
from collections.abc import Container, Sequence

from dfs.cluster.mapformat import MAX_VOTERS
from dfs.cluster.node import METADATA, ClusterNode


def wanted_voters(
    members: Sequence[ClusterNode],
    voters: Sequence[int],
    leaving: Container[int] = (),
    out: Container[int] = (),
) -> tuple[int, ...]:
    """The target set of voters: the remaining voters, filled up to an odd count of at most seven.

    Nodes that are out or have weight 0 vote only if no other node can, and departing nodes never
    do. New voters come last, and are taken from the zone with the fewest voters, then by number.
    """
    able = [x for x in members if x.weight(METADATA) > 0 and x.number not in leaving]
    able = [x for x in able if x.number not in out]
    if not able:
        able = [x for x in members if x.metadata_addr and x.number not in leaving]
    count = min(MAX_VOTERS, len(able) - (len(able) + 1) % 2)
    zones: Counter[str] = Counter()
    chosen: list[int] = []
    rest = able
    while rest and len(chosen) < count:
        best = min(rest, key=lambda x: (x.number not in voters, zones[x.zone], x.number))
        rest = [x for x in rest if x is not best]
        zones[best.zone] += 1
        chosen.append(best.number)
    return tuple(chosen)


def first_voters(members: Sequence[ClusterNode], voters: Sequence[int] | None) -> tuple[int, ...]:
    """`voters` in order; by default all metadata nodes, or seven that are spread over the zones."""
    if voters is not None:
        return tuple(sorted(voters))
    able = tuple(node.number for node in members if node.metadata_addr)
    return able if len(able) <= MAX_VOTERS else tuple(sorted(wanted_voters(members, ())))


def next_voters(
    members: Sequence[ClusterNode],
    voters: Sequence[int],
    leaving: Sequence[int],
    out: Container[int] = (),
) -> tuple[int, ...]:
    """`voters` with at most one added or removed; one is added before another one is removed."""
    wanted = wanted_voters(members, voters, leaving, out)
    going = [v for v in voters if v in leaving]
    # Departing voters are removed first, then those that are out, then other unwanted ones.
    surplus = going or sorted((v for v in voters if v not in wanted), key=lambda v: v not in out)
    missing = [v for v in wanted if v not in voters]
    if missing and len(voters) < MAX_VOTERS:
        return tuple(sorted([*voters, missing[0]]))
    if surplus and len(voters) > 1:
        return tuple(v for v in voters if v != surplus[0])
    return tuple(voters)
