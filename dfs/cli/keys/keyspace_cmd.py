"""The `dfs kv` commands that create, list, change and drop keyspaces."""

import os
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import click

from dfs.base.durations import format_duration
from dfs.base.formatting import human_size
from dfs.base.json_bytes import to_json
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_option,
    confirm,
    echo_json,
    json_option,
    json_result,
)
from dfs.cli.common.units import duration, limit_of_bytes
from dfs.cli.display.tables import print_table
from dfs.cli.keys.arguments import with_store
from dfs.cli.keys.entries import key_text
from dfs.cli.keys.zone_output import warn_of_single_replicas
from dfs.cluster.keyspaces import ACTIVE, LEVELS, SIBLINGS, STATE_NAMES, STRICT, TYPES, Keyspace
from dfs.errors import NotFound

if TYPE_CHECKING:
    from dfs.client.keys.keyspace_client import KeyspaceStatus
    from dfs.client.keys.store import KeyStore

_level_option = click.option(
    "--level",
    type=click.Choice(LEVELS),
    help="The consistency level of calls that name none. With `one`, both sides of a network "
    "partition can write.",
)
_ttl_option = click.option(
    "--ttl",
    type=duration,
    metavar="TIME|never",
    help="Let new values expire after this time, such as 90s or 7d, unless a write names another.",
)
_quota_option = click.option(
    "--quota",
    type=limit_of_bytes,
    metavar="SIZE|none",
    help="Refuse writes that would take the keyspace beyond this size, such as 500M.",
)
_prefix_argument = click.argument("prefix", callback=lambda _c, _p, text: os.fsencode(text))


@click.command()
@cluster_option
@json_result
@click.option(
    "--type",
    "kind",
    type=click.Choice(TYPES),
    default=SIBLINGS,
    show_default=True,
    help="What happens to concurrent writes. It cannot be changed later.",
)
@_level_option
@_ttl_option
@_quota_option
@click.option(
    "--volume",
    default="",
    metavar="NAME",
    help="For a strict keyspace, take over this restored, cloned or promoted volume with its keys. "
    "From then on, `dfs kv drop` deletes it.",
)
@click.option(
    "--separator",
    metavar="TEXT",
    help="Order the keyspace. Keys that are equal up to the first TEXT after PREFIX form a group, "
    "which is stored in one partition, in key order. It cannot be changed later.",
)
@_prefix_argument
def create(
    cluster_path: str | None,
    kind: str,
    level: str | None,
    ttl: float | None,
    quota: int | None,
    volume: str,
    separator: str | None,
    prefix: bytes,
) -> JsonObject:
    """Create a keyspace for the keys that begin with PREFIX.

    No such key may exist yet, prefixes cannot overlap, and all metadata nodes must be running.

    \b
    Types:
      siblings  keeps all concurrent values, for the application to merge
      lww       keeps the value of the last writer
      counter   adds all increments (`dfs kv increment`)
      set       merges members, and an addition wins (`dfs kv add`, `dfs kv discard`)
      strict    orders all writes and offers conditions, but needs a majority

    \b
    Examples:
      dfs kv create carts/ --type set --level one --ttl 30d --quota 1G
      dfs kv create locks/ --type strict
      dfs kv create chats/ --type lww --separator /
    """
    if separator == "":
        raise click.UsageError("--separator needs at least one character")
    new = _define(
        cluster_path,
        lambda store: store.create_keyspace(
            prefix,
            kind,
            level=level or "",
            ttl=ttl or 0,
            quota=quota or 0,
            volume=volume,
            separator=os.fsencode(separator or ""),
        ),
    )
    click.echo(f"created keyspace {new.name}" + (new.volume and f" in volume {new.volume}"))
    return _as_json(new)


@click.command("set")
@cluster_option
@json_result
@_level_option
@_ttl_option
@_quota_option
@_prefix_argument
def set_(
    cluster_path: str | None,
    prefix: bytes,
    level: str | None = None,
    ttl: float | None = None,
    quota: int | None = None,
) -> JsonObject:
    """Change the settings of the keyspace PREFIX.

    Existing values keep their expiry. To write a value, use `dfs kv put`.
    """
    if level is None and ttl is None and quota is None:
        raise click.UsageError("nothing to change: give --level, --ttl or --quota")
    new = _define(
        cluster_path, lambda store: store.change_keyspace(prefix, level=level, ttl=ttl, quota=quota)
    )
    click.echo(f"changed keyspace {new.name}")
    return _as_json(new)


@click.command()
@cluster_option
@json_result
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@_prefix_argument
def drop(cluster_path: str | None, yes: bool, prefix: bytes) -> JsonObject:
    """Delete the keyspace PREFIX with all its keys.

    The space comes back within seconds. The prefix can be used again once every metadata node has
    confirmed the command. To delete one key, use `dfs kv delete`.
    """
    if not yes:
        found = with_store(cluster_path, lambda store: store.keyspace_of(prefix))
        if found is None or found.prefix != prefix:
            raise NotFound(f"no keyspace has the prefix {prefix!r:.140}: `dfs kv list` shows them")
        if not confirm(f"Delete keyspace {found.name} and all its keys?"):
            raise click.ClickException(
                f"keyspace {found.name} was not dropped: pass --yes to drop it without confirmation"
            )
    dropped = with_store(cluster_path, lambda store: store.drop_keyspace(prefix))
    click.echo(f"dropped keyspace {dropped.name}")
    return _as_json(dropped)


@click.command("list")
@cluster_option
@json_option
def list_(cluster_path: str | None, as_json: bool) -> None:
    """List the keyspaces with their settings and usage.

    Outside strict keyspaces, the usage is an estimate. Deleted and expired keys do not count. To
    list keys, use `dfs kv scan`.
    """
    found = with_store(cluster_path, lambda store: store.keyspaces())
    if as_json:
        echo_json([{**_as_json(k), "used": used, "entries": entries} for k, used, entries in found])
    elif found:
        head = ("PREFIX", "TYPE", "LEVEL", "TTL", "ENTRIES", "USED", "QUOTA")
        print_table([head, *map(_row, found)], right=(4, 5, 6))
    else:
        click.echo("no keyspaces: `dfs kv create` adds one, and `dfs kv scan` lists keys", err=True)


def _row(status: "KeyspaceStatus") -> tuple[str, ...]:
    keyspace, used, entries = status
    state = "" if keyspace.state == ACTIVE else f" ({STATE_NAMES[keyspace.state]})"
    order = f", separator {key_text(keyspace.separator)}" if keyspace.separator else ""
    return (
        keyspace.name,
        keyspace.type + order + state,
        "-" if keyspace.type == STRICT else keyspace.level or "quorum",
        format_duration(keyspace.ttl) if keyspace.ttl else "never",
        "?" if entries is None else str(entries),
        "?" if used is None else human_size(used),
        human_size(keyspace.quota) if keyspace.quota else "none",
    )


def _define(
    cluster_path: str | None, change: "Callable[[KeyStore], Awaitable[Keyspace]]"
) -> Keyspace:
    async def work(store: "KeyStore") -> Keyspace:
        keyspace = await change(store)
        warn_of_single_replicas(store.cluster, keyspace)
        return keyspace

    return with_store(cluster_path, work)


def _as_json(keyspace: Keyspace) -> JsonObject:
    return {
        "prefix": to_json(keyspace.prefix),
        "type": keyspace.type,
        "state": STATE_NAMES[keyspace.state],
        "level": keyspace.level or None,
        "ttl": keyspace.ttl or None,
        "quota": keyspace.quota or None,
        "volume": keyspace.volume or None,
        "separator": to_json(keyspace.separator) or None,
    }


COMMANDS = (create, list_, set_, drop)
