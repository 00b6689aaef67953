"""`dfs node members`, which shows one node's gossip view of the cluster."""

from pathlib import Path

import click

from dfs.admin.node_queries import gossip_view
from dfs.base.formatting import human_size
from dfs.cli.common.invocation import echo_json, run_async
from dfs.cli.display.tables import print_table
from dfs.daemon.datadir import PROGRAMS


def show_members(file: Path, name: str | None, *, as_json: bool) -> None:
    """Print the view of the named node, or of the first node that responds."""
    cluster, witness, rows = run_async(gossip_view, file, name)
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
                str(row["boot"]),
                str(row["incarnation"]),
                str(row.get("heartbeat", "-")),
                str(row.get("map_epoch", "-")),
                f"{row['load']:g}" if "load" in row else "-",
                free,
            ]
        )
    print_table(table)
