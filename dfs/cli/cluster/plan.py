"""`dfs cluster plan` for a new cluster: how the replicas would be spread over the nodes."""

from typing import TypedDict

import click

from dfs.base.formatting import count
from dfs.base.hashing import PARTITIONS
from dfs.cli.common.invocation import echo_json
from dfs.cli.display.tables import print_table
from dfs.cluster.founding import first_map
from dfs.cluster.label_spelling import spelling_warnings
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterNode, ReplicationParams
from dfs.cluster.placement import Balance, balance
from dfs.cluster.tables import candidates as as_candidates

UNEVEN = 0.1  # a share that differs more from its ideal is worth a warning


class PlacedNodeJson(TypedDict):
    """A node's share of the partitions."""

    name: str
    zone: str
    rack: str
    host: str
    weight: float
    partitions: int
    deviation: float


class SharedDomainsJson(TypedDict):
    """The number of partitions that have several replicas in one failure domain."""

    zone: int
    rack: int
    host: int


class PlacementJson(TypedDict):
    """The placement of one role for a node list."""

    copies: int
    nodes: list[PlacedNodeJson]
    partitions_sharing: SharedDomainsJson
    words: list[str]


def show_plan(nodes: list[ClusterNode], params: ReplicationParams | None, *, as_json: bool) -> None:
    """Print the plan of both roles: what `dfs cluster init` would make of these nodes.

    Raises `ConfigError` if it could make no map.
    """
    nodes = sorted(nodes, key=lambda node: node.number)
    first = first_map(bytes(16), nodes, params)
    # A role with too few nodes has one replica on each.
    of_role = {role: params or ReplicationParams.for_nodes(first.copies(role)) for role in ROLES}
    plans = {}
    for role, rows in zip(ROLES, first.tables, strict=True):
        members = [node for node in nodes if node.weight(role) > 0]
        index = {node.number: i for i, node in enumerate(members)}
        found = balance(as_candidates(members, role), [[index[x] for x in row] for row in rows])
        plans[role] = (members, found)
    for warning in spelling_warnings(nodes):
        click.echo(f"WARNING: {warning}", err=True)
    if as_json:
        echo_json({role: _as_json(plan, role, of_role[role]) for role, plan in plans.items()})
        return
    params = min(of_role.values(), key=lambda each: each.n)
    click.echo(
        f"{count(params.n, 'copy')} of each of {PARTITIONS} partitions; "
        f"write quorum {params.w}, read "
        f"quorum {params.r}"
    )
    for role in (METADATA, CHUNK):
        members, found_balance = plans[role]
        _table(role, members, found_balance)
        for line in words(members, found_balance, of_role[role]):
            click.echo(f"  {line}")


def words(members: list[ClusterNode], found: Balance, params: ReplicationParams) -> list[str]:
    """The spread of copies over failure domains, and what is wrong with it, in sentences."""
    lines = []
    for one, many, shared, domains in (
        ("zone", "zones", found.shared_zone, len({n.zone for n in members})),
        ("rack", "racks", found.shared_rack, len({(n.zone, n.rack) for n in members})),
        ("host", "hosts", found.shared_host, len({n.host for n in members})),
    ):
        if params.n == 1:
            lines.append("WARNING: one copy only: any lost disk loses data")
            break
        if one == "rack" and not any(n.rack for n in members):
            continue
        if not shared:
            lines.append(f"the copies of every partition are in {params.n} different {many}")
        else:
            share = f"{shared} of {PARTITIONS} partitions have"
            lines.append(
                f"WARNING: {share} two copies in one {one} ({count(domains, one)}): "
                f"losing that {one} "
                f"loses two of {params.n} copies"
            )
    uneven = {i: d for i, d in found.deviation.items() if abs(d) > UNEVEN}
    if uneven:
        worst = max(uneven, key=lambda i: abs(uneven[i]))
        lines.append(
            f"WARNING: the share of {members[worst].name} differs by {uneven[worst]:+.0%} from "
            "its weight: zones of unequal size cannot be filled evenly while copies are kept in "
            "different zones"
        )
    return lines


def _table(role: str, members: list[ClusterNode], found: Balance) -> None:
    rows = [["node", "zone", "rack", "host", "weight", "partitions", "against ideal"]]
    for i, node in enumerate(members):
        row = [
            node.name,
            node.zone,
            node.rack or "-",
            node.host,
            f"{node.weight(role):g}",
            str(found.partitions[i]),
            f"{found.deviation[i]:+.1%}",
        ]
        rows.append(row)
    click.echo(f"\n{role} role")
    print_table(rows, right=range(4, 7))


def _as_json(
    plan: tuple[list[ClusterNode], Balance], role: str, params: ReplicationParams
) -> PlacementJson:
    members, found = plan
    return {
        "copies": params.n,
        "nodes": [
            {
                "name": node.name,
                "zone": node.zone,
                "rack": node.rack,
                "host": node.host,
                "weight": node.weight(role),
                "partitions": found.partitions[i],
                "deviation": round(found.deviation[i], 4),
            }
            for i, node in enumerate(members)
        ],
        "partitions_sharing": {
            "zone": found.shared_zone,
            "rack": found.shared_rack,
            "host": found.shared_host,
        },
        "words": words(members, found, params),
    }
