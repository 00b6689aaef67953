"""`dfs hints`, which manages the writes that nodes keep outside the replicas of their keys."""

import json
from collections.abc import Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import count, human_size
from dfs.base.json_bytes import to_json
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
from dfs.errors import DfsError, InvalidArgument, NotFound, Unreachable

if TYPE_CHECKING:
    from dfs.admin.doubtful_values import LocatedDoubtfulValue
    from dfs.admin.node_queries import HintLists

_SHOWN = 40  # characters of a value in a table


@click.group(cls=CommandGroup)
def hints() -> None:
    """Manage hints (hinted handoff) and doubtful values.

    A hint is a write that a metadata node stores for an unreachable replica and delivers when
    that replica returns. A hint may be the only copy of a write, so it stays until its replica, or
    a majority of the key's replicas, has it. A doubtful value is one that a node cannot hand over,
    because its key may have been deleted meanwhile.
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

    Give the name of the node, or its number if it is no longer a member. Each hint goes to the
    other replicas of its key first, and anti-entropy repairs the node later. A hint stays if no
    majority of the replicas takes it, because it may be the only copy of an acknowledged write.

    \b
    Examples:
      dfs hints drop node3
      dfs hints drop 17 --node node1
    """
    from dfs.admin.node_queries import drop_safe_hints

    result = run_async(drop_safe_hints, cluster_file(cluster_path), target, holder or None)
    for line in result.errors:
        click.echo(f"not asked: {line}", err=True)
    if total := sum(result.dropped.values()):
        click.echo(
            f"dropped {count(total, 'hint')} for {target} ({_by_node(result.dropped)});"
            " anti-entropy will bring the node up to date"
        )
    if result.kept:
        click.echo(
            f"kept {count(sum(result.kept.values()), 'hint')} for {target}"
            f" ({_by_node(result.kept)}) that may be the only copies of writes: too few of their"
            " replicas answer; start those, and try again"
        )
    for name in result.unchecked:
        click.echo(
            f"warning: {name} runs an older release, and dropped its hints without a check: a write"
            " with --pw 0 that no replica had is lost",
            err=True,
        )
    return {"target": target, "dropped": result.dropped, "kept": result.kept}


@hints.command()
@cluster_option
@json_option
@click.argument("node", default="", shell_complete=node_names)
def doubtful(cluster_path: str | None, as_json: bool, node: str) -> None:
    """List the doubtful values on NODE, or on all metadata nodes.

    No replica knows such a value. Either it was deleted while the node was away, or it is a write
    that never reached a replica. With --json, each line has one whole value, which makes an export.
    The exit status is 1 if a node does not answer.

    \b
    Examples:
      dfs hints doubtful
      dfs hints doubtful --json > doubtful.jsonl
    """
    from dfs.admin.doubtful_values import list_doubtful

    rows = [["id", "kept at", "written", "type", "key", "value"]]

    def show(found: "LocatedDoubtfulValue") -> None:
        key = to_json(found["key"])
        value = to_json(found["value"])
        name = found["id"].hex()
        written = found["written"] / 1e6
        if as_json:
            fields = {"id": name, "key": key, "value": value, "written": written}
            click.echo(json.dumps(found | fields))
            return
        time = f"{datetime.fromtimestamp(written, UTC):%Y-%m-%d %H:%M:%S} UTC"
        texts = json.dumps(key), json.dumps(value)[:_SHOWN]
        rows.append([name, found["node"], time, found["type"], *texts])

    errors = run_async(list_doubtful, cluster_file(cluster_path), node or None, show)
    if rows[1:]:
        print_table(rows)
    elif not as_json and not errors:
        click.echo("no doubtful values are kept")
    _require_answers(errors)


def _selection(command: Callable[..., JsonObject]) -> Callable[..., JsonObject]:
    """The arguments that select doubtful values."""
    everything = click.option("--all", "everything", is_flag=True, help="Select all values.")
    return everything(click.argument("ids", metavar="[ID]...", nargs=-1)(command))


@hints.command()
@cluster_option
@json_result
@_selection
def restore(cluster_path: str | None, ids: tuple[str, ...], everything: bool) -> JsonObject:
    """Write doubtful values to their keys again.

    Each value is merged like a concurrent write, and replaces nothing. It is readable within
    seconds. `dfs hints doubtful` shows the IDs. The cluster's own records, which have the type
    `system`, are never restored, because that could undo a revocation.
    """
    number = _resolve(cluster_path, ids, everything=everything, restore=True)
    return {"restored": number}


@hints.command()
@cluster_option
@json_result
@_selection
def discard(cluster_path: str | None, ids: tuple[str, ...], everything: bool) -> JsonObject:
    """Remove doubtful values for good.

    `dfs hints doubtful` shows the IDs, and exports the values with --json.
    """
    number = _resolve(cluster_path, ids, everything=everything, restore=False)
    return {"discarded": number}


def _resolve(
    cluster_path: str | None, ids: tuple[str, ...], *, everything: bool, restore: bool
) -> int:
    from dfs.admin.doubtful_values import resolve_doubtful

    if bool(ids) == everything:
        raise click.UsageError("give either IDs from `dfs hints doubtful` or --all")
    try:
        wanted = {bytes.fromhex(text) for text in ids}
    except ValueError:
        raise InvalidArgument("an ID is hexadecimal, as `dfs hints doubtful` shows it") from None
    file = cluster_file(cluster_path)
    done, refused, errors = run_async(resolve_doubtful, file, wanted or None, restore)
    click.echo(f"{'restored' if restore else 'discarded'} {count(len(done), 'value')}")
    _require_answers(errors)
    if refused:
        text = (
            f"did not restore {count(len(refused), 'record')} of the cluster itself, such as"
            f" {min(refused).hex()}, because that could undo a revocation: create again what you"
            " miss, and then run `dfs hints discard`"
        )
        if wanted:
            raise InvalidArgument(text)
        click.echo(f"warning: {text}", err=True)
    if missing := sorted(wanted - done):
        raise NotFound(f"no node keeps the value {missing[0].hex()}: see `dfs hints doubtful`")
    return len(done)


def _require_answers(errors: list[str]) -> None:
    if errors:
        raise Unreachable(f"some nodes were not asked, so try again later: {'; '.join(errors)}")


def _by_node(counts: dict[str, int]) -> str:
    return ", ".join(f"{number} at {name}" for name, number in counts.items())


def _name(names: dict[int, str], number: int) -> str:
    return names.get(number, str(number))


def _print(names: dict[int, str], found: "HintLists") -> None:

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
