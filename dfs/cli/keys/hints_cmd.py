"""`dfs hints`, which lists and drops the writes that nodes store for unreachable replicas."""

from pathlib import Path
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
    metadata_addresses,
    run_async,
)
from dfs.cli.common.spellings import AliasedOption, CommandGroup
from dfs.cli.display.tables import print_table
from dfs.errors import DfsError, InvalidArgument, NotFound

TIMEOUT = 5.0  # seconds for a node to respond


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
    names, found = run_async(_collect, cluster_file(cluster_path), node)
    if as_json:
        echo_json(
            [
                {"node": holder, "error": str(kept)}
                if isinstance(kept, DfsError)
                else {
                    "node": holder,
                    "targets": [{**t, "target": _name(names, t["node"])} for t in kept],
                }
                for holder, kept in found
            ]
        )
    else:
        _print(names, found)
    ctx.exit(1 if any(isinstance(kept, DfsError) for _, kept in found) else 0)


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
    dropped = run_async(_drop, cluster_file(cluster_path), target, holder or "")
    total = sum(dropped.values())
    where = ", ".join(f"{n} at {name}" for name, n in dropped.items())
    click.echo(
        f"dropped {count(total, 'hint')} for {target} ({where}); anti-entropy will bring the node "
        "up to date"
    )
    return {"target": target, "dropped": dropped}


async def _collect(file: Path, name: str) -> tuple[dict[int, str], list[tuple[str, Any]]]:
    """Return the node names by number, and each node with its hints or its error."""
    from dfs.client.diagnosis import reached
    from dfs.rpc.hedging import all_answers

    async with reached(file) as cluster:
        members = cluster.get_map().nodes
        addresses = metadata_addresses(cluster.get_map(), name or None)

        async def ask(holder: str) -> Any:
            (kept,), _ = await cluster.rpc.call(addresses[holder], "hints.list", timeout=TIMEOUT)
            return kept

        found = await all_answers(addresses, ask)
        return {n.number: n.name for n in members}, [*found.items()]


async def _drop(file: Path, target: str, holder: str) -> dict[str, int]:
    """Drop hints for a target; how many each holder dropped.  Raises `NotFound` for none."""
    from dfs.client.diagnosis import reached
    from dfs.cluster.map import METADATA

    names, found = await _collect(file, holder)
    numbers = {name: number for number, name in names.items()}
    number = numbers.get(target, int(target) if target.isdecimal() else -1)
    if number < 0:
        raise InvalidArgument(
            f"there is no node {target}; the nodes are {', '.join(numbers)}. For a removed node, "
            "give the number that `dfs hints list` shows"
        )
    unresponsive = [f"{name}: {kept}" for name, kept in found if isinstance(kept, DfsError)]
    holding = [
        name
        for name, kept in found
        if not isinstance(kept, DfsError) and any(t["node"] == number and t["count"] for t in kept)
    ]
    if not holding:
        suffix = f" ({'; '.join(unresponsive)})" if unresponsive else ""
        raise NotFound(f"no node that answers keeps hints for {target}{suffix}")
    dropped: dict[str, int] = {}
    async with reached(file) as cluster:
        for node in cluster.get_map().nodes:
            if node.name in holding:
                (dropped[node.name],), _ = await cluster.rpc.call(
                    node.address(METADATA), "hints.drop", (number,), timeout=TIMEOUT
                )
    for line in unresponsive:
        click.echo(f"not asked: {line}", err=True)
    return dropped


def _name(names: dict[int, str], number: int) -> str:
    return names.get(number, str(number))


def _print(names: dict[int, str], found: list[tuple[str, Any]]) -> None:

    rows = [["kept at", "for", "hints", "size", "oldest", "stored", "delivered", "dropped", ""]]
    errors = []
    for holder, kept in found:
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
