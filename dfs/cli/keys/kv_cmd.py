"""`dfs kv`, which reads and writes the cluster's key-value store."""

import shlex
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Unpack

import click

from dfs.base.formatting import count
from dfs.base.json_bytes import to_json
from dfs.cli.cluster.upgrade_cmd import force_option
from dfs.cli.common.completion import node_names
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    run_async,
    standard_stream,
    warn,
    writing_stdout,
)
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.keys import bulk_cmd, keyspace_cmd, serve_cmd, typed_cmd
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
from dfs.cli.keys.entries import context_text, entry_json, key_text, print_write, value_text
from dfs.cli.keys.zone_output import KeyPlacement
from dfs.cluster.keyspaces import COUNTER, SET
from dfs.errors import ConditionFailed, InvalidArgument, NotFound
from dfs.system import inputs

if TYPE_CHECKING:
    from dfs.client.keys.store import KeyStore
    from dfs.client.kv import Entry

CONDITION_FAILED = 3  # the exit status
SCAN_LIMIT = 1000  # keys, unless --limit is given
_if_version_option = click.option(
    "--if-version",
    metavar="VERSION",
    help="In a strict keyspace, require this version, which `dfs kv get --json` shows. `*` "
    f"requires any value. Otherwise, the exit status is {CONDITION_FAILED}.",
)


@click.group(cls=CommandGroup)
def kv() -> None:
    """Read and write the cluster's key-value store.

    Concurrent writes to a key are all kept, as siblings. `dfs kv get` prints the siblings and a
    context. A `dfs kv put` with that context replaces them with one value. A keyspace (`dfs kv
    create`) gives the keys with a prefix another rule, an expiry or a quota.
    """


for _command in (*keyspace_cmd.COMMANDS, *typed_cmd.COMMANDS, *bulk_cmd.COMMANDS, serve_cmd.serve):
    kv.add_command(_command)


@kv.command()
@cluster_option
@json_option
@quorum_options("n", "r", "pr")
@hex_option
@click.argument("key")
def get(
    cluster_path: str | None, as_json: bool, as_hex: bool, key: str, **options: Unpack[QuorumFlags]
) -> None:
    """Print the value of KEY.

    If the key has siblings, the command prints them one per line, newest first, and prints
    their context on standard error. It also prints the members of a set one per line. If the key
    has no value, the exit status is 1; with --json, the list of values is empty instead.

    \b
    Examples:
      dfs kv get colour
      dfs kv get --hex 00ff
      dfs kv get colour --level all --json
    """

    name = argument_bytes(key, "the key", as_hex=as_hex)

    async def work(store: "KeyStore") -> "Entry":
        return await store.get(name, **chosen(options))

    entry = with_store(cluster_path, work)
    if as_json:
        echo_json(entry_json(entry))
        return
    if not entry.values:
        raise NotFound(f"the key {key_text(name)} has no value")
    with writing_stdout():
        out = standard_stream("stdout")
        for value in entry.values:
            out.write(value.hex().encode() if as_hex else value)
            if (
                as_hex
                or len(entry.values) > 1
                or entry.type in (SET, COUNTER)
                or sys.stdout.isatty()
            ):
                out.write(b"\n")
        out.flush()
    if len(entry.values) > 1 and entry.type != SET:
        click.echo(
            f"{count(len(entry.values), 'sibling')}; resolve: "
            f"dfs kv put {'--hex ' if as_hex else ''}{shlex.quote(key)} VALUE --context "
            f"{context_text(entry.key, entry.context)}",
            err=True,
        )


@kv.command()
@cluster_option
@json_option
@quorum_options("n", "w", "pw", "r")
@click.option(
    "--context",
    metavar="CONTEXT",
    help="Replace only the values that `dfs kv get` returned with this context.",
)
@click.option(
    "--blind", is_flag=True, help="Replace nothing. An existing value stays as a sibling."
)
@ttl_option("the value")
@_if_version_option
@click.option(
    "--if-absent",
    is_flag=True,
    help="In a strict keyspace, require that the key has no value. Otherwise, the exit status is "
    f"{CONDITION_FAILED}.",
)
@hex_option
@click.argument("key")
@click.argument("value")
def put(
    cluster_path: str | None,
    as_json: bool,
    context: str | None,
    blind: bool,
    ttl: float | None,
    if_version: str | None,
    if_absent: bool,
    as_hex: bool,
    key: str,
    value: str,
    **options: Unpack[QuorumFlags],
) -> None:
    """Set KEY to VALUE.

    If VALUE is `-`, it is read from standard input. Without --context or --blind, the write
    replaces the values that the key has at that moment.

    \b
    Examples:
      dfs kv put colour blue
      dfs kv put colour green --level all
      dfs kv put photo - < photo.jpg
      dfs kv put --hex 00ff cafe
      dfs kv put locks/nightly worker-7 --if-absent --ttl 5m
    """
    name = argument_bytes(key, "the key", as_hex=as_hex)
    content = _read_value() if value == "-" else argument_bytes(value, "the value", as_hex=as_hex)
    seen = parse_context(context, name, blind=blind)

    async def work(store: "KeyStore") -> "Entry":
        return await store.put(
            name,
            content,
            context=seen,
            ttl=ttl,
            if_version=if_version,
            if_absent=if_absent,
            **chosen(options),
        )

    _write(cluster_path, work, as_json=as_json)


def _read_value() -> bytes:
    from dfs.client.kv import MAX_VALUE

    limit = inputs.InputLimit("a value", MAX_VALUE, "store large data in a volume", InvalidArgument)
    return inputs.read_open(standard_stream("stdin"), "standard input", limit)


def _write(
    cluster_path: str | None, work: "Callable[[KeyStore], Awaitable[Entry]]", *, as_json: bool
) -> None:
    try:
        print_write(with_store(cluster_path, work), as_json=as_json)
    except ConditionFailed as e:
        warn(str(e))
        click.get_current_context().exit(CONDITION_FAILED)


@kv.command()
@cluster_option
@json_option
@quorum_options("n", "w", "pw", "r")
@click.option(
    "--context",
    metavar="CONTEXT",
    help="Delete only the values that `dfs kv get` returned with this context.",
)
@_if_version_option
@click.option("--prefix", "is_prefix", is_flag=True, help="Delete all keys that begin with KEY.")
@hex_option
@click.argument("key")
def delete(
    cluster_path: str | None,
    as_json: bool,
    context: str | None,
    if_version: str | None,
    is_prefix: bool,
    as_hex: bool,
    key: str,
    **options: Unpack[QuorumFlags],
) -> None:
    """Delete the values of KEY.

    Deleting a key that has no value is not an error.
    """
    name = argument_bytes(key, "the key", as_hex=as_hex)
    if is_prefix:
        if context is not None or if_version is not None or not name:
            raise click.UsageError(
                "--prefix needs a prefix that is not empty, and takes no --context or --if-version"
            )
        deleted = with_store(cluster_path, lambda s: s.delete_prefix(name, **chosen(options)))
        if as_json:
            echo_json({"deleted": deleted})
        else:
            click.echo(f"deleted {count(deleted, 'key')}")
        return
    seen = parse_context(context, name, blind=False)

    async def work(store: "KeyStore") -> "Entry":
        return await store.delete(name, context=seen, if_version=if_version, **chosen(options))

    _write(cluster_path, work, as_json=as_json)


@kv.command()
@cluster_option
@json_option
@quorum_options("n", "r", "pr")
@click.option(
    "--limit",
    type=click.IntRange(1),
    help=f"Maximum number of keys to print. [default: {SCAN_LIMIT}]",
)
@click.option("--start", metavar="KEY", help="Omit the keys below this one.")
@click.option("--end", metavar="KEY", help="Omit this key and those above it.")
@click.option("--reverse", is_flag=True, help="Begin with the greatest key.")
@click.option("--keys", "only_keys", is_flag=True, help="Print only the keys.")
@hex_option
@click.argument("prefix", default="")
def scan(
    cluster_path: str | None,
    as_json: bool,
    limit: int | None,
    start: str | None,
    end: str | None,
    reverse: bool,
    only_keys: bool,
    as_hex: bool,
    prefix: str,
    **options: Unpack[QuorumFlags],
) -> None:
    """List the keys that start with PREFIX, with their values.

    The output is sorted by key. If more than --limit keys match, the command prints a subset,
    which is not necessarily the first keys in that order, and exits with status 1.

    Within one group of an ordered keyspace (`dfs kv create --separator`), it prints the first keys,
    and reads one partition. Only such a scan takes --start, --end and --reverse. A bound is a
    whole key that begins with PREFIX. PREFIX can be omitted if both bounds begin with the group.
    If you pass --limit to such a scan, it exits with status 0 although more keys follow.

    \b
    Examples:
      dfs kv scan --keys config/
      dfs kv scan chats/alice/ --reverse --limit 10
      dfs kv scan --start chats/alice/2025-01 --end chats/alice/2025-04
    """

    name = argument_bytes(prefix, "the prefix", as_hex=as_hex)
    low = None if start is None else argument_bytes(start, "the start", as_hex=as_hex)
    high = None if end is None else argument_bytes(end, "the end", as_hex=as_hex)
    shown_as: Callable[[bytes], str] = bytes.hex if as_hex else value_text

    wants_first_keys = limit is not None
    most = limit or SCAN_LIMIT

    async def work(store: "KeyStore") -> "tuple[list[Entry], bool]":
        scanned = store.scan(
            name, start=low, end=high, reverse=reverse, limit=most + 1, **chosen(options)
        )
        entries = [entry async for entry in scanned]
        if len(entries) <= most or not wants_first_keys:
            return entries, len(entries) <= most
        if reverse or low is not None or high is not None:  # Only an ordered scan takes them.
            return entries, True
        keyspace = await store.keyspace_of(name)
        return entries, bool(keyspace and keyspace.group_of(name))

    found, is_as_asked = with_store(cluster_path, work)
    more = len(found) > most
    found = sorted(found[:most], key=lambda entry: entry.key, reverse=reverse)
    if as_json:
        echo_json([{"key": to_json(e.key)} if only_keys else entry_json(e) for e in found])
    else:
        for entry in found:
            values = "" if only_keys else "\t" + " | ".join(map(shown_as, entry.values))
            click.echo((entry.key.hex() if as_hex else key_text(entry.key)) + values)
    if more:
        verb = "is" if most == 1 else "are"
        click.echo(
            f"there {verb} more than {count(most, 'key')}: raise --limit to see more", err=True
        )
    if not is_as_asked:
        click.get_current_context().exit(1)


@kv.command()
@cluster_option
@json_option
@hex_option
@click.argument("key")
def where(cluster_path: str | None, as_json: bool, as_hex: bool, key: str) -> None:
    """Show the partition, replicas and fallback nodes of KEY."""
    from dfs.cli.keys.zone_output import describe_local_quorum, local_quorum_fields
    from dfs.client.kv import partition_of_key
    from dfs.cluster.map import METADATA

    name = argument_bytes(key, "the key", as_hex=as_hex)

    async def work(store: "KeyStore") -> KeyPlacement:
        keyspace = await store.keyspace_of(name)
        newest = store.cluster.get_map()
        partition = partition_of_key(name if keyspace is None else keyspace.placed_by(name))
        replicas = newest.replicas(METADATA, partition)
        rest = [n for n in newest.preference(METADATA, partition) if n not in replicas]
        return {
            "partition": partition,
            "homes": [newest.node(n).name for n in replicas],
            "fallbacks": [newest.node(n).name for n in rest],
            **local_quorum_fields(store.cluster, replicas),
        }

    found = with_store(cluster_path, work)
    if as_json:
        echo_json(found)
        return
    click.echo(f"partition {found['partition']}, replicas {', '.join(found['homes'])}")
    if found["fallbacks"]:
        click.echo(f"fallbacks {', '.join(found['fallbacks'])}")
    click.echo(describe_local_quorum(found["zone"], found["local_replicas"], found["homes"]))


@kv.command()
@cluster_option
@json_option
@click.argument("node", default="", shell_complete=node_names)
def lsm(cluster_path: str | None, as_json: bool, node: str) -> None:
    """Show storage engine statistics of the metadata nodes.

    For NODE, or for every metadata node, the command shows the levels of the LSM tree with
    their tables and sizes, write and space amplification, caches and filters.
    """
    from dfs.cli.keys.lsm import show_lsm

    show_lsm(cluster_file(cluster_path), node, as_json=as_json)


@kv.command()
@force_option
@cluster_option
@json_option
def upgrade(force: bool, cluster_path: str | None, as_json: bool) -> None:
    """Switch an upgraded cluster to the newest stored format.

    This is the last step of `dfs cluster upgrade`, with the same checks. A new cluster uses the
    format from the start.
    """
    from dfs.admin.kv_format import upgrade_format
    from dfs.client.diagnosis import reached

    async def work() -> int:
        async with reached(cluster_file(cluster_path)) as cluster:
            return await upgrade_format(cluster, force=force)

    number = run_async(work)
    if as_json:
        echo_json({"format": number})
    else:
        click.echo(f"the key-value store uses format {number}")
