"""`dfs kv`, which reads and writes the cluster's key-value store."""

import contextlib
import os
import shlex
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from dfs.base.formatting import count, human_size
from dfs.cli.common.completion import node_names
from dfs.cli.common.invocation import (
    F,
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    quorum_timeout,
    run_async,
    standard_stream,
    writing_stdout,
)
from dfs.cli.common.spellings import CommandGroup
from dfs.errors import InvalidArgument, NotFound

if TYPE_CHECKING:
    from dfs.client.kv import KV, Entry

_NUMBERS = {
    "n": "Number of replicas that take part (N).",
    "r": "Read quorum: the number of replies that a read needs (R).",
    "w": "Write quorum: the number of durable copies that a write needs (W).",
    "pr": "Replies that must come from the key's own replicas, not from fallback nodes (PR).",
    "pw": "Durable copies that must be on the key's own replicas, not on fallback nodes (PW).",
}


def _options(*names: str) -> Callable[[F], F]:
    """Add --level, --eventual and the named quorum options to a command."""

    def add(command: F) -> F:
        command = click.option(
            "--eventual",
            is_flag=True,
            help="Allow R + W <= N, and do not wait for read repair. Reads may return stale "
            "values.",
        )(command)
        for name in reversed(names):
            command = click.option(f"--{name}", type=click.IntRange(0), help=_NUMBERS[name])(
                command
            )
        levels = click.Choice(["one", "quorum", "all", "local-quorum", "each-zone"])
        return click.option(
            "--level",
            type=levels,
            help="Consistency level: how many replicas must answer. local-quorum is a majority in "
            "the coordinator's zone; each-zone is a majority in every zone. [default: quorum]",
        )(command)

    return add


_hex_option = click.option(
    "--hex",
    "as_hex",
    is_flag=True,
    help="Read and print keys and values as hexadecimal, for binary data.",
)


def _bytes(text: str, what: str, *, as_hex: bool) -> bytes:
    """Decode an argument as hex, or else return the bytes that were typed."""
    if not as_hex:
        return os.fsencode(text)
    try:
        return bytes.fromhex(text)
    except ValueError as e:
        raise InvalidArgument(
            f"{what} {text!r:.60} is not hexadecimal, which --hex requires"
        ) from e


def _chosen(options: dict[str, Any]) -> dict[str, Any]:
    return {
        name: value for name, value in options.items() if value is not None and value is not False
    }


@click.group(cls=CommandGroup)
def kv() -> None:
    """Read and write the cluster's key-value store.

    Concurrent writes to a key are all kept, as siblings. `dfs kv get` prints the siblings and a
    context. A `dfs kv put` with that context replaces them with one value.
    """


@kv.command()
@cluster_option
@json_option
@_options("n", "r", "pr")
@_hex_option
@click.argument("key")
def get(cluster_path: str | None, as_json: bool, as_hex: bool, key: str, **options: Any) -> None:
    """Print the value of KEY.

    If the key has siblings, the command prints them one per line, newest first, and prints
    their context on standard error. If the key has no value, the exit status is 1; with --json,
    the list of values is empty instead.

    \b
    Examples:
      dfs kv get colour
      dfs kv get --hex 00ff
      dfs kv get colour --level all --json
    """

    name = _bytes(key, "the key", as_hex=as_hex)

    async def work(store: "KV") -> "Entry":
        return await store.get(name, **_chosen(options))

    entry = _run(cluster_path, work)
    if as_json:
        echo_json(_as_dict(entry))
        return
    if not entry.values:
        raise NotFound(f"the key {_key_text(name)} has no value")
    with writing_stdout():
        out = standard_stream("stdout")
        for value in entry.values:
            out.write(value.hex().encode() if as_hex else value)
            if as_hex or len(entry.values) > 1 or sys.stdout.isatty():
                out.write(b"\n")
        out.flush()
    if len(entry.values) > 1:
        click.echo(
            f"{count(len(entry.values), 'sibling')}; resolve: "
            f"dfs kv put {'--hex ' if as_hex else ''}{shlex.quote(key)} VALUE --context "
            f"{_format_context(entry.key, entry.context)}",
            err=True,
        )


@kv.command()
@cluster_option
@json_option
@_options("n", "w", "pw", "r")
@click.option(
    "--context",
    metavar="CONTEXT",
    help="Replace only the values that `dfs kv get` returned with this context.",
)
@click.option(
    "--blind", is_flag=True, help="Replace nothing. An existing value stays as a sibling."
)
@_hex_option
@click.argument("key")
@click.argument("value")
def put(
    cluster_path: str | None,
    as_json: bool,
    context: str | None,
    blind: bool,
    as_hex: bool,
    key: str,
    value: str,
    **options: Any,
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
    """
    name = _bytes(key, "the key", as_hex=as_hex)
    if value == "-":
        content = standard_stream("stdin").read()
    else:
        content = _bytes(value, "the value", as_hex=as_hex)
    seen = _context(context, name, blind=blind)

    async def work(store: "KV") -> "Entry":
        return await store.put(name, content, context=seen, **_chosen(options))

    _print_result(_run(cluster_path, work), as_json=as_json)


@kv.command()
@cluster_option
@json_option
@_options("n", "w", "pw", "r")
@click.option(
    "--context",
    metavar="CONTEXT",
    help="Delete only the values that `dfs kv get` returned with this context.",
)
@_hex_option
@click.argument("key")
def delete(
    cluster_path: str | None,
    as_json: bool,
    context: str | None,
    as_hex: bool,
    key: str,
    **options: Any,
) -> None:
    """Delete the values of KEY.

    Deleting a key that has no value is not an error.
    """
    name = _bytes(key, "the key", as_hex=as_hex)
    seen = _context(context, name, blind=False)

    async def work(store: "KV") -> "Entry":
        return await store.delete(name, context=seen, **_chosen(options))

    _print_result(_run(cluster_path, work), as_json=as_json)


@kv.command()
@cluster_option
@json_option
@_options("n", "r", "pr")
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=1000,
    show_default=True,
    help="Maximum number of keys to print.",
)
@click.option("--keys", "only_keys", is_flag=True, help="Print only the keys.")
@_hex_option
@click.argument("prefix", default="")
def scan(
    cluster_path: str | None,
    as_json: bool,
    limit: int,
    only_keys: bool,
    as_hex: bool,
    prefix: str,
    **options: Any,
) -> None:
    """List the keys that start with PREFIX, with their values.

    The output is sorted by key. If more than --limit keys match, the command prints a subset,
    which is not necessarily the first keys in that order.

    \b
    Example:
      dfs kv scan --keys config/
    """

    start = _bytes(prefix, "the prefix", as_hex=as_hex)
    shown_as: Callable[[bytes], str] = bytes.hex if as_hex else _text

    async def work(store: "KV") -> "tuple[list[Entry], bool]":
        found: list[Entry] = []
        async with contextlib.aclosing(store.scan(start, **_chosen(options))) as entries:
            async for entry in entries:
                if len(found) == limit:
                    return found, True
                found.append(entry)
        return found, False

    found, more = _run(cluster_path, work)
    found.sort(key=lambda entry: entry.key)
    if as_json:
        echo_json([_as_dict(entry) for entry in found])
    else:
        for entry in found:
            values = "" if only_keys else "\t" + " | ".join(map(shown_as, entry.values))
            name = entry.key.hex() if as_hex else _key_text(entry.key)
            click.echo(name + values)
    if more:
        verb = "is" if limit == 1 else "are"
        click.echo(
            f"there {verb} more than {count(limit, 'key')}: raise --limit to see more", err=True
        )


@kv.command()
@cluster_option
@json_option
@click.argument("key")
def where(cluster_path: str | None, as_json: bool, key: str) -> None:
    """Show the partition, replicas and fallback nodes of KEY."""
    from dfs.client.diagnosis import reached
    from dfs.client.kv import partition_of_key
    from dfs.cluster.map import METADATA

    async def work() -> dict[str, Any]:
        async with reached(cluster_file(cluster_path)) as cluster:
            newest = cluster.get_map()
            partition = partition_of_key(key.encode())
            replicas = newest.replicas(METADATA, partition)
            rest = [n for n in newest.preference(METADATA, partition) if n not in replicas]
            return {
                "partition": partition,
                "homes": [newest.node(n).name for n in replicas],
                "fallbacks": [newest.node(n).name for n in rest],
            }

    found = run_async(work)
    if as_json:
        echo_json(found)
        return
    click.echo(f"partition {found['partition']}, replicas {', '.join(found['homes'])}")
    if found["fallbacks"]:
        click.echo(f"fallbacks {', '.join(found['fallbacks'])}")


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
@cluster_option
@json_option
def upgrade(cluster_path: str | None, as_json: bool) -> None:
    """Switch an upgraded cluster to the newest format of entries.

    In this format, a write that the client had to resend cannot bring back a deleted value. All
    metadata nodes must be running this release, and cannot be downgraded afterwards. A new cluster
    uses the format from the start.
    """
    from dfs.admin.kv_format import upgrade_format
    from dfs.client.diagnosis import reached

    async def work() -> int:
        async with reached(cluster_file(cluster_path)) as cluster:
            return await upgrade_format(cluster)

    number = run_async(work)
    if as_json:
        echo_json({"format": number})
    else:
        click.echo(f"the key-value store uses format {number}")


def _run(cluster_path: str | None, work: Callable[["KV"], Any]) -> Any:
    from dfs.client.diagnosis import reached
    from dfs.client.kv import KV

    async def main() -> Any:
        async with reached(cluster_file(cluster_path)) as cluster:
            return await work(KV(cluster, timeout=quorum_timeout()))

    return run_async(main)


def _context(text: str | None, key: bytes, *, blind: bool) -> bytes | None:
    from dfs.client.kv_contexts import from_text

    if text is None:
        return b"" if blind else None
    if blind:
        raise InvalidArgument("--blind and --context cannot be used together")
    context = from_text(key, text)
    if context is None:
        raise InvalidArgument(
            f"{text!r:.60} is not a context of the key {_key_text(key)}: use the one that `dfs kv "
            "get` shows for this key"
        )
    return context


def _format_context(key: bytes, context: bytes) -> str:
    from dfs.client.kv_contexts import to_text

    return to_text(key, context)


def _json_text(value: bytes) -> Any:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return {"hex": value.hex()}


def _print_result(entry: "Entry", *, as_json: bool) -> None:
    if as_json:
        echo_json(_as_dict(entry))
        return
    acked, hinted = entry.info.get("acked", ()), entry.info.get("hinted", ())
    late = f", a hint for {count(len(hinted), 'node')}" if hinted else ""
    click.echo(f"ok: durable on {count(len(acked), 'node')}{late}")


def _text(value: bytes) -> str:
    """Format a value in one line: text as it is, binary data by its size."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return f"({human_size(len(value))} of binary data)"
    return text if text.isprintable() else text.encode("unicode_escape").decode()


def _key_text(key: bytes) -> str:
    """A key in one line, such that different keys look different."""
    text = key.decode(errors="backslashreplace")
    return text if text.isprintable() else text.encode("unicode_escape").decode()


def _as_dict(entry: "Entry") -> dict[str, Any]:
    """Key and values that are text as text, others as {"hex": ...}."""
    return {
        "key": _json_text(entry.key),
        "values": [_json_text(value) for value in entry.values],
        "context": _format_context(entry.key, entry.context),
        **({"info": entry.info} if entry.info else {}),
    }
