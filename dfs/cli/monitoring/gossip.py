"""`dfs node members`, which shows one node's gossip view of the cluster."""

from pathlib import Path
from typing import Any

import click

from dfs.admin.nodes import PING_TIMEOUT, reach
from dfs.base.formatting import human_size
from dfs.cli.common.invocation import echo_json, metadata_addresses, run_async
from dfs.cli.display.tables import print_table
from dfs.client.diagnosis import grouped, reason
from dfs.cluster.map import ClusterMap
from dfs.daemon.datadir import PROGRAMS
from dfs.errors import DfsError, Forbidden, Unreachable
from dfs.rpc.hedging import first_answer


def show_members(file: Path, name: str | None, *, as_json: bool) -> None:
    """Print the view of the named node, or of the first node that responds."""
    cluster, witness, rows = run_async(_ask, file, name)
    names = {node.number: node.name for node in cluster.nodes}
    if as_json:
        echo_json(
            {
                "witness": witness,
                "members": [{**row, "node": names.get(row["number"], "?")} for row in rows],
            }
        )
        return
    click.echo(f"as {witness} sees it:")
    counters = ["boot", "incarnation", "heartbeat", "epoch"]
    table = [["node", "role", "status", "for", *counters, "load", "disk free"]]
    for row in rows:
        free = human_size(row["disk_free"]) if "disk_free" in row else "-"
        table.append(
            [
                names.get(row["number"], f"({row['number']})"),
                PROGRAMS[row["role"]],
                row["status"],
                f"{row['since']:.0f} s",
                *(str(row[key]) for key in ("boot", "incarnation")),
                *(str(row.get(key, "-")) for key in ("heartbeat", "map_epoch")),
                f"{row['load']:g}" if "load" in row else "-",
                free,
            ]
        )
    print_table(table)


async def _ask(file: Path, name: str | None) -> tuple[ClusterMap, str, tuple[dict[str, Any], ...]]:
    failures: dict[str, DfsError] = {}
    async with reach(file) as cluster:
        known = cluster.get_map()
        addresses = metadata_addresses(known, name)

        async def ask(node: str) -> Any:
            (rows,), _ = await cluster.rpc.call(
                addresses[node], "node.members", timeout=PING_TIMEOUT
            )
            return rows

        found = await first_answer(addresses, ask, failures)
    if found is not None:
        return known, *found
    if refused := next((e for e in failures.values() if isinstance(e, Forbidden)), None):
        raise refused
    reasons = grouped((node, reason(e, addresses[node])) for node, e in failures.items())
    raise Unreachable(f"no node returned its list of live members: {reasons}")
