"""The `dfs kv` commands that change counters and sets."""

from typing import Unpack

import click

from dfs.cli.common.invocation import cluster_option, echo_json, json_option
from dfs.cli.keys.arguments import (
    QuorumFlags,
    argument_bytes,
    chosen,
    hex_option,
    parse_context,
    quorum_options,
    ttl_option,
    with_store,
)

_members_argument = click.argument("members", nargs=-1, required=True, metavar="MEMBER...")


@click.command()
@cluster_option
@json_option
@quorum_options("n", "w", "pw", "r")
@click.option("--by", type=int, default=1, show_default=True, help="The amount; may be negative.")
@ttl_option(
    "the counter", "as before, and for a new counter as the keyspace", "at the latest after"
)
@click.option(
    "--request-id",
    metavar="ID",
    help="A unique text, such as a UUID. All commands with this ID and KEY count once.",
)
@hex_option
@click.argument("key")
def increment(
    cluster_path: str | None,
    as_json: bool,
    by: int,
    ttl: float | None,
    request_id: str | None,
    as_hex: bool,
    key: str,
    **options: Unpack[QuorumFlags],
) -> None:
    """Add to the counter KEY, and print its sum.

    Concurrent commands can print the same sum, so it is no unique number. If an error says that
    the write may still take effect, repeating the command is safe only with --request-id.

    \b
    Examples:
      dfs kv increment stock/apples --by -3
      dfs kv increment stock/apples --by -3 --request-id order-1234
    """
    name = argument_bytes(key, "the key", as_hex=as_hex)
    total = with_store(
        cluster_path,
        lambda store: store.increment(name, by, ttl=ttl, request_id=request_id, **chosen(options)),
    )
    if as_json:
        echo_json({"value": total})
    else:
        click.echo(total)


@click.command()
@cluster_option
@json_option
@quorum_options("n", "w", "pw", "r")
@ttl_option("these members")
@hex_option
@click.argument("key")
@_members_argument
def add(
    cluster_path: str | None,
    as_json: bool,
    ttl: float | None,
    as_hex: bool,
    key: str,
    members: tuple[str, ...],
    **options: Unpack[QuorumFlags],
) -> None:
    """Add members to the set KEY.

    \b
    Example:
      dfs kv add carts/alice milk bread
    """
    name, *listed = (argument_bytes(text, "the text", as_hex=as_hex) for text in (key, *members))
    with_store(cluster_path, lambda store: store.add(name, *listed, ttl=ttl, **chosen(options)))
    _print_done(len(listed), as_json=as_json)


@click.command()
@cluster_option
@json_option
@quorum_options("n", "w", "pw", "r")
@click.option(
    "--context",
    metavar="CONTEXT",
    help="Keep a member that was added again after `dfs kv get --json` returned this context.",
)
@hex_option
@click.argument("key")
@_members_argument
def discard(
    cluster_path: str | None,
    as_json: bool,
    context: str | None,
    as_hex: bool,
    key: str,
    members: tuple[str, ...],
    **options: Unpack[QuorumFlags],
) -> None:
    """Remove members from the set KEY.

    Removing an absent member is not an error. To delete a whole key, use `dfs kv delete`.
    """
    name, *listed = (argument_bytes(text, "the text", as_hex=as_hex) for text in (key, *members))
    seen = parse_context(context, name, blind=False)
    with_store(cluster_path, lambda s: s.remove(name, *listed, context=seen, **chosen(options)))
    _print_done(len(listed), as_json=as_json)


def _print_done(members: int, *, as_json: bool) -> None:
    if as_json:
        echo_json({"members": members})
    else:
        click.echo("ok")


COMMANDS = (increment, add, discard)
