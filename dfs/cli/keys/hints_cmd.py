"""`dfs hints`, which lists and drops the writes that nodes store for unreachable replicas."""

from typing import Any

import click

from dfs.base.formatting import count, human_size
from dfs.cli.common.completion import node_names
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    json_result,
    run_async,
)
from dfs.cli.common.spellings import AliasedOption, CommandGroup
from dfs.cli.display.tables import print_table
from dfs.errors import DfsError


@click.group(cls=CommandGroup)
def hints() -> None:
    """List or drop hints (hinted handoff).

    A hint is a write that a metadata node stores for an unreachable replica and delivers when
    that replica returns. Hints are kept for up to three hours and 1 GiB. Anti-entropy brings
    the replica up to date in any case, with or without hints.
    """


@hints.command("list")
@cluster_option
@json_option
@click.argument("node", default="", shell_complete=node_names)
@click.pass_context
def list_(ctx: click.Context, cluster_path: str | None, as_json: bool, node: str) -> None:
    """List the hints stored on NODE, or on all metadata nodes.

    The exit status is 1 if a node does not answer.
    """
    from dfs.admin.node_queries import list_hints

    names, found = run_async(list_hints, cluster_file(cluster_path), node or None)
    if as_json:
        echo_json(
            [
                {"node": holder, "error": str(kept)}
                if isinstance(kept, DfsError)
                else {
                    "node": holder,
                    "targets": [{**t, "target": _name(names, t["node"])} for t in kept],
                }
                for holder, kept in found.items()
            ]
        )
    else:
        _print(names, found)
    ctx.exit(1 if any(isinstance(kept, DfsError) for kept in found.values()) else 0)


@hints.command()
@cluster_option
@json_result
@click.argument("target", metavar="NODE-OR-TARGET", shell_complete=node_names)
@click.option(
    "--node",
    "--at",
    "holder",
    cls=AliasedOption,
    shell_complete=node_names,
    metavar="NODE",
    help="Drop only the hints that are stored on this node.",
)
def drop(cluster_path: str | None, target: str, holder: str | None) -> JsonObject:
    """Drop the hints that are addressed to a node.

    Give the name of the node, or its number if it is no longer a member. No data is lost,
    because anti-entropy repairs that node first.

    \b
    Examples:
      dfs hints drop node3
      dfs hints drop 17 --node node1
    """
    from dfs.admin.node_queries import drop_hints

    dropped, errors = run_async(drop_hints, cluster_file(cluster_path), target, holder or None)
    for line in errors:
        click.echo(f"not asked: {line}", err=True)
    total = sum(dropped.values())
    where = ", ".join(f"{n} at {name}" for name, n in dropped.items())
    click.echo(
        f"dropped {count(total, 'hint')} for {target} ({where}); anti-entropy will bring the node "
        "up to date"
    )
    return {"target": target, "dropped": dropped}


def _name(names: dict[int, str], number: int) -> str:
    return names.get(number, str(number))


def _print(names: dict[int, str], found: dict[str, Any]) -> None:

    rows = [["kept at", "for", "hints", "size", "oldest", "stored", "delivered", "dropped", ""]]
    errors = []
    for holder, kept in found.items():
        if isinstance(kept, DfsError):
            errors.append(f"{holder}: {kept}")
            continue
        rows += [
            [
                holder,
                _name(names, t["node"]),
                str(t["count"]),
                human_size(t["bytes"]),
                f"{t['age']:.0f} s" if t["count"] else "-",
                str(t["stored"]),
                str(t["delivered"]),
                str(t["dropped"]),
                "left to anti-entropy" if t["dirty"] else "",
            ]
            for t in kept
        ]
    if len(rows) > 1:
        print_table(rows)
    elif len(errors) < len(found):
        click.echo("no hints are kept")
    for line in errors:
        click.echo(line)
