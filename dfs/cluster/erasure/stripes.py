"""The stripe tables of erasure coding schemes: which servers can carry one, and how it changes.

`servers` are always the chunkservers that store data: those that have a weight and are not out,
and those that are out but `irreplaceable`.

A scheme k+m splits a chunk into k data and m parity fragments. Its table has a row of k+m servers
for each partition, and position i is the *home* of fragment i. An *earmark* records a position that
a server lost when it was marked out, so that the server can get it back.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from functools import lru_cache

from dfs.base.formatting import count
from dfs.base.hashing import PARTITIONS
from dfs.base.ids import Scheme
from dfs.cluster.erasure.stripe_domains import DomainTree
from dfs.cluster.erasure.stripe_placement import StripePlacer
from dfs.cluster.node import ClusterNode, StripeTable, Table
from dfs.cluster.tables import named_in


def refusal(servers: Sequence[ClusterNode], scheme: Scheme) -> str:
    """Why these servers cannot store the scheme so that it survives the loss of a host, or ""."""
    width = scheme.width
    hosts = Counter(node.host for node in servers)
    room = sum(min(scheme.m, disks) for disks in hosts.values())
    if room >= width:
        return ""
    return (
        f"erasure coding {scheme} needs {width} chunkservers on at least {-(-width // scheme.m)}"
        f" hosts, because a host may hold at most {count(scheme.m, 'fragment')} of a chunk, but"
        f" {count(len(servers), 'chunkserver')} on {count(len(hosts), 'host')} can hold only {room}"
    )


def refusal_of_change(
    before: Sequence[ClusterNode], after: Sequence[ClusterNode], scheme: Scheme
) -> str:
    """Why the scheme cannot move from the servers `before` to the servers `after`, or "".

    After a forced recovery or a restore, there may be too few servers. Such a cluster must grow
    step by step, so it accepts every change that does not concentrate the fragments further.
    """
    reason = refusal(after, scheme)
    if reason and after:
        old = DomainTree(before, scheme).spread
        new = DomainTree(after, scheme).spread
        if new.host <= max(scheme.m, old.host) and new.server <= old.server:
            return ""
    return reason


def irreplaceable(
    table: StripeTable, servers: Sequence[ClusterNode], out: Sequence[ClusterNode]
) -> dict[int, str]:
    """The numbers of the servers that keep their positions although they are `out`, and why.

    A server keeps them if the others cannot carry the scheme, if the scheme would stop surviving
    the loss of a zone or rack, or if more than m homes of a row are out.
    """
    if not (down := named_in(table.rows, out) if out else ()):
        return {}
    scheme = table.scheme
    numbers = {x.number for x in down}
    if lost := sum(sum(x in numbers for x in row) > scheme.m for row in table.rows):
        reason = f"the {scheme} fragments of {count(lost, 'partition')} cannot be rebuilt"
        return dict.fromkeys(sorted(numbers), reason)
    found, before = {}, [*servers, *down]
    for node in down:
        after = [x for x in before if x is not node]
        if reason := refusal_of_change(before, after, scheme) or _weakening(before, after, scheme):
            found[node.number] = reason
        else:
            before = after
    return found


def _weakening(before: Sequence[ClusterNode], after: Sequence[ClusterNode], scheme: Scheme) -> str:
    """Say which loss of a zone or rack the scheme would no longer survive, or return ""."""
    old = DomainTree(before, scheme).spread
    new = DomainTree(after, scheme).spread
    # The most fragments of a chunk in one such domain, now and after the change.
    for what, now, then in (("zone", old.zone, new.zone), ("rack", old.rack, new.rack)):
        if now <= scheme.m < then:
            return f"erasure coding {scheme} would not survive the loss of a {what}"
    return ""


@lru_cache(maxsize=8)
def first_table(servers: tuple[ClusterNode, ...], scheme: Scheme) -> StripeTable:
    """The table of a scheme that has no data yet."""
    empty = ((),) * PARTITIONS
    return StripeTable(scheme, _placer(servers, scheme).place(empty, empty, rebalance=False))


def next_table(
    table: StripeTable,
    before: Sequence[ClusterNode],
    after: Sequence[ClusterNode],
    out: Collection[int],
) -> StripeTable:
    """The table with which the move from the servers `before` to the servers `after` begins.

    The servers that are `out` keep an earmark on their positions, because they still have the data.
    """
    serving = {node.number for node in after}
    wanted = [list(row) for row in table.rows]
    for p, position, number in table.earmarks:
        if number in serving:
            wanted[p][position] = number
    rows = table.rows
    if _layout(before) != _layout(after):
        only_marked_out = _layout([x for x in before if x.number not in out]) == _layout(after)
        rows = _placer(after, table.scheme).place(
            rows, tuple(map(tuple, wanted)), rebalance=not only_marked_out
        )
    earmarks = {
        (p, i): x for p, row in enumerate(table.rows) for i, x in enumerate(row) if x in out
    }
    earmarks.update(((p, i), x) for p, i, x in table.earmarks if x in out)  # the first earmark wins
    return StripeTable(
        table.scheme,
        rows,
        _unless_equal(table.rows, rows),
        tuple(sorted((p, i, x) for (p, i), x in earmarks.items())),
    )


def recovered_table(
    table: StripeTable, servers: Sequence[ClusterNode], survivors: Collection[int]
) -> StripeTable:
    """The table after a forced recovery; with too few servers, each takes several positions."""
    rows = _placer(servers, table.scheme).place(table.rows, table.rows, rebalance=False)
    # The source of each fragment is the first survivor among its home before an interrupted move,
    # its present home and its new home.
    old = tuple(
        tuple(next(x for x in homes if x in survivors) for homes in zip(*versions, strict=True))
        for versions in zip(table.old or table.rows, table.rows, rows, strict=True)
    )
    return StripeTable(table.scheme, rows, _unless_equal(old, rows))


def _placer(servers: Sequence[ClusterNode], scheme: Scheme) -> StripePlacer:
    return StripePlacer(DomainTree(servers, scheme), scheme.width)


def _layout(servers: Sequence[ClusterNode]) -> list[tuple[object, ...]]:
    return [(x.number, x.zone, x.rack, x.host, x.chunk_weight) for x in servers]


def _unless_equal(old: Table, new: Table) -> Table | None:
    return None if old == new else old
